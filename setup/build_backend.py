"""maturin's build hooks, told which libtorch to link."""

import os
from typing import Any

import maturin
from find_libtorch import find_libtorch, release_of
from maturin import (
    build_sdist,
    get_requires_for_build_sdist,
    get_requires_for_build_wheel,
    prepare_metadata_for_build_wheel,
)

__all__ = [
    "build_sdist",
    "build_wheel",
    "get_requires_for_build_sdist",
    "get_requires_for_build_wheel",
    "prepare_metadata_for_build_wheel",
]


def build_wheel(
    wheel_directory: str, config_settings: dict[str, Any] | None = None, metadata_directory: str | None = None
) -> str:
    libtorch = find_libtorch()
    os.environ["LIBTORCH"] = libtorch
    # With other flags, cargo compiles the C++ again. It would not notice a PyTorch that was replaced in its folder.
    os.environ["CXXFLAGS"] = f"{os.environ.get('CXXFLAGS', '')} -DRLHF_LIBTORCH_RELEASE={release_of(libtorch)}"
    return str(maturin.build_wheel(wheel_directory, config_settings, metadata_directory))
