"""maturin's build hooks, told which libtorch to link: LIBTORCH's, or else that of a torch installed for the build."""

import os
from importlib.util import find_spec
from typing import Any

import maturin
from maturin import build_sdist, get_requires_for_build_sdist, prepare_metadata_for_build_wheel

__all__ = [
    "build_sdist",
    "build_wheel",
    "get_requires_for_build_sdist",
    "get_requires_for_build_wheel",
    "prepare_metadata_for_build_wheel",
]

TORCH = "torch==2.11.*"


def get_requires_for_build_wheel(config_settings: dict[str, Any] | None = None) -> list[str]:
    torch = [] if os.environ.get("LIBTORCH") else [TORCH]
    return [*maturin.get_requires_for_build_wheel(config_settings), *torch]


def build_wheel(
    wheel_directory: str, config_settings: dict[str, Any] | None = None, metadata_directory: str | None = None
) -> str:
    if not os.environ.get("LIBTORCH"):
        torch = find_spec("torch")
        if torch is None or torch.origin is None:
            raise SystemExit(f"rlhf is built against libtorch: `pip install '{TORCH}'` first, or set LIBTORCH")
        os.environ["LIBTORCH"] = os.path.dirname(torch.origin)
    return str(maturin.build_wheel(wheel_directory, config_settings, metadata_directory))
