"""Prints, as JSON, what ranks must work around in NVIDIA's driver. It runs with their library path."""

from __future__ import annotations

import json
import os
import signal
from ctypes import CDLL, Structure, byref, c_char_p, c_int, c_size_t, c_uint64, c_void_p, cast

TIMEOUT_SECONDS = 60
PAGE_BYTES = 2 << 20

# Constants of cuda.h.
VIRTUAL_MEMORY_MANAGEMENT_SUPPORTED = 102
ALLOCATION_PINNED = 1
LOCATION_DEVICE = 1
ACCESS_READ_WRITE = 3

# Result codes that say nothing about support: out of memory, a GPU in exclusive use, and no context.
INCONCLUSIVE = (2, 46, 201)


class SymbolInfo(Structure):
    """`Dl_info` of dlfcn.h."""

    _fields_ = (("file", c_char_p), ("base", c_void_p), ("name", c_char_p), ("address", c_void_p))


def shadowed_path(driver: CDLL) -> str | None:
    """The driver's file, if the name `libcuda.so` leads to another library."""
    try:
        if CDLL("libcuda.so")._handle == driver._handle:
            return None
    except OSError:
        return None

    info = SymbolInfo()
    CDLL("libdl.so.2").dladdr(cast(driver.cuInit, c_void_p), byref(info))
    return os.path.abspath(os.fsdecode(info.file))


def lacks_virtual_memory(driver: CDLL) -> bool:
    """Whether any GPU says that it cannot map memory, or the first fails to."""
    count = c_int()
    if driver.cuInit(0) or driver.cuDeviceGetCount(byref(count)):
        return False

    for device in range(count.value):
        is_supported = c_int()
        failed = driver.cuDeviceGetAttribute(byref(is_supported), VIRTUAL_MEMORY_MANAGEMENT_SUPPORTED, device)
        if not failed and not is_supported.value:
            return True
    return fails_to_map(driver)


def fails_to_map(driver: CDLL) -> bool:
    """Maps one page on GPU 0, as an expandable segment does. The end of the process frees it."""
    address = c_uint64()
    handle = c_uint64()
    size = c_size_t(PAGE_BYTES)
    zero = c_uint64(0)
    properties = (c_int * 8)(ALLOCATION_PINNED, 0, LOCATION_DEVICE, 0)  # CUmemAllocationProp
    access = (c_int * 3)(LOCATION_DEVICE, 0, ACCESS_READ_WRITE)  # CUmemAccessDesc
    steps: dict[str, list[object]] = {
        "cuMemAddressReserve": [byref(address), size, zero, zero, zero],
        "cuMemCreate": [byref(handle), size, properties, zero],
        "cuMemMap": [address, size, zero, handle, zero],
        "cuMemSetAccess": [address, size, access, c_size_t(1)],
    }

    for function, arguments in steps.items():
        if hasattr(driver, function) and (code := getattr(driver, function)(*arguments)):
            return code not in INCONCLUSIVE
    return False


if __name__ == "__main__":
    # A broken GPU can block the driver's calls.
    signal.alarm(TIMEOUT_SECONDS)
    library = CDLL("libcuda.so.1")
    quirks = {"shadowed": shadowed_path(library), "lacks_virtual_memory": lacks_virtual_memory(library)}
    print(json.dumps(quirks), flush=True)
    # The answer must not depend on the exit handlers of a driver that has just failed.
    os._exit(0)
