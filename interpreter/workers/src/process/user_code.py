"""Imports a file or a module of the user's."""

import ast
import functools
import importlib.machinery
import importlib.util
import os
import socket
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

from .archive import shipped_source
from .import_log import source_of
from .protocol import CodeTarget


def import_code(target: CodeTarget) -> ModuleType:
    """Imports a shipped module, an installed one, or a file."""
    if target["needs_pillow"]:
        importlib.import_module("PIL.Image")

    name = target["file"]
    if target["is_shipped"]:
        module = sys.modules[name] = ModuleType(name)
        exec(compile(shipped_source(name), name, "exec"), module.__dict__)  # noqa: S102 - the library's own source
        return module
    if not os.path.isabs(name):
        sys.path.insert(0, target["folder"])
        return importlib.import_module(name)

    path = Path(name)
    root = package_root(path)
    return import_in_package(path, root) if root else import_file(name)


def import_in_package(path: Path, root: Path) -> ModuleType:
    sys.path.append(str(path.parent))
    init = root / "__init__.py"
    if init.is_file() and root.name.isidentifier() and root.name not in sys.stdlib_module_names:
        package = root.name
        sys.path.insert(0, str(root.parent))
    else:
        # The folder's own name cannot be imported, or would hide another module.
        package = "reward_package"
        module = sys.modules[package] = ModuleType(package)
        module.__path__ = [str(root)]
        module.__package__ = package
        if init.is_file():
            module.__file__ = str(init)
            importlib.machinery.SourceFileLoader(package, str(init)).exec_module(module)

    return importlib.import_module(
        ".".join([package, *path.relative_to(root).with_suffix("").parts]).removesuffix(".__init__")
    )


def attribute(module: ModuleType, name: str) -> Any:
    """A name such as `score` or `judge.score`; None where the module has none."""
    value: Any = module
    for part in name.split("."):
        value = getattr(value, part, None)
    return value


@functools.cache
def package_root(path: Path) -> Path | None:
    """The outermost folder of the package that a file imports from. None if it can be imported alone, which is cheaper."""
    nodes = list(ast.walk(ast.parse(source_of(path), path)))
    levels = max((node.level for node in nodes if isinstance(node, ast.ImportFrom)), default=0)
    root = path.parents[min(max(levels, 1), len(path.parents)) - 1]
    while root != root.parent and (root.parent / "__init__.py").is_file():
        root = root.parent

    names = [node.module or "" for node in nodes if isinstance(node, ast.ImportFrom)]
    names += [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    is_sibling = (path.parent / f"{root.name}.py").is_file() or (path.parent / root.name).is_dir()
    imports_root = (
        (root / "__init__.py").is_file() and not is_sibling and any(name.split(".")[0] == root.name for name in names)
    )
    return root if levels or imports_root else None


def import_file(path: str) -> ModuleType:
    module_name = os.path.splitext(os.path.basename(path))[0]
    if module_name in sys.stdlib_module_names:
        # A user's `numbers.py` must not shadow the standard library's.
        module_name = f"reward_{module_name}"
        sys.path.append(os.path.dirname(path))
    else:
        sys.path.insert(0, os.path.dirname(path))

    loader = importlib.machinery.SourceFileLoader(module_name, path)
    spec = importlib.util.spec_from_file_location(module_name, path, loader=loader)
    assert spec is not None, "there is a loader"
    module = importlib.util.module_from_spec(spec)
    sys.modules[module_name] = module
    loader.exec_module(module)
    return module


def take_socket() -> socket.socket:
    """Takes over the socket on standard input, so that the user's code cannot read from it."""
    channel = socket.socket(fileno=os.dup(0))
    nothing = os.open(os.devnull, os.O_RDONLY)
    os.dup2(nothing, 0)
    os.close(nothing)
    return channel
