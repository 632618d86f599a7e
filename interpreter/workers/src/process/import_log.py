"""Records the local Python files that the user's code imports, with their checksums, for the run's manifest."""

import contextlib
import hashlib
import importlib.machinery
import json
import os
import sys
import sysconfig
from pathlib import Path
from typing import Any

from .pinned_code import PinnedCode

MAX_RECORDED = 2000

# Set in the workers of a run.
pinned: PinnedCode | None = None


def is_installed(file: str) -> bool:
    return not os.path.isabs(file) or "-packages/" in file or file.startswith(sysconfig.get_path("stdlib"))


def log_imports(folder: str | None) -> None:
    """From now on, local files are imported from the launch's copies in `folder`.

    Each also leaves a record beside that folder, named by its content, so the workers of all machines can share it.
    """
    global pinned
    if folder is None:
        return
    try:
        pinned = copies = PinnedCode(Path(folder))
    except OSError as error:
        # Without records, the run takes an edit of the reward's file to have effect at once, and says so.
        print(f"rlhf: the code cannot be copied for this launch, so edits may reach it: {error}", file=sys.stderr)
        return

    loader: Any = importlib.machinery.SourceFileLoader
    get_code = loader.get_code
    seen: set[str] = set()
    # The first call imports modules itself.
    is_installed(os.sep)

    def get_pinned_code(self: Any, name: str) -> Any:
        file: str = self.get_filename(name)
        # Code that loads a file a second time wants its new contents.
        if file in seen or len(seen) >= MAX_RECORDED or is_installed(os.path.abspath(file)):
            return get_code(self, name)
        seen.add(file)
        if (source := copies.source(Path(file))) is None:
            return get_code(self, name)

        with contextlib.suppress(OSError):
            record_import(Path(file), source, copies.folder.parent)
        # Python's own way has a cache of compiled files.
        return get_code(self, name) if copies.is_unchanged(Path(file)) else self.source_to_code(source, file)

    loader.get_code = get_pinned_code


def source_of(file: Path) -> bytes:
    """The contents that an import of this file would run."""
    return (pinned.source(file) if pinned else None) or file.read_bytes()


def record_import(file: Path, source: bytes, folder: Path) -> None:
    record = json.dumps({"kind": "code", "path": str(file.resolve()), "sha256": hashlib.sha256(source).hexdigest()})
    entry = folder / hashlib.sha256(record.encode()).hexdigest()
    if not entry.exists():
        entry.write_text(record)
