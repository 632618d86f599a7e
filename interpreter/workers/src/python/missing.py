"""Prints, as a JSON list, the packages that this Python lacks.

Arguments are names of packages, and absolute paths of scripts whose imports count. Scripts are read, never run.
"""

import sys

# A file in the working directory must not shadow a module of the standard library.
if sys.path[:1] == [""]:
    del sys.path[0]

import ast
import json
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path


def imports(node: ast.AST) -> Iterator[str]:
    """Top-level packages that are imported, optional ones too: a fallback may score otherwise."""
    if isinstance(node, ast.Import):
        yield from (alias.name.partition(".")[0] for alias in node.names)
    elif isinstance(node, ast.ImportFrom) and node.module and node.level == 0:
        yield node.module.partition(".")[0]
    elif not never_runs(node):
        for child in ast.iter_child_nodes(node):
            yield from imports(child)


def never_runs(node: ast.AST) -> bool:
    return isinstance(node, ast.If) and ast.unparse(node.test).endswith(("TYPE_CHECKING", "== '__main__'"))


def imported_packages(script: Path) -> set[str]:
    """The packages that a script imports, directly or through the modules beside it."""
    packages: set[str] = set()
    seen = set(sys.stdlib_module_names)
    files = [script]
    while files:
        try:
            names = set(imports(ast.parse(files.pop().read_bytes()))) - seen
        except (OSError, SyntaxError, ValueError):
            continue  # Importing it reports the error.

        seen |= names
        for name in names:
            local_files = [*script.parent.glob(f"{name}.py"), *script.parent.glob(f"{name}/**/*.py")]
            files += local_files
            if not local_files:
                packages.add(name)
    return packages


def is_importable(package: str) -> bool:
    # A torch that was installed for its libtorch alone lacks its dependencies and cannot be imported.
    return find_spec(package) is not None and (package != "torch" or is_importable("typing_extensions"))


def main() -> None:
    wanted: set[str] = set()
    for need in sys.argv[1:]:
        wanted |= imported_packages(Path(need)) if Path(need).is_absolute() else {need}
    print(json.dumps(sorted(package for package in wanted if not is_importable(package))))


main()
