"""maturin's build hooks, told which libtorch to link: LIBTORCH's, or else the one in rlhf's cache."""

import os
import re
import subprocess
import sys
from importlib.metadata import distributions
from typing import Any

import maturin
from maturin import (
    build_sdist,
    get_requires_for_build_sdist,
    get_requires_for_build_wheel,
    prepare_metadata_for_build_wheel,
)

__all__ = [
    "build_sdist",
    "build_wheel",
    "get_requires_for_build_sdist",
    "get_requires_for_build_wheel",
    "prepare_metadata_for_build_wheel",
]

PROBE = "interpreter/driver/src/hardware/probe_gpus.py"
INSTALLER = "interpreter/driver/src/launch/install_libtorch.py"


def build_wheel(
    wheel_directory: str, config_settings: dict[str, Any] | None = None, metadata_directory: str | None = None
) -> str:
    # Only a build without isolation sees the user's torch. Runs ignore a pre-release, so it is not linked either.
    for torch in distributions(name="torch"):
        if re.fullmatch(r"2\.11\.\d+(\+.*)?", torch.version) and not os.environ.get("LIBTORCH"):
            os.environ["LIBTORCH"] = str(torch.locate_file("torch"))

    if not os.environ.get("LIBTORCH"):
        os.environ["LIBTORCH"] = download_libtorch()
    return str(maturin.build_wheel(wheel_directory, config_settings, metadata_directory))


def download_libtorch() -> str:
    """Downloads the build for this machine's GPU, or else the small one: any of them can be linked."""
    for build in dict.fromkeys([run_script(PROBE, "--build"), "small"]):
        if build and (folder := run_script(INSTALLER, build)):
            return folder
    raise SystemExit("rlhf is built against libtorch 2.11, which could not be downloaded; set LIBTORCH to its folder")


def run_script(script: str, argument: str) -> str | None:
    """The last line that a script prints, unless it fails."""
    process = subprocess.run([sys.executable, "-I", script, argument], stdout=subprocess.PIPE, text=True, check=False)
    return process.stdout.splitlines()[-1] if process.returncode == 0 else None
