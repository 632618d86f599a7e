"""Lets PyTorch's GEMMs use all of an AMD CPU.

They come from Intel's MKL, which chooses its kernels by the CPU's vendor. On Zen 5 they reach only a third of the speed of the
kernels that MKL would choose for an Intel CPU with the same instructions. A comparison with that default would flatter rlhf.
"""

import subprocess
from functools import cache
from pathlib import Path

from .measuring import CACHE
from .product_speed import product_speed

# A preloaded library takes precedence over MKL's own test of the vendor.
VENDOR_TEST = "int mkl_serv_intel_cpu_true(void) { return 1; }"
# The choice of kernels is saved with each result. If noise changed the choice, `--results` would measure TRL again.
MIN_SPEEDUP = 1.2


@cache
def fastest_mkl_variables() -> dict[str, str]:
    """Returns the environment variables with which a large product of PyTorch is fastest on this CPU."""
    cpuinfo = Path("/proc/cpuinfo")
    if not cpuinfo.exists() or "AuthenticAMD" not in cpuinfo.read_text():
        return {}

    library = CACHE / "mkl_vendor_test.so"
    CACHE.mkdir(parents=True, exist_ok=True)
    subprocess.run(["cc", "-shared", "-fPIC", "-x", "c", "-", "-o", library], input=VENDOR_TEST, text=True, check=True)
    preloaded = {"LD_PRELOAD": str(library)}
    is_faster = product_speed("torch", preloaded) > MIN_SPEEDUP * product_speed("torch", {})
    return preloaded if is_faster else {}
