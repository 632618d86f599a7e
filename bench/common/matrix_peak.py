"""The FLOP/s of the fastest large f32 product of libtorch or NumPy."""

from .mkl import fastest_mkl_variables
from .product_speed import product_speed


def matrix_peak() -> float:
    return max(product_speed("torch", fastest_mkl_variables()), product_speed("numpy", {}))
