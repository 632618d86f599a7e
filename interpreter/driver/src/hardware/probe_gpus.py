"""Asks NVIDIA's driver for its GPUs, and names the builds of libtorch that can use them.

    probe_gpus.py                    the GPUs, as JSON
    probe_gpus.py --builds           the builds for this machine's largest GPU, the best first
    probe_gpus.py CUDA CAPABILITY    the builds and the obstacles for a driver and a GPU such as `12.4 9.0`, as JSON

rlhf, the wheel's build hooks and a clone's launcher run this file, before there is any libtorch.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from ctypes import CDLL, byref, c_char_p, c_int, c_size_t, c_uint, c_uint64, c_void_p, create_string_buffer
from typing import NamedTuple

TIMEOUT_SECONDS = 60

# Result codes of cuda.h.
OUT_OF_MEMORY = 2
STUB_LIBRARY = 34
NO_DEVICE = 100

# Device attributes of cuda.h.
CLOCK_RATE = 13
MULTIPROCESSOR_COUNT = 16
INTEGRATED = 18
MEMORY_CLOCK_RATE = 36
MEMORY_BUS_WIDTH = 37
CAPABILITY_MAJOR = 75
CAPABILITY_MINOR = 76

# Constants of nvml.h.
MAX_NVLINKS = 18
FEATURE_ENABLED = 1
P2P_INDEX_NVLINK = 2
P2P_STATUS_OK = 0


class Version(NamedTuple):
    """A CUDA version or a compute capability."""

    major: int
    minor: int = 0

    def __str__(self) -> str:
        return f"{self.major}.{self.minor}"


class Build(NamedTuple):
    """A CUDA build of PyTorch, as in the support matrix of its RELEASE.md. `releases.json` says which releases have it."""

    name: str
    cuda: Version
    oldest_driver: int
    oldest_gpu: Version
    newest_major: int | None
    """Newest generation of GPUs; None for a build with PTX, which the driver compiles for later ones."""

    def obstacle(self, cuda: Version, capability: Version, machine: str) -> str | None:
        """The reason why this build cannot use a GPU, if there is one."""
        oldest_gpu = Version(8) if machine == "aarch64" else self.oldest_gpu
        if capability < oldest_gpu or capability.major > (self.newest_major or capability.major):
            return f"has no code for compute capability {capability}"

        # A driver runs all minor versions of its CUDA.
        if cuda.major < self.cuda.major:
            return f"needs driver {self.oldest_driver} or newer, and this one supports only CUDA {cuda}"
        return None


BUILDS = [
    Build("cu130", Version(13, 0), 580, Version(7, 5), None),
    Build("cu132", Version(13, 2), 580, Version(7, 5), None),
    Build("cu126", Version(12, 6), 525, Version(5, 0), 9),
    # Only these two run Blackwell on a driver for CUDA 12. PyTorch publishes the second without listing it.
    Build("cu128", Version(12, 8), 525, Version(7, 5), 12),
    Build("cu129", Version(12, 9), 525, Version(7, 5), 12),
]


class Chip(NamedTuple):
    """The figures that a GPU's speed follows from. Each is 0 if the driver does not report it."""

    multiprocessors: int
    clock_khz: int
    memory_clock_khz: int
    bus_bits: int


class Links(NamedTuple):
    """A GPU's connections. Each number is 0 if NVML does not report it."""

    nvlinks: int = 0
    nvlink_peers: tuple[str, ...] = ()
    """UUIDs of the visible GPUs that it reaches through NVLink."""
    pcie_generation: int = 0
    pcie_lanes: int = 0


class Gpu(NamedTuple):
    """A visible GPU. Sizes are in bytes."""

    name: str
    capability: Version
    memory: int
    free: int
    builds: list[str]
    obstacles: dict[str, str]
    ordinal: int
    shares_host_memory: bool
    uuid: str
    chip: Chip
    links: Links

    def as_json(self) -> dict[str, object]:
        return {**self._asdict(), "chip": self.chip._asdict(), "links": self.links._asdict()}


def choose_builds(cuda: Version, capability: Version, machine: str) -> tuple[list[str], dict[str, str]]:
    """The builds that can use a GPU, the best first, and the obstacle of each other build."""
    obstacles = {build.name: why for build in BUILDS if (why := build.obstacle(cuda, capability, machine))}

    # The best is the first that the driver fully supports, or else the one that is least ahead of it.
    ranked = sorted(BUILDS, key=lambda build: max(build.cuda, cuda))
    return [build.name for build in ranked if build.name not in obstacles], obstacles


class DriverError(Exception):
    """A failed call of the driver."""

    def __init__(self, message: str, code: int | None = None) -> None:
        super().__init__(message)
        self.code = code


class Driver:
    """CUDA's driver API, which applies CUDA_VISIBLE_DEVICES and numbers the GPUs as ranks do."""

    def __init__(self) -> None:
        self.library = CDLL("libcuda.so.1")
        self.nvml = Nvml()

    def call(self, function: str, *arguments: object) -> None:
        if not hasattr(self.library, function):
            raise DriverError(f"NVIDIA's driver lacks {function}; libtorch needs driver 525 or newer")

        if code := getattr(self.library, function)(*arguments):
            text = c_char_p()
            self.library.cuGetErrorString(code, byref(text))
            reason = (text.value or b"unknown").decode(errors="replace")
            raise DriverError(f"NVIDIA's driver fails in {function} with error {code}: {reason}", code)

    def number(self, function: str, *arguments: object) -> int:
        result = c_int()
        self.call(function, byref(result), *arguments)
        return result.value

    def gpus(self) -> list[Gpu]:
        gpus = [self.gpu(ordinal) for ordinal in range(self.number("cuDeviceGetCount"))]
        uuids = [gpu.uuid for gpu in gpus]
        return [gpu._replace(links=self.nvml.links(gpu.uuid, uuids)) for gpu in gpus]

    def gpu(self, ordinal: int) -> Gpu:
        """A GPU without its links."""
        device = self.number("cuDeviceGet", ordinal)
        raw_uuid = create_string_buffer(16)
        self.call("cuDeviceGetUuid_v2", raw_uuid, device)
        uuid = raw_uuid.raw.hex()
        name = create_string_buffer(256)
        self.call("cuDeviceGetName", name, len(name), device)

        version = self.number("cuDriverGetVersion")
        cuda = Version(version // 1000, version % 1000 // 10)
        capability = Version(self.attribute(device, CAPABILITY_MAJOR), self.attribute(device, CAPABILITY_MINOR))
        builds = choose_builds(cuda, capability, os.uname().machine)
        is_integrated = bool(self.attribute(device, INTEGRATED))
        product = name.value.decode(errors="replace")
        figures = (MULTIPROCESSOR_COUNT, CLOCK_RATE, MEMORY_CLOCK_RATE, MEMORY_BUS_WIDTH)
        chip = Chip(*(self.optional_attribute(device, which) for which in figures))
        return Gpu(
            product, capability, *self.memory(device, uuid), *builds, ordinal, is_integrated, uuid, chip, Links()
        )

    def attribute(self, device: int, which: int) -> int:
        return self.number("cuDeviceGetAttribute", which, device)

    def optional_attribute(self, device: int, which: int) -> int:
        try:
            return max(0, self.attribute(device, which))
        except DriverError:
            return 0

    def memory(self, device: int, uuid: str) -> tuple[int, int]:
        """Total and free bytes. NVML comes first: a context takes time, and memory that others would count as used."""
        if memory := self.nvml.memory(uuid):
            return memory

        total = c_size_t()
        self.call("cuDeviceTotalMem_v2", byref(total), device)
        # A GB10 shares the host's memory, and its driver counts the page cache as used.
        if self.attribute(device, INTEGRATED):
            return total.value, min(total.value, available_host_memory())

        context = c_void_p()
        try:
            self.call("cuDevicePrimaryCtxRetain", byref(context), device)
        except DriverError as error:
            # In exclusive mode the GPU may belong to another rank of this run. Its own rank reports any other failure.
            return total.value, 0 if error.code == OUT_OF_MEMORY else total.value

        free = c_size_t()
        self.call("cuCtxSetCurrent", context)
        self.call("cuMemGetInfo_v2", byref(free), byref(total))
        self.call("cuDevicePrimaryCtxRelease_v2", device)
        return total.value, free.value


class Nvml:
    """NVIDIA's management library. It may be missing, and it knows no MIG instance by the UUID that CUDA gives."""

    def __init__(self) -> None:
        self.library: CDLL | None
        try:
            self.library = CDLL("libnvidia-ml.so.1")
        except OSError:
            self.library = None
        if not self.succeeds("nvmlInit_v2"):
            self.library = None

    def succeeds(self, function: str, *arguments: object) -> bool:
        return hasattr(self.library, function) and getattr(self.library, function)(*arguments) == 0

    def number(self, function: str, *arguments: object) -> int | None:
        result = c_uint()
        return result.value if self.succeeds(function, *arguments, byref(result)) else None

    def handle(self, uuid: str) -> c_void_p | None:
        name = "-".join(["GPU", uuid[:8], uuid[8:12], uuid[12:16], uuid[16:20], uuid[20:]])
        handle = c_void_p()
        return handle if self.succeeds("nvmlDeviceGetHandleByUUID", name.encode(), byref(handle)) else None

    def memory(self, uuid: str) -> tuple[int, int] | None:
        """Total and free bytes as `nvidia-smi` shows them; None for a MIG instance or a GB10."""
        handle = self.handle(uuid)
        memory = (c_uint64 * 3)()  # nvmlMemory_t: total, free, used
        if handle is None or not self.succeeds("nvmlDeviceGetMemoryInfo", handle, memory):
            return None
        return memory[0], memory[1]

    def links(self, uuid: str, all_uuids: list[str]) -> Links:
        handle = self.handle(uuid)
        if handle is None:
            return Links()

        states = [self.number("nvmlDeviceGetNvLinkState", handle, link) for link in range(MAX_NVLINKS)]
        nvlinks = states.count(FEATURE_ENABLED)
        # A bridge connects only two cards. Active links count for all peers only if NVML says nothing about the pair.
        peers = [peer for peer in all_uuids if nvlinks and peer != uuid and not self.lacks_nvlink(handle, peer)]
        generation = self.number("nvmlDeviceGetMaxPcieLinkGeneration", handle)
        lanes = self.number("nvmlDeviceGetMaxPcieLinkWidth", handle)
        return Links(nvlinks, tuple(peers), generation or 0, lanes or 0)

    def lacks_nvlink(self, handle: c_void_p, peer: str) -> bool:
        other = self.handle(peer)
        if other is None:
            return True
        return self.number("nvmlDeviceGetP2PStatus", handle, other, P2P_INDEX_NVLINK) not in (None, P2P_STATUS_OK)


def available_host_memory() -> int:
    with open("/proc/meminfo") as lines:
        return next(int(line.split()[1]) << 10 for line in lines if line.startswith("MemAvailable:"))


def probe() -> tuple[list[Gpu], str | None]:
    """The visible GPUs, and the failure of the driver, if any. A machine without GPUs has neither."""
    # A broken GPU can block the driver's calls.
    signal.alarm(TIMEOUT_SECONDS)
    try:
        driver = Driver()
    except OSError:
        return [], None

    try:
        driver.call("cuInit", 0)
        return driver.gpus(), None
    except DriverError as error:
        return [], None if error.code in (STUB_LIBRARY, NO_DEVICE) else str(error)


def main(arguments: list[str]) -> None:
    if not arguments:
        gpus, failure = probe()
        print(json.dumps({"gpus": [gpu.as_json() for gpu in gpus], "failure": failure}))
    elif arguments == ["--builds"]:
        gpus, _ = probe()
        usable = [gpu for gpu in gpus if gpu.builds]
        print(*max(usable, key=lambda gpu: gpu.memory).builds if usable else [])
    else:
        cuda, capability = (Version(*map(int, word.split("."))) for word in arguments)
        builds, obstacles = choose_builds(cuda, capability, os.uname().machine)
        if not builds:
            sys.exit("; ".join(f"{build} {why}" for build, why in obstacles.items()))
        print(json.dumps([builds, obstacles]))


if __name__ == "__main__":
    main(sys.argv[1:])
