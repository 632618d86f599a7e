"""Records the local Python files that the user's code imports, with their checksums, for the run's manifest."""

import contextlib
import hashlib
import importlib.machinery
import json
import os
import sysconfig
import time
from pathlib import Path
from typing import Any

MAX_RECORDED = 2000


def is_installed(file: str) -> bool:
    return not os.path.isabs(file) or "-packages/" in file or file.startswith(sysconfig.get_path("stdlib"))


def log_imports(folder: str | None) -> None:
    """Each import from now on leaves a file in `folder` that is named by its content, so the workers of all machines can share it."""
    if folder is None:
        return

    loader: Any = importlib.machinery.SourceFileLoader
    get_filename = loader.get_filename
    started = time.time()
    seen: set[str] = set()
    # The first call imports modules itself.
    is_installed(os.sep)

    def recording(self: Any, name: str | None = None) -> str:
        file: str = get_filename(self, name)
        if file not in seen and len(seen) < MAX_RECORDED and not is_installed(os.path.abspath(file)):
            seen.add(file)
            with contextlib.suppress(OSError):
                # A newer file is the run's own product, such as a response that a reward executes.
                if os.stat(file).st_ctime < started:
                    record_import(Path(file), Path(folder))
        return file

    loader.get_filename = recording


def record_import(file: Path, folder: Path) -> None:
    record = json.dumps(
        {"kind": "code", "path": str(file.resolve()), "sha256": hashlib.sha256(file.read_bytes()).hexdigest()}
    )
    entry = folder / hashlib.sha256(record.encode()).hexdigest()
    if not entry.exists():
        folder.mkdir(exist_ok=True)
        entry.write_text(record)
