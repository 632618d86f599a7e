"""The modules that the supervisor imports for an agent. Its episodes are forks, so they share that time and memory."""

import contextlib
import importlib
import sys
import threading
from collections import Counter

from ..process.import_log import is_installed

HTTP_MODULES = ("encodings.idna", "httpcore", "httpcore2")
# The modules that each client imports only at its first request. Its releases differ in which of them they use.
LAZY_MODULES = {
    "openai": (
        "openai.resources.chat.chat",
        "openai.resources.chat.completions.completions",
        "openai.resources.responses.responses",
        *HTTP_MODULES,
    ),
    "anthropic": ("anthropic.resources.messages", *HTTP_MODULES),
}
# The number of modules from which an episode's own imports deserve a warning.
MANY_MODULES = 300


class Preloaded:
    """The imports of a supervisor that has loaded an agent."""

    def __init__(self, agent_package: str, modules: list[str]) -> None:
        """Imports the `modules` of `preload:`."""
        for name in modules:
            importlib.import_module(name)
        for client, lazy_modules in LAZY_MODULES.items():
            for name in lazy_modules if client in sys.modules else ():
                with contextlib.suppress(ImportError):
                    importlib.import_module(name)

        packages = local_packages(agent_package) - set(map(package_of, modules))
        self.local_modules = [name for name in sys.modules if package_of(name) in packages]
        self.modules = set(sys.modules)

    def forget_local_modules(self) -> None:
        """Makes an episode import the agent's files again, since they may create a client with its key."""
        for name in self.local_modules:
            sys.modules.pop(name, None)

    def late_imports(self) -> list[str]:
        """The largest packages that this episode has imported for itself, if they are worth preloading."""
        if len(sys.modules) - len(self.modules) < MANY_MODULES:
            return []
        packages = map(package_of, sorted(sys.modules.keys() - self.modules))
        sizes = Counter(package for package in packages if package not in sys.stdlib_module_names)
        return [package for package, _ in sizes.most_common(3)]


def can_fork() -> bool:
    """Whether this process has no other thread that a fork would need. tqdm's only redraws progress bars."""
    threads = [thread for thread in threading.enumerate() if type(thread).__name__ != "TMonitor"]
    return len(threads) == 1 and sys.platform == "linux"


def local_packages(agent_package: str) -> set[str]:
    """The agent's package, and all imported ones that are not installed."""
    local = {agent_package}
    compiled = set()
    for name, module in list(sys.modules.items()):
        # Reading an attribute could make a lazy module load itself.
        file = str(getattr(module, "__dict__", {}).get("__file__"))
        if file.endswith(".so"):
            compiled.add(package_of(name))
        elif file.endswith(".py") and not is_installed(file):
            local.add(package_of(name))

    # A package with compiled code cannot be imported twice.
    return local - compiled - sys.stdlib_module_names - {"__main__"}


def package_of(module: str) -> str:
    return module.partition(".")[0]
