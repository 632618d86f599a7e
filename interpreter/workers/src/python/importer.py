"""Makes the workers' package importable from an archive on standard input, and runs one of its modules.

Arguments: the module, the archive's size in bytes, and the module's own arguments. `package.rs` writes the archive.
"""

import sys

# A file in the working directory must not shadow a module of the standard library.
if sys.path[:1] == [""]:
    del sys.path[0]

import importlib
import io
from importlib.machinery import ModuleSpec
from types import ModuleType

PACKAGE = "_rlhf_workers"
OLDEST_PYTHON = (3, 10)


class ArchiveImporter:
    """A finder and loader like `zipimport`, for an archive in memory."""

    def __init__(self, archive: bytes) -> None:
        self.archive = archive
        fields = archive.decode().split("\0")
        self.files = dict(zip(fields[::2], fields[1::2]))

    def find_spec(self, name: str, path: object = None, target: object = None) -> "ModuleSpec | None":
        if name.partition(".")[0] != PACKAGE or (file := self.file_of(name)) not in self.files:
            return None
        # Subclassing `importlib.abc.Loader` would import much of the standard library for each batch of a command.
        return ModuleSpec(name, self, is_package=file.endswith("__init__.py"))  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Asks for the default kind of module."""

    def exec_module(self, module: ModuleType) -> None:
        file = self.file_of(module.__name__)
        exec(compile(self.files[file], f"<rlhf>/{file}", "exec"), vars(module))  # noqa: S102

    def get_source(self, name: str) -> str:
        """Gives tracebacks their lines."""
        return self.files[self.file_of(name)]

    def file_of(self, name: str) -> str:
        parts = name.split(".")[1:]
        init = "/".join([*parts, "__init__.py"])
        return init if init in self.files else "/".join(parts) + ".py"


def main() -> None:
    if sys.version_info < OLDEST_PYTHON:
        sys.exit(f"{sys.executable} is older than Python 3.10; set RLHF_PYTHON to use another Python")
    module = sys.argv.pop(1)
    size = int(sys.argv.pop(1))

    # A larger buffer would read ahead into the first request.
    archive = io.BufferedReader(io.FileIO(0, closefd=False), buffer_size=1).read(size)
    sys.meta_path.insert(0, ArchiveImporter(archive))
    # `reward.command` needs no `main`: its import never returns.
    importlib.import_module(f"{PACKAGE}.{module}").main()


main()
