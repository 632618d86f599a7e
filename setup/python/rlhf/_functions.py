"""A function, a class or an instance as a Python file that another process can import. cloudpickle stores it by value."""

import base64
import inspect
import io
import sys
import zipfile
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from types import ModuleType

from ._command import checkout, own_paths
from ._records import Code, refusal

# Bytes of a stored object. Every worker reads all of them.
MAX_BYTES = 256 << 20

MODULE = """\
# `{name}`, stored with cloudpickle. Importing this file runs its code.
import base64, io, os, pickle, pkgutil, sys

if sys.version_info[:2] != {version}:
    raise ImportError("it was stored by Python %d.%d; set RLHF_PYTHON to one of that version" % {version})
sys.path[:] = [os.path.join(os.path.dirname(__file__), "cloudpickle.zip"), *sys.path, *{paths!r}]

class Unpickler(pickle.Unpickler):
    persistent_load = staticmethod(pkgutil.resolve_name)

stored = Unpickler(io.BytesIO(base64.b64decode({encoded!r}))).load()
"""


def module_of(name: str, value: object) -> str:
    """The source of a module whose `stored` is a copy of `value`, the source of the item `name`."""
    cloudpickle = _cloudpickle()
    try:
        pickled = _pickled(cloudpickle, value)
        if len(pickled) > MAX_BYTES:
            raise ValueError(f"it takes {len(pickled) >> 20} MB, and the limit is {MAX_BYTES >> 20}")
    except Exception as error:
        label = getattr(value, "__qualname__", type(value).__name__)
        variable = _unstorable_variable(value, set())
        reason = f", since it uses `{variable}`" if variable else ""
        message = f"`{name}={label}` cannot be stored with the run{reason}: {error}"
        advice = f'create that object inside the function, or move both to a file and pass `{name}="FILE.py:NAME"`'
        raise refusal(Code.REWARD_UNRESOLVABLE, message, advice) from error

    return MODULE.format(name=name, version=sys.version_info[:2], paths=own_paths(), encoded=base64.b64encode(pickled))


def copy_cloudpickle(folder: Path) -> None:
    """Adds the library to a folder of stored functions, since the Python that resumes the run may have an older one or none."""
    with zipfile.ZipFile(folder / "cloudpickle.zip", "w", strict_timestamps=False) as archive:
        for file in Path(inspect.getfile(_cloudpickle())).parent.glob("*.py"):
            archive.write(file, f"cloudpickle/{file.name}")


def _pickled(cloudpickle: ModuleType, value: object) -> bytes:
    """Stores code from a module of the user's by value too: importing it again would lose changes to its variables."""
    module = inspect.getmodule(getattr(value, "func", value))
    file = getattr(module, "__file__", None) or ""
    is_own = file.startswith(tuple(own_paths())) and "-packages" not in file
    if module is None or not is_own or module.__name__ in {"__main__", *cloudpickle.list_registry_pickle_by_value()}:
        return bytes(cloudpickle.dumps(value))

    with suppress(Exception):
        if len(pickled := _by_value(cloudpickle, module, value, {})) <= MAX_BYTES:
            return pickled

    # A variable that cannot be stored, such as a client or a lock, is imported from the module.
    variables = [(name, part) for name, part in vars(module).items() if part is not value and not _is_storable(part)]
    return _by_value(cloudpickle, module, value, {id(part): f"{module.__name__}:{name}" for name, part in variables})


def _by_value(cloudpickle: ModuleType, module: ModuleType, value: object, imported: dict[int, str]) -> bytes:
    """Pickles `value` with the code of `module`. `imported` has the names, by id, of the objects that are left out."""
    pickler = type("Pickler", (cloudpickle.Pickler,), {"persistent_id": lambda _, part: imported.get(id(part))})
    buffer = io.BytesIO()
    cloudpickle.register_pickle_by_value(module)
    try:
        pickler(buffer).dump(value)
    finally:
        cloudpickle.unregister_pickle_by_value(module)
    return buffer.getvalue()


def _cloudpickle() -> ModuleType:
    """Imports the library. The package in a clone has no installer, and falls back to the clone's environment."""
    root = checkout()
    count = len(sys.path)
    sys.path += map(str, root.glob(".venv/lib/python3.*/site-packages") if root else [])
    try:
        return import_module("cloudpickle")
    except ImportError:
        raise refusal(
            Code.REWARD_UNRESOLVABLE, "storing a function needs cloudpickle", "`pip install cloudpickle`"
        ) from None
    finally:
        del sys.path[count:]


def _unstorable_variable(value: object, seen: set[int]) -> str:
    """The name of a variable or an attribute that keeps `value` from being stored; empty if none is found."""
    seen.add(id(value))
    variables = dict(getattr(value, "__dict__", {}))
    if inspect.isfunction(value):
        with suppress(ValueError):  # a cell without a value
            used = inspect.getclosurevars(value)
            variables |= {**used.globals, **used.nonlocals}

    for name, part in variables.items():
        if id(part) not in seen and not _is_storable(part):
            nested = _unstorable_variable(part, seen) if inspect.isfunction(part) else ""
            return nested or str(name)
    return ""


def _is_storable(value: object) -> bool:
    with suppress(Exception):
        return len(_cloudpickle().dumps(value)) <= MAX_BYTES
    return False
