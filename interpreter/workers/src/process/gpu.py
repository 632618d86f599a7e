"""Tells whether the user's code has taken GPU memory."""

import os


def uses_gpu() -> bool:
    """Whether this process has a primary CUDA context, as PyTorch, JAX and CuPy make one. It neither loads nor initialises the driver."""
    try:
        import ctypes  # Python can be built without it.

        driver = ctypes.CDLL("libcuda.so.1", os.RTLD_NOLOAD)
    except (ImportError, OSError):
        return False

    # Before `cuInit` this fails, and the count stays 0.
    count = ctypes.c_int()
    driver.cuDeviceGetCount(ctypes.byref(count))

    flags = ctypes.c_uint()
    is_active = ctypes.c_int()
    for device in range(count.value):
        driver.cuDevicePrimaryCtxGetState(device, ctypes.byref(flags), ctypes.byref(is_active))
        if is_active.value:
            return True
    return False
