"""Writes two package indexes with tiny wheels of torch: mock_index.py OUT RELEASES.

`OUT/default` has the first build of each release in `releases.json`, and `OUT/pytorch/BUILD` the others. As in the real wheels, libtorch_cuda.so links a library
of another package. `OUT/libraries` keeps both libraries.
"""

import json
import os
import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile


def write_wheel(index: Path, name: str, version: str, files: dict[str, bytes], metadata: str = "") -> None:
    stem = f"{name.replace('-', '_')}-{version}"
    path = index / name / f"{stem}-py3-none-any.whl"
    path.parent.mkdir(parents=True, exist_ok=True)
    links = [f'<a href="{wheel.as_uri()}">{wheel.name}</a>' for wheel in [path, *path.parent.glob("*.whl")]]
    path.with_name("index.html").write_text("<!DOCTYPE html>" + "".join(links))

    with ZipFile(path, "w") as wheel:
        for file, content in files.items():
            wheel.writestr(file, content)
        wheel.writestr(
            f"{stem}.dist-info/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{metadata}"
        )
        wheel.writestr(f"{stem}.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{stem}.dist-info/RECORD", "")


def link(library: Path, *needed: str) -> bytes:
    library.parent.mkdir(parents=True, exist_ok=True)
    options = ["-shared", "-nostdlib", "-x", "c", os.devnull, f"-L{library.parent}", "-Wl,--no-as-needed", *needed]
    subprocess.run([os.environ.get("CXX", "c++"), *options, "-o", library], check=True)
    return library.read_bytes()


def main(out: Path, releases: Path) -> None:
    cublas = link(out / "libraries/libmock_cublas.so")
    torch_cuda = link(out / "libraries/libtorch_cuda.so", "-lmock_cublas")

    write_wheel(out / "default", "nvidia-cublas", "1.0", {"nvidia/cublas/lib/libmock_cublas.so": cublas})
    write_wheel(out / "default", "nvidia-cuda-runtime", "13.2.86", {})
    write_wheel(out / "default", "nvidia-cuda-cupti", "13.2.86", {})

    for release in json.loads(releases.read_text()):
        for build in release["builds"]:
            full_version = f"{release['version']}+{build}"
            files = {
                "torch/version.py": f"__version__ = '{full_version}'".encode(),
                "torch/lib/libtorch_cpu.so": b"",
                "torch/lib/libtorch_cuda.so": torch_cuda,
            }
            is_default = build == release["builds"][0]
            index, version = ("default", release["version"]) if is_default else (f"pytorch/{build}", full_version)
            write_wheel(out / index, "torch", version, files, "Requires-Dist: nvidia-cublas\n")


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
