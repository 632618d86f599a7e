"""Prints the folder of the libtorch that a build links. A clone's set-up runs this file, and a wheel's build imports it.

    find_libtorch.py [--or-packages]
    find_libtorch.py --download RELEASE small|whole

That is LIBTORCH, else an installed PyTorch, else a download of the newest release that this machine's GPU can use.
RLHF_LIBTORCH_RELEASE limits the choice to one release. Every build of a release can be linked, so the small one is downloaded,
and a run chooses the build for its GPUs later.

With `--or-packages`, the newest release is not downloaded. The script prints which of the clone's sets of packages to install
instead: `whole` if the GPU can use the build in it, and otherwise `small`. `--download` takes a release from the cache,
whatever is installed.
"""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

DRIVER = Path(__file__).resolve().parents[1] / "interpreter/driver/src"
# Prints torch's folder without importing it. The working directory is left out of the search.
LOCATE_TORCH = """
import importlib.util, sys
sys.path = [path for path in sys.path if path]
print(importlib.util.find_spec("torch").submodule_search_locations[0])
"""


class Release(NamedTuple):
    """An entry of `releases.json`."""

    version: str
    builds: list[str]

    @property
    def name(self) -> str:
        return self.version.rpartition(".")[0]


RELEASES = [Release(**entry) for entry in json.loads((DRIVER / "launch/releases.json").read_text())]
RELEASE_BY_NAME = {release.name: release for release in RELEASES}
SUPPORTED = f"rlhf builds against libtorch {RELEASES[-1].name} to {RELEASES[0].name}"


def find_libtorch() -> str:
    releases = acceptable_releases(usable_builds())
    return existing_libtorch(releases) or download(releases[0], "small")


def find_libtorch_or_packages() -> str:
    builds = usable_builds()
    releases = acceptable_releases(builds)
    if folder := existing_libtorch(releases):
        return folder
    if releases[0] != RELEASES[0]:
        return download(releases[0], "small")
    return "whole" if releases[0].builds[0] in builds else "small"


def usable_builds() -> list[str]:
    """The builds that this machine's GPU can use; none without a GPU."""
    return last_line([sys.executable, "-I", str(DRIVER / "hardware/probe_gpus.py"), "--builds"]).split()


def acceptable_releases(gpu_builds: list[str]) -> list[Release]:
    """The releases that may be linked, the newest first."""
    if name := os.environ.get("RLHF_LIBTORCH_RELEASE"):
        return [release_named(name, "RLHF_LIBTORCH_RELEASE=")]
    return [release for release in RELEASES if set(release.builds) & set(gpu_builds)] or RELEASES


def release_named(name: str, origin: str = "") -> Release:
    return RELEASE_BY_NAME.get(name) or sys.exit(f"{SUPPORTED}, and {origin}{name} is none of them")


def existing_libtorch(releases: list[Release]) -> str | None:
    """LIBTORCH, or else the first installed PyTorch of one of these releases."""
    if named := os.environ.get("LIBTORCH"):
        if release_of(os.environ.get("LIBTORCH_INCLUDE") or named) not in RELEASE_BY_NAME:
            sys.exit(f"{SUPPORTED}, and LIBTORCH={named} has the headers of none of them; unset it to use rlhf's own")
        return named

    names = [release.name for release in releases]
    return next((folder for folder in installed_torches() if release_of(folder) in names), None)


def release_of(folder: str) -> str | None:
    """The release whose headers are in a folder, such as `2.16`."""
    header = Path(folder, "include/torch/headeronly/version.h")
    version = re.search(r'"(\d+\.\d+)\.\d+"', header.read_text()) if header.is_file() else None
    return version[1] if version else None


def installed_torches() -> Iterator[str]:
    """The folders of PyTorch in this Python and in the user's, without pre-releases, which a run would pass over."""
    # pip hides the environment from a build by variables, which `-E` ignores.
    pythons = [[sys.executable], [sys.executable, "-E"]]
    pythons += [[python] for python in [os.environ.get("RLHF_PYTHON"), "python3"] if python]

    for python in pythons:
        folder = last_line([*python, "-c", LOCATE_TORCH])
        version = Path(folder, "version.py")
        if folder and version.is_file() and re.search(r"__version__ = ['\"][\d.]+[+'\"]", version.read_text()):
            yield folder


def last_line(command: list[str]) -> str:
    """The last line that a command prints; empty if it fails. Earlier lines may come from a site's start-up code."""
    try:
        output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        return ""
    return output.removesuffix("\n").rpartition("\n")[2]


def download(release: Release, packages: str) -> str:
    """The folder of a release, `small` or `whole`, in rlhf's cache, which is downloaded if it is missing."""
    installer = [sys.executable, "-I", str(DRIVER / "launch/install_libtorch.py")]
    command = [*installer, release.version, release.builds[0] if packages == "whole" else "small", release.builds[0]]
    process = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    if process.returncode != 0:
        sys.exit(f"libtorch {release.name} could not be downloaded. {SUPPORTED}; set LIBTORCH to the folder of one")
    return process.stdout.splitlines()[-1]


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["--download", name, packages]:
            print(download(release_named(name), packages))
        case ["--or-packages"]:
            print(find_libtorch_or_packages())
        case _:
            print(find_libtorch())
