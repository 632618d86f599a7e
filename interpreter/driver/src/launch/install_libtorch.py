"""Installs PyTorch's wheel into rlhf's cache, where no Python imports it, and prints its folder.

    install_libtorch.py VERSION BUILD DEFAULT_BUILD

BUILD is `small` or a build for GPUs, such as `cu126`. DEFAULT_BUILD is the one that pip's default index has of this version.
The driver and `setup/find_libtorch.py` run this file. pip downloads the wheel, so the user's index and proxy apply.
"""

import contextlib
import fcntl
import os
import shutil
import subprocess
import sys
import tempfile
import time
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple, TextIO

# The prefix of this machine's unfinished downloads, and the age at which one is surely abandoned.
PARTIAL = f"partial-{os.uname().nodename}."
ABANDONED_SECONDS = 24 * 3600
# Without a GPU, libtorch_cpu links only these libraries of CUDA.
SMALL = ["nvidia-cuda-runtime==13.2.86; sys_platform == 'linux'", "nvidia-cuda-cupti==13.2.86; sys_platform == 'linux'"]
# PyTorch's own index has a folder for each build.
TORCH_INDEX = "https://download.pytorch.org/whl"


class Wheel(NamedTuple):
    """The arguments of this script."""

    version: str
    build: str
    default_build: str


def main(wheel: Wheel) -> None:
    cache = os.environ.get("RLHF_CACHE") or Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "rlhf")
    root = Path(cache, "libtorch", wheel.version).absolute()
    folder = root / wheel.build

    if not folder.exists():
        root.mkdir(parents=True, exist_ok=True)
        with open(root / "lock", "w") as lock:
            # Without the lock, another process of this machine may be downloading.
            remove_partial_downloads(root, older_than=0 if acquire(lock) else ABANDONED_SECONDS)
            if not folder.exists():
                size = "560 MB" if wheel.build == "small" else "about 3 GB"
                print(
                    f"downloading libtorch {wheel.version} ({size}, once) into {folder}; no Python package changes",
                    file=sys.stderr,
                )
                install(folder, wheel)
    print(folder / "torch")


def acquire(lock: TextIO) -> bool:
    """Waits for the lock. False on a file system without locks, where each process downloads for itself."""
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
    except OSError:
        return False
    return True


def remove_partial_downloads(root: Path, older_than: float) -> None:
    for partial in root.glob(f"{PARTIAL}*"):
        with contextlib.suppress(OSError):
            if time.time() - partial.stat().st_mtime >= older_than:
                shutil.rmtree(partial)


def requirements(wheel: Wheel, work: str) -> list[str]:
    version, build, default_build = wheel
    if build == "small":
        return ["--no-deps", f"torch=={version}", *SMALL]
    if build == default_build:
        return [f"torch=={version}"]

    # A mirror's URL may hold a password, so it goes into a file in the private folder, and not on the command line.
    index = os.environ.get("RLHF_TORCH_INDEX") or TORCH_INDEX
    Path(work, "index.txt").write_text(f"--extra-index-url {index.rstrip('/')}/{build}\n")
    return ["--requirement", f"{work}/index.txt", f"torch=={version}+{build}"]


def install(folder: Path, wheel: Wheel) -> None:
    """Installs into a temporary folder and renames it, so that an interrupted download is never used."""
    with tempfile.TemporaryDirectory(prefix=PARTIAL, dir=folder.parent) as work:
        # Constraints and the like are meant for the user's own environment.
        overrides = {
            "TMPDIR": work,
            "PIP_CONSTRAINT": os.devnull,
            "UV_CONSTRAINT": os.devnull,
            "PIP_USER": "0",
            "PIP_REQUIRE_VIRTUALENV": "0",
        }
        # libtorch is the same for every Python, and the newest may have no wheel.
        options = ["--quiet", "--target", f"{work}/packages", "--python-version", "3.11", "--only-binary", ":all:"]
        subprocess.run(
            [*installer(work), *options, *requirements(wheel, work)],
            env=os.environ | overrides,
            stdout=sys.stderr,
            check=True,
        )

        try:
            Path(work, "packages").rename(folder)
        except OSError:
            # Not every shared file system locks across machines, so another may have been first.
            if not folder.exists():
                raise


def installer(work: str) -> list[str]:
    python = sys.executable
    if not find_spec("pip"):
        if shutil.which("uv"):
            return ["uv", "pip", "install", "--python", python]
        subprocess.run([python, "-m", "venv", f"{work}/pip"], stdout=sys.stderr, check=True)
        python = f"{work}/pip/bin/python"
    return [
        python,
        "-I",
        "-m",
        "pip",
        "install",
        "--no-compile",
        "--no-input",
        "--no-warn-conflicts",
        "--disable-pip-version-check",
    ]


if __name__ == "__main__":
    try:
        main(Wheel(*sys.argv[1:]))
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(str(error) if isinstance(error, OSError) else 1)
