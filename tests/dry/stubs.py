"""Makes NVIDIA's libraries as stubs beside libdry.so: stubs.py LIBTORCH OUT.

Each stub library depends on libdry.so, where the loader finds the functions that the card models. Every other function
that libtorch or the project may call returns success; unless it is known to be harmless, the card logs its name.
"""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

# Library by the prefix of its functions; the first that matches counts.
LIBRARIES = {
    "cublasLt": "libcublasLt.so.13",
    "cublas": "libcublas.so.13",
    "cusparseLt": "libcusparseLt.so.0",
    "cusparse": "libcusparse.so.12",
    "cusolver": "libcusolver.so.12",
    "cufft": "libcufft.so.12",
    "cuFile": "libcufile.so.0",
    "curand": "libcurand.so.10",
    "cudnn": "libcudnn.so.9",
    "nccl": "libnccl.so.2",
    "nvshmem": "libnvshmem_host.so.3",
    "nvJitLink": "libnvJitLink.so.13",
    "nvml": "libnvidia-ml.so.1",
    "nvtx": "libnvtx3interop.so.1",
    "(__)?cuda": "libcudart.so.13",
    "cu[A-Z]": "libcuda.so.1",
}

# Functions that are looked up by name at run time, beside those of cuda.h.
LOOKED_UP = (
    "ncclCommAbort",
    "ncclCommDestroy",
    "ncclCommFinalize",
    "ncclGroupEnd",
    "nvmlInit_v2",
    "nvmlShutdown",
    "nvmlDeviceGetHandleByUUID",
    "nvmlDeviceGetHandleByPciBusId_v2",
    "nvmlDeviceGetGpuFabricInfoV",
    "nvmlDeviceGetNvLinkRemoteDeviceType",
    "nvmlDeviceGetNvLinkRemotePciInfo_v2",
    "nvmlDeviceGetComputeRunningProcesses",
    "nvmlSystemGetCudaDriverVersion_v2",
)

# Functions that queue no work, take no device memory and give no answer that matters.
HARMLESS = re.compile(
    r"""__cuda(Register|Unregister|InitModule).* | cuda(GetLast|PeekAtLast)Error | cu(da)?ThreadExchangeStreamCaptureMode
    | cu(da)?(EventQuery|Stream(Destroy|Query)).* | cuInit | cuDevicePrimaryCtxRelease.* | cuLogs.*Callback
    | cuMem(Map|Unmap|SetAccess|HostRegister.*|HostUnregister) | cuTensorMapEncodeTiled
    | cublas(Set|Destroy).* | cublasLt.*(Create|Destroy|SetAttribute)
    | ncclGroupEnd | ncclComm(Abort|Destroy|Finalize) | nvml.*""",
    re.VERBOSE,
)

# NVML_ERROR_NOT_FOUND, so that no run reports a utilisation.
RESULTS = {"nvmlDeviceGetHandleByUUID": 6}


def main() -> None:
    torch, out = Path(sys.argv[1]), Path(sys.argv[2])
    wanted = imported_symbols(torch)
    header = (torch.parent / "nvidia/cu13/include/cuda.h").read_text()
    driver = [name + suffix for name in re.findall(r"CUDAAPI (cu\w+)\(", header) for suffix in ("", "_v2")]
    for name in [*driver, *LOOKED_UP]:
        wanted.setdefault(name, "")
    modelled = set(symbols(out / "libdry.so", "--defined-only"))
    by_library: dict[str, dict[str, str]] = {library: {} for library in LIBRARIES.values()}
    for name, version in wanted.items():
        if library := library_of(name):
            by_library[library][name] = version
    for library, versions in by_library.items():
        link(out / library, versions, modelled)


def symbols(library: Path, which: str) -> dict[str, str]:
    """Version by name of a library's dynamic symbols; empty for those without one."""
    listing = subprocess.run(["nm", "-D", which, library], check=True, capture_output=True, text=True).stdout
    parts = (line.split()[-1].partition("@") for line in listing.splitlines())
    return {name: version for name, _, version in parts}


def imported_symbols(torch: Path) -> dict[str, str]:
    libraries = sorted((torch / "lib").glob("lib*.so"))
    return {name: version for library in libraries for name, version in symbols(library, "--undefined-only").items()}


def library_of(function: str) -> str | None:
    return next((library for prefix, library in LIBRARIES.items() if re.match(prefix, function)), None)


def stub(function: str) -> str:
    note = "" if HARMLESS.fullmatch(function) else f'dry_unmodelled("{function}"); '
    return f"int {function}() {{ {note}return {RESULTS.get(function, 0)}; }}\n"


def link(path: Path, versions: dict[str, str], modelled: set[str]) -> None:
    """Builds one library. It defines every version that libtorch asks for, even where libdry.so has all its functions."""
    stubs = sorted(versions.keys() - modelled)
    with tempfile.TemporaryDirectory() as folder:
        source, script = Path(folder, "stubs.c"), Path(folder, "versions")
        source.write_text("void dry_unmodelled(const char *);\n" + "".join(map(stub, stubs)))
        nodes = []
        for version in sorted(set(versions.values()) - {""}):
            members = "".join(f"{name}; " for name in stubs if versions[name] == version)
            nodes.append(f"{version} {{ {members}}};\n")
        script.write_text("".join(nodes))
        command = [os.environ.get("CXX", "c++"), "-x", "c", "-shared", "-fPIC", str(source), "-o", str(path)]
        command += [f"-Wl,-soname,{path.name}", "-Wl,-rpath,$ORIGIN", f"-L{path.parent}", "-Wl,--no-as-needed", "-ldry"]
        subprocess.run(command + ([f"-Wl,--version-script={script}"] if nodes else []), check=True)


if __name__ == "__main__":
    main()
