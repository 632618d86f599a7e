"""Seeds the global random generators of `random`, NumPy and PyTorch for all of the user's code."""

import importlib.machinery
import random
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from .import_log import is_installed

# The function that seeds each module.
SEED_FUNCTIONS = {"numpy.random": "seed", "torch": "manual_seed"}


class SeedOnImport:
    """An import hook for the generators that are imported after the latest seeding."""

    seed = 0

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = importlib.machinery.PathFinder.find_spec(name, path) if name in SEED_FUNCTIONS else None
        if spec is None or not isinstance(spec.loader, importlib.machinery.SourceFileLoader):
            return None
        spec.loader = SeedingLoader(name, spec.loader.path)
        return spec


class SeedingLoader(importlib.machinery.SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        seed_module(self.name)


seed_on_import = SeedOnImport()


def seed_generators(seed: int) -> None:
    if seed_on_import not in sys.meta_path:
        sys.meta_path.insert(0, seed_on_import)
    seed_on_import.seed = seed
    random.seed(seed)
    for name in SEED_FUNCTIONS:
        seed_module(name)


def isolate_imports() -> None:
    """Gives each later import of a reward its own stream of `random`.

    Only a worker's first call imports, so a score would otherwise depend on the number of workers.
    """

    @contextmanager
    def isolated(spec: ModuleSpec) -> Iterator[None]:
        state = random.getstate()
        random.seed(spec.name)
        try:
            yield
        finally:
            random.setstate(state)

    # Newer Pythons import a hash function for the first text seed, which within `isolated` would recurse.
    random.Random("")
    wrap_imports(isolated)


def isolate_package_imports() -> None:
    """Restores `random` after an agent imports an installed module, so that `preload:` changes none of its numbers."""

    @contextmanager
    def isolated(spec: ModuleSpec) -> Iterator[None]:
        state = random.getstate()
        yield
        if is_installed(spec.origin or ""):
            random.setstate(state)

    wrap_imports(isolated)


def wrap_imports(context: Callable[[ModuleSpec], AbstractContextManager[None]]) -> None:
    """Runs each later import within a context. No public hook sees the end of an import without replacing its loader."""
    machinery: Any = sys.modules["importlib._bootstrap"]
    load = machinery._load_unlocked

    def load_in_context(spec: ModuleSpec) -> Any:
        with context(spec):
            return load(spec)

    machinery._load_unlocked = load_in_context


def seed_module(name: str) -> None:
    if seed_function := getattr(sys.modules.get(name), SEED_FUNCTIONS[name], None):
        seed_function(seed_on_import.seed)
