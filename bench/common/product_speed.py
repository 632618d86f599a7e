"""Times a large f32 matrix product of PyTorch or NumPy, in a process of its own."""

import os
import subprocess
import sys
import timeit

from .measuring import ROOT

SIZE = 3072


def product_speed(library: str, variables: dict[str, str]) -> float:
    """Returns the FLOP/s of `torch` or `numpy` with these environment variables."""
    command = [sys.executable, "-m", "bench.common.product_speed", library]
    return float(subprocess.check_output(command, cwd=ROOT, env=os.environ | variables))


def main(library: str) -> None:
    import torch

    tensor = torch.randn(SIZE, SIZE)
    array = tensor.numpy()
    products = {"torch": lambda: tensor @ tensor, "numpy": lambda: array @ array}
    print(2 * SIZE**3 / min(timeit.repeat(products[library], number=1, repeat=6)))


if __name__ == "__main__":
    main(sys.argv[1])
