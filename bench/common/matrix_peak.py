"""The FLOP/s of the fastest large f32 product of libtorch or NumPy."""

import time
from collections.abc import Callable


def matrix_peak() -> float:
    import torch

    size = 3072
    square = torch.randn(size, size)

    def speed(product: Callable[[], object]) -> float:
        start = time.perf_counter()
        product()
        return 2 * size**3 / (time.perf_counter() - start)

    array = square.numpy()
    return max(speed(product) for product in (lambda: square @ square, lambda: array @ array) for _ in range(6))
