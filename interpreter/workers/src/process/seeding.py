"""Seeds the global random generators of `random`, NumPy and PyTorch for all of the user's code."""

import importlib.machinery
import random
import sys
from collections.abc import Sequence
from types import ModuleType
from typing import Any

# The function that seeds each module.
SEED_FUNCTIONS = {"numpy.random": "seed", "torch": "manual_seed"}


class SeedOnImport:
    """An import hook for the generators that are imported after the latest seeding."""

    seed = 0

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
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
    """Keeps later imports from drawing on `random`. Only a worker's first call imports, so its numbers would depend on the workers."""
    machinery: Any = sys.modules["importlib._bootstrap"]
    load = machinery._load_unlocked

    def isolated(spec: importlib.machinery.ModuleSpec) -> Any:
        state = random.getstate()
        random.seed(spec.name)
        try:
            return load(spec)
        finally:
            random.setstate(state)

    machinery._load_unlocked = isolated


def seed_module(name: str) -> None:
    if seed_function := getattr(sys.modules.get(name), SEED_FUNCTIONS[name], None):
        seed_function(seed_on_import.seed)
