"""Learns the packages that an agent imports while it runs, so that later episodes inherit them from the supervisor."""

import contextlib
import importlib
import importlib.util
import os
import random
import signal
import sys
import tempfile
import threading
from typing import Any, NoReturn

from import_log import is_installed
from warm_client import compact, warm_up

# The variables that differ between episodes.
EPISODE_VARIABLES = ("OPENAI_BASE_URL", "OPENAI_API_BASE", "OPENAI_API_KEY", "RLHF_SEED")
# The name that stands for `warm_up` among those of modules.
WARM_UP = "<warm up>"
MAX_TRIALS = 4
TRIAL_SECONDS = 60


def can_fork() -> bool:
    """Whether this process has no other thread that a fork would need. tqdm's only redraws progress bars."""
    return sum(type(thread).__name__ != "TMonitor" for thread in threading.enumerate()) == 1 and sys.platform == "linux"


class Preloaded:
    """The modules that the supervisor has imported for an agent."""

    def __init__(self, package: str) -> None:
        self.package = package
        # The names that episodes have imported, one per line. It is closed when learning has ended.
        self.log = tempfile.TemporaryFile("a+b", buffering=0)  # noqa: SIM115
        # Packages that cannot be shared, and modules that were tried already.
        self.skipped = {package}
        self.own = own_modules(package)

    def enter_episode(self) -> None:
        """Forgets the agent's own modules in its process, and records further imports."""
        for name in self.own:
            sys.modules.pop(name, None)
        machinery: Any = sys.modules["importlib._bootstrap"]
        find_and_load = machinery._find_and_load
        context = [] if self.log.closed else import_context()

        def recording(name: str, *others: Any) -> Any:
            if name in sys.modules:
                return find_and_load(name, *others)
            # An import that the agent has prepared for, as by setting a variable, is not recorded.
            if is_recorded := bool(context) and import_context() == context:
                with contextlib.suppress(OSError):
                    self.log.write(f"{name}\n".encode())
            state = random.getstate()
            module = find_and_load(name, *others)
            # An episode draws the same numbers whether or not it has inherited a package.
            if is_installed(str(getattr(module, "__dict__", {}).get("__file__"))):
                random.setstate(state)
                if is_recorded:
                    context[:] = import_context()
            return module

        machinery._find_and_load = recording

    def learn(self) -> bool:
        """Imports the recorded modules that a trial shows to be shareable. Returns whether there were any."""
        recorded = os.pread(self.log.fileno(), os.fstat(self.log.fileno()).st_size, 0).decode().split()
        for _ in range(MAX_TRIALS):
            names = [
                name
                for name in dict.fromkeys(recorded)
                if name not in sys.modules and name not in self.skipped and self.may_share(name.partition(".")[0])
            ]
            if "openai" in {*sys.modules, *names} and WARM_UP not in self.skipped:
                names.append(WARM_UP)
            if not names:
                break
            if offender := first_unshareable(names):
                self.skipped.add(offender.partition(".")[0])
                continue
            for name in names:
                import_quietly(name)
            self.own = own_modules(self.package)
            self.skipped.update(name for name in names if name not in sys.modules)
            compact()
            return True
        return False

    def may_share(self, package: str) -> bool:
        with contextlib.suppress(ImportError, ValueError):
            if package not in self.skipped and (spec := importlib.util.find_spec(package)):
                return all(map(is_installed, [spec.origin or "", *(spec.submodule_search_locations or [])]))
        return False


def import_context() -> list[Any]:
    return [dict(os.environ), set(sys.path), os.stat(".").st_ino]


def own_modules(package: str) -> list[str]:
    """The modules of a package, and of all that are not installed. One with compiled code cannot be imported twice."""
    own = {package}
    compiled = set()
    for name, module in list(sys.modules.items()):
        file = str(getattr(module, "__dict__", {}).get("__file__"))
        if file.endswith(".so"):
            compiled.add(name.partition(".")[0])
        elif file.endswith(".py") and not is_installed(file):
            own.add(name.partition(".")[0])
    own -= compiled | sys.stdlib_module_names | {"__main__"}
    return [name for name in sys.modules if name.partition(".")[0] in own]


def first_unshareable(names: list[str]) -> str:
    """The first module whose import reads an episode's variables, starts a thread, hangs or crashes."""
    with tempfile.TemporaryFile(buffering=0) as begun:
        if not (pid := os.fork()):
            try_imports(names, begun.fileno())
        return names[begun.tell() - 1] if os.waitpid(pid, 0)[1] else ""


def try_imports(names: list[str], begun: int) -> NoReturn:
    """Writes a byte before each import, and exits with 1 at the first that cannot be shared."""
    try:
        signal.alarm(TRIAL_SECONDS)
        environment: Any = type(os.environ)
        read = environment.__getitem__
        listed = ["".join("unused")]

        def watched(variables: Any, key: str) -> Any:
            value = read(variables, key)
            if key in EPISODE_VARIABLES and name != WARM_UP:
                if sys._getframe(1).f_code.co_name != "__iter__":
                    os._exit(1)
                listed.append(value)
            return value

        environment.__getitem__ = watched
        for name in names:
            os.write(begun, b".")
            import_quietly(name)
            # Many packages look through all variables. That is harmless unless one keeps a reference to a value.
            if not can_fork() or len(set(map(sys.getrefcount, listed))) > 1:
                os._exit(1)
        os._exit(0)
    finally:
        os._exit(1)


def import_quietly(name: str) -> None:
    """An optional import may have failed in the episode too."""
    with contextlib.suppress(Exception):
        warm_up() if name == WARM_UP else importlib.import_module(name)
