"""How a clone's set-up gets libtorch, with real pip and empty wheels. `clone_setup.rs` starts these tests."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
import zipfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SCRIPTS = ["launch/install_libtorch.py", "launch/releases.json", "hardware/probe_gpus.py"]
DRIVER = Path("interpreter/driver/src")
HEADER = "include/torch/headeronly/version.h"
# A Python that claims another version when it is asked with `-c`.
DISGUISED_PYTHON = """#!/bin/sh
if [ "$1" = -c ]; then exec {python} -c "import sys, venv, ensurepip; sys.version_info = {version}; $2"; fi
exec {python} "$@"
"""
# A file system without locks. 524 is the error of Cray's DVS.
NO_LOCKS = "#include <errno.h>\nint flock(int descriptor, int operation) { errno = 524; return -1; }\n"


def write_empty_wheel(folder, name, version):
    module = name.replace("-", "_")
    info = f"{module}-{version}.dist-info"
    with zipfile.ZipFile(folder / f"{module}-{version}-py3-none-any.whl", "w") as wheel:
        wheel.writestr(f"{module}/lib/nothing", "")
        wheel.writestr(f"{module}/{HEADER}", f'#define TORCH_VERSION "{version}"')
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")


class Libtorch(unittest.TestCase):
    def setUp(self):
        self.clone = Path(self.enterContext(tempfile.TemporaryDirectory())).resolve()
        shutil.copytree(ROOT / "setup", self.clone / "setup")
        for script in SCRIPTS:
            (self.clone / DRIVER / script).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / DRIVER / script, self.clone / DRIVER / script)

        wheels = self.clone / "wheels"
        wheels.mkdir()
        requirements = (ROOT / "setup/requirements-small.txt").read_text()
        for name, version in re.findall(r"^([\w-]+)==([\d.]+)", requirements, re.MULTILINE):
            write_empty_wheel(wheels, name, version)

        # The constraint of NGC's images contradicts the clone's torch.
        (self.clone / "constraints.txt").write_text("torch==2.8.0a0+nv25.6\n")
        self.environment = {
            "HOME": str(self.clone),
            "PATH": f"{self.clone / 'bin'}:{os.environ['PATH']}",
            "PIP_NO_INDEX": "1",
            "PIP_FIND_LINKS": str(wheels),
            "PIP_CONSTRAINT": str(self.clone / "constraints.txt"),
            "CUDA_VISIBLE_DEVICES": "",
        }

    def have_only_python(self, version):
        (self.clone / "bin").mkdir(exist_ok=True)
        for name in ["python3", *(f"python3.{minor}" for minor in range(11, 15))]:
            (self.clone / "bin" / name).write_text(DISGUISED_PYTHON.format(python=sys.executable, version=version))
            (self.clone / "bin" / name).chmod(0o755)

    def call(self, function):
        script = f'set -euo pipefail; root="$PWD"; . setup/common.sh; {function}; printf %s "$LIBTORCH"'
        return subprocess.run(
            ["bash", "-c", script], cwd=self.clone, env=self.environment, capture_output=True, text=True, check=False
        )

    def assert_finds_libtorch_in(self, folder):
        process = self.call("ensure_libtorch")
        self.assertEqual(process.returncode, 0, process.stderr)
        self.assertTrue(Path(process.stdout).is_relative_to(self.clone / folder), process.stdout)
        self.assertTrue(Path(process.stdout, "lib").is_dir())

    def have_torch(self, version):
        release = re.match(r"[0-9.]+", version)[0]
        torch = self.clone / "users/torch"
        (torch / HEADER).parent.mkdir(parents=True, exist_ok=True)
        (torch / "lib").mkdir(exist_ok=True)
        (torch / "__init__.py").touch()
        (torch / "version.py").write_text(f"__version__ = '{version}'")
        (torch / HEADER).write_text(f'#define TORCH_VERSION "{release}"')
        self.environment["PYTHONPATH"] = str(torch.parent)

    def have_mock_cargo(self):
        (self.clone / "bin/cargo").write_text('#!/bin/sh\necho "$@" >>cargo.log\n')
        (self.clone / "bin/cargo").chmod(0o755)

    def test_installed_torch_is_linked_without_a_download(self):
        self.have_only_python((3, 12))
        self.have_torch("2.11.0+cu130")
        self.assert_finds_libtorch_in("users")
        self.assertFalse((self.clone / ".venv").exists() or (self.clone / ".cache/rlhf").exists())

    def test_replaced_torch_has_the_bindings_compiled_again(self):
        self.have_only_python((3, 12))
        self.have_mock_cargo()
        for version, is_cleaned in [("2.11.0", False), ("2.11.0", False), ("2.13.0", True)]:
            self.have_torch(version)
            self.assert_finds_libtorch_in("users")
            self.assertEqual((self.clone / "cargo.log").exists(), is_cleaned)
        self.assertRegex((self.clone / "cargo.log").read_text(), "^clean .* torch-sys")

    def test_unknown_release_and_prerelease_are_passed_over(self):
        self.have_only_python((3, 15))
        for version in ["2.10.0", "2.99.0", "2.13.0a0+eb65b36914.nv26.02"]:
            self.have_torch(version)
            self.assert_finds_libtorch_in(".cache/rlhf")

    def test_named_unknown_release_is_refused_before_the_build(self):
        self.have_only_python((3, 12))
        self.have_torch("2.99.0")
        for name, value in [("RLHF_LIBTORCH_RELEASE", "2.99"), ("LIBTORCH", str(self.clone / "users/torch"))]:
            self.environment[name] = value
            refusal = self.call("ensure_libtorch")
            del self.environment[name]
            self.assertEqual(refusal.returncode, 1)
            self.assertIn(f"rlhf builds against libtorch 2.11 to 2.16, and {name}={value}", refusal.stderr)

    def test_driver_for_cuda_12_gets_the_newest_release_that_supports_it(self):
        self.have_only_python((3, 12))
        self.have_mock_cargo()
        self.have_torch("2.16.0+cu132")
        self.environment |= {"LD_LIBRARY_PATH": os.environ["PROBED_DRIVER"], "RLHF_DRY_DRIVER": "12080"}
        for capability, version in [("90", "2.14.1"), ("120", "2.13.0")]:
            write_empty_wheel(self.clone / "wheels", "torch", version)
            self.environment["RLHF_DRY_CAPABILITY"] = capability
            self.assert_finds_libtorch_in(f".cache/rlhf/libtorch/{version}")

    def test_supported_python_gets_it_in_the_checkout(self):
        self.have_only_python((3, 12))
        self.assert_finds_libtorch_in(".venv")

    def test_other_pythons_get_it_in_the_cache_and_are_told_what_tests_need(self):
        for version in [(3, 10), (3, 15)]:
            self.have_only_python(version)
            self.assert_finds_libtorch_in(".cache/rlhf")

            refusal = self.call("ensure_python")
            self.assertEqual(refusal.returncode, 1)
            self.assertRegex(refusal.stderr, r"Python 3\.11 to 3\.14.*\n.*3\.1[23]")

    def test_python_without_ensurepip_gets_it_in_the_cache(self):
        self.have_only_python("(3, 12); sys.modules['ensurepip'] = None")
        self.assert_finds_libtorch_in(".cache/rlhf")

    def test_file_system_without_locks_gets_it_and_keeps_another_download(self) -> None:
        library = self.clone / "no_locks.so"
        subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-", "-o", library], input=NO_LOCKS, text=True, check=True)
        self.environment["LD_PRELOAD"] = str(library)

        (wheel,) = self.clone.glob("wheels/torch-*")
        cache = self.clone / ".cache/rlhf/libtorch" / wheel.name.split("-")[1]
        running = cache / f"partial-{os.uname().nodename}.running"
        abandoned = cache / f"partial-{os.uname().nodename}.abandoned"
        running.mkdir(parents=True)
        abandoned.mkdir()
        os.utime(abandoned, (0, 0))

        self.have_only_python((3, 15))
        self.assert_finds_libtorch_in(".cache/rlhf")
        self.assertEqual((running.exists(), abandoned.exists()), (True, False))

        self.have_only_python((3, 12))
        self.assert_finds_libtorch_in(".venv")

    def test_gcc_before_11_is_named_before_the_build(self):
        for major, is_refused in [(10, True), (11, False)]:
            compiler = self.clone / f"g++-{major}"
            compiler.write_text(f'#!/bin/sh\nexec c++ -U__clang__ -U__GNUC__ -D__GNUC__={major} "$@"\n')
            compiler.chmod(0o755)
            process = self.call(f"LIBTORCH=; CXX={compiler} require cxx")
            self.assertEqual(("GCC 11 or newer" in process.stderr, process.returncode), (is_refused, int(is_refused)))

    def test_python_that_is_too_old_is_refused(self):
        self.have_only_python((3, 9))
        refusal = self.call("ensure_libtorch")
        self.assertEqual(refusal.returncode, 1)
        self.assertIn("Python 3.11 to 3.14", refusal.stderr)


if __name__ == "__main__":
    unittest.main()
