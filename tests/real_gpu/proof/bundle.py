"""An unpacked bundle: its parts, the environment of its checks, and the machine that it is on."""

import contextlib
import os
import platform
import re
import subprocess
import sys
import time
from dataclasses import dataclass
from importlib import metadata, util
from pathlib import Path

from bench.common.measuring import ROOT

QUERY_SECONDS = 20


@dataclass(frozen=True)
class Bundle:
    folder: Path

    @property
    def rlhf(self) -> Path:
        return self.folder / "bin/rlhf"

    @property
    def kernel_tests(self) -> Path:
        return self.folder / "bin/kernel-tests"

    @property
    def smollm2(self) -> Path:
        """The core has its tokenizer, and the part `smollm2` its weights."""
        return self.folder / "smollm2"

    @property
    def trl(self) -> Path:
        return self.folder / "trl"

    def join_weights(self) -> None:
        """Makes SmolLM2's weights from their pieces, once all have been unpacked."""
        pieces = sorted(self.smollm2.glob("model.safetensors.*-of-*"))
        if not pieces or len(pieces) < int(pieces[0].name.rpartition("-")[2]):
            return

        unfinished = self.smollm2 / "unfinished"
        unfinished.write_bytes(b"".join(piece.read_bytes() for piece in pieces))
        unfinished.replace(self.smollm2 / "model.safetensors")
        for piece in pieces:
            piece.unlink()

    def environment(self) -> dict[str, str]:
        defaults = {
            "RLHF_CACHE": str(self.folder / "cache"),
            "HF_HUB_OFFLINE": "1",
            "HF_HUB_DISABLE_PROGRESS_BARS": "1",
            # transformers would otherwise download kernels for TRL.
            "USE_HUB_KERNELS": "0",
            "RUST_BACKTRACE": "1",
            "NO_COLOR": "1",
        }
        if (trace := self.folder / "bin/trace.so").exists():
            defaults["RLHF_TRACE_LIBRARY"] = str(trace)

        # Without stored bytecode, every check would compile torch and transformers again.
        torch = torch_folder()
        if torch and not (torch / "__pycache__").exists() and not os.access(torch, os.W_OK):
            defaults["PYTHONPYCACHEPREFIX"] = str(self.folder / "cache/bytecode")
        dropped = ("PYTHONDONTWRITEBYTECODE", "RLHF_DEVICE")
        inherited = {name: value for name, value in os.environ.items() if name not in dropped}

        required = {
            "RLHF": str(self.rlhf),
            "RLHF_ROOT": str(self.folder),
            "RLHF_PYTHON": sys.executable,
            "RLHF_SMOLLM2": str(self.smollm2),
            "PYTHONPATH": search_path("PYTHONPATH", ROOT),
            "PYTHONUNBUFFERED": "1",
        }
        return defaults | inherited | required

    def describe_machine(self) -> dict[str, str]:
        build = self.folder / "bin/build.txt"
        gpus = output_of("nvidia-smi", "--query-gpu=name,memory.total,driver_version", "--format=csv,noheader")
        cpu = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
        packages = [f"{name} {package_version(name)}" for name in ("torch", "transformers")]
        return {
            "date": time.strftime("%Y-%m-%d", time.gmtime()),
            "build": build.read_text().strip() if build.exists() else output_of(self.rlhf, "--version"),
            "GPU and driver": "the stand-in" if os.environ.get("RLHF_CUDA") else gpus or "none",
            "CPU": f"{cpu[1] if cpu else platform.machine()}, {len(os.sched_getaffinity(0))} cores",
            "packages": ", ".join([f"Python {platform.python_version()}", *packages]),
        }


def library_path() -> str:
    """LD_LIBRARY_PATH for an executable that links libtorch, and that `rlhf` does not start."""
    torch = torch_folder()
    folders = [torch / "lib", *torch.parent.glob("nvidia/*/lib")] if torch else []
    stand_in = [Path(folder)] if (folder := os.environ.get("RLHF_CUDA")) else []
    return search_path("LD_LIBRARY_PATH", *stand_in, *folders)


def search_path(variable: str, *first: Path) -> str:
    """The folders of a variable such as PYTHONPATH, behind some others."""
    return os.pathsep.join(filter(None, [*map(str, first), os.environ.get(variable)]))


def torch_folder() -> Path | None:
    if named := os.environ.get("LIBTORCH"):
        return Path(named)
    spec = util.find_spec("torch")
    return Path(spec.origin).parent if spec and spec.origin else None


def package_version(name: str) -> str:
    try:
        return metadata.version(name)
    except metadata.PackageNotFoundError:
        return "is missing"


def output_of(*command: str | Path) -> str:
    """The output of a quick command on one line, or nothing if it fails."""
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        return "; ".join(subprocess.check_output(command, text=True, timeout=QUERY_SECONDS).splitlines())
    return ""
