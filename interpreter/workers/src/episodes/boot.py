"""Loads modules, and runs `main` of the last one. The first argument has their names, and the next ones their sources."""

import sys

# A file in the working directory must not shadow a module of the standard library.
if sys.path[:1] == [""]:
    del sys.path[0]

from types import ModuleType

sources = list(zip(sys.argv[1].split(","), sys.argv[2:], strict=False))
for name, source in sources:
    module = sys.modules[name] = ModuleType(name)
    exec(compile(source, f"<rlhf {name}>", "exec"), vars(module))  # noqa: S102
# The user's files may have the same names.
for name, _ in sources:
    del sys.modules[name]
module.main(*sys.argv[2 + len(sources) :])
