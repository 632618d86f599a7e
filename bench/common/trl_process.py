"""Starts TRL's side of a comparison."""

import sys

from .measuring import Child
from .mkl import fastest_mkl_variables


def trl_run(module: str, *arguments: object) -> Child:
    """Runs a module of `bench.trl_side` with the fastest kernels of MKL."""
    variables = map("=".join, fastest_mkl_variables().items())
    return Child(["env", *variables, sys.executable, "-m", f"bench.trl_side.{module}", *arguments])
