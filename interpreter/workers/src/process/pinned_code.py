"""Keeps a launch on the code that it began with. The first worker to import a local file copies it for all later ones.

The copies are in `.imports/`, which only the user can read, and they remain there if the run is killed. The modules
that a file names in `import` statements are copied with it if they are in its folder or a subfolder. Other modules,
such as one that `importlib` loads, are not copied in advance, so an edit before their first use does reach the
workers.
"""

import ast
import contextlib
import hashlib
import os
from pathlib import Path


class PinnedCode:
    """The copies of one launch."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        # The code may hold keys.
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        marker = folder / "started"
        with contextlib.suppress(FileExistsError):
            marker.touch(exist_ok=False)
        self.started = marker.stat().st_mtime

    def source(self, file: Path) -> bytes | None:
        """The contents at the launch. None for a newer file, such as a response that a reward executes."""
        copy = self.folder / hashlib.sha256(os.fsencode(file.resolve())).hexdigest()
        with contextlib.suppress(OSError):
            return copy.read_bytes()

        try:
            source = file.read_bytes()
        except OSError:
            return None
        if not self.is_unchanged(file):
            return None

        # Workers that get here have all read the same contents.
        with contextlib.suppress(OSError):
            staged = copy.with_suffix(f".{os.urandom(8).hex()}")
            staged.write_bytes(source)
            staged.replace(copy)
            # A function may import a module only after hours.
            for neighbour in imported_neighbours(file, source):
                self.source(neighbour)
        return source

    def is_unchanged(self, file: Path) -> bool:
        try:
            return file.stat().st_ctime < self.started
        except OSError:
            return False


def imported_neighbours(file: Path, source: bytes) -> list[Path]:
    """The files beside and below a file that its import statements name."""
    try:
        nodes = list(ast.walk(ast.parse(source)))
    except (SyntaxError, ValueError):
        return []

    names = [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    for node in (node for node in nodes if isinstance(node, ast.ImportFrom)):
        names += [f"{node.module or ''}.{name}" for name in ["", *(alias.name for alias in node.names)]]
    stems = [file.parent.joinpath(*name.split(".")) for name in names]
    return [path for stem in stems for path in (Path(f"{stem}.py"), stem / "__init__.py") if path.is_file()]
