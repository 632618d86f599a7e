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
SCRIPTS = ["interpreter/driver/src/launch/install_libtorch.py", "interpreter/driver/src/hardware/probe_gpus.py"]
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
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")


class Libtorch(unittest.TestCase):
    def setUp(self):
        self.clone = Path(self.enterContext(tempfile.TemporaryDirectory())).resolve()
        shutil.copytree(ROOT / "setup", self.clone / "setup")
        for script in SCRIPTS:
            (self.clone / script).parent.mkdir(parents=True)
            shutil.copy(ROOT / script, self.clone / script)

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

    def test_gcc_before_9_is_named_before_the_build(self):
        for major, is_refused in [(8, True), (9, False)]:
            compiler = self.clone / f"g++-{major}"
            compiler.write_text(f'#!/bin/sh\nexec c++ -U__clang__ -U__GNUC__ -D__GNUC__={major} "$@"\n')
            compiler.chmod(0o755)
            process = self.call(f"LIBTORCH=; CXX={compiler} require cxx")
            self.assertEqual(("GCC 9 or newer" in process.stderr, process.returncode), (is_refused, int(is_refused)))

    def test_python_that_is_too_old_is_refused(self):
        self.have_only_python((3, 9))
        refusal = self.call("ensure_libtorch")
        self.assertEqual(refusal.returncode, 1)
        self.assertIn("Python 3.11 to 3.14", refusal.stderr)


if __name__ == "__main__":
    unittest.main()
