"""Compares the versions that the mock GPUs report with the torch wheel's: versions.py LIBTORCH DRY_CARD STAND_IN."""

import ctypes
import re
import sys
from importlib import metadata
from pathlib import Path

from stubs import imported_symbols, library_of


def main() -> None:
    torch, dry, stand_in = map(Path, sys.argv[1:])
    # The card's library leaves it to the executable to load libtorch.
    ctypes.CDLL(str(dry / "torch/lib/libtorch_cpu.so"))
    card = ctypes.CDLL(str(dry / "nvidia/cu13/lib/libdry.so"))

    cudnn = ctypes.CDLL(str(torch.parent / "nvidia/cudnn/lib/libcudnn.so.9"))
    nvshmem = ctypes.CDLL(str(torch.parent / "nvidia/nvshmem/lib/libnvshmem_host.so.3"))
    major, minor, _ = release(torch, "nvidia-cuda-runtime")
    # The mocks are the oldest driver that runs this wheel.
    driver = [1000 * major]
    nccl = [code(torch, "nvidia-nccl-cu13")]

    # The mock's answer and the wheel's, by function.
    answers = {
        "cudaRuntimeGetVersion": (outputs(card, "cudaRuntimeGetVersion"), [1000 * major + 10 * minor]),
        "cublasLtGetVersion": (card.cublasLtGetVersion(), code(torch, "nvidia-cublas")),
        "cudnnGetVersion": (card.cudnnGetVersion(), code(torch, "nvidia-cudnn-cu13")),
        "cudnnGetCudartVersion": (card.cudnnGetCudartVersion(), cudnn.cudnnGetCudartVersion()),
        "cudnnGetProperty": (
            [outputs(card, "cudnnGetProperty", part)[0] for part in range(3)],
            release(torch, "nvidia-cudnn-cu13"),
        ),
        "ncclGetVersion": (outputs(card, "ncclGetVersion"), nccl),
        "nvshmem_info_get_version": tuple(
            outputs(each, "nvshmem_info_get_version", count=2) for each in (card, nvshmem)
        ),
    }
    for name in ("cudaDriverGetVersion", "cuDriverGetVersion", "nvmlSystemGetCudaDriverVersion_v2"):
        answers[name] = (outputs(card, name), driver)
    for library, name, version in (
        ("libcuda.so.1", "cuDriverGetVersion", driver),
        ("libnccl.so.2", "ncclGetVersion", nccl),
    ):
        answers[f"the stand-in's {name}"] = (outputs(ctypes.CDLL(str(stand_in / library)), name), version)

    failures = [
        f"{name} gives {mock}, and the wheel has {real}" for name, (mock, real) in answers.items() if mock != real
    ]
    asked = {name for name in imported_symbols(torch) if library_of(name) and re.search("(?<!By)[vV]ersion$", name)}
    failures += [f"libtorch calls {name}, which is not compared" for name in sorted(asked - answers.keys())]
    if failures:
        sys.exit("\n".join(failures))
    print(f"{len(answers)} versions are the wheel's")


def release(torch: Path, package: str) -> list[int]:
    """Major, minor and patch version of a package beside torch."""
    (distribution,) = metadata.distributions(name=package, path=[str(torch.parent)])
    return [int(part) for part in distribution.version.split(".")[:3]]


def code(torch: Path, package: str) -> int:
    major, minor, patch = release(torch, package)
    return 10000 * major + 100 * minor + patch


def outputs(library: ctypes.CDLL, function: str, *arguments: int, count: int = 1) -> list[int]:
    """Calls a function whose last `count` arguments point to its results."""
    results = [ctypes.c_int(-1) for _ in range(count)]
    library[function](*arguments, *map(ctypes.byref, results))
    return [result.value for result in results]


if __name__ == "__main__":
    main()
