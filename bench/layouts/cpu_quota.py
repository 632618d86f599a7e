"""A cgroup that gives its processes a fixed share of a core, under cgroup v1 or v2."""

import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

PERIOD_MICROSECONDS = 10_000
V1_ROOT = Path("/sys/fs/cgroup/cpu")
V2_ROOT = Path("/sys/fs/cgroup")


@dataclass(frozen=True)
class Cgroup:
    folder: Path

    @property
    def is_v1(self) -> bool:
        return self.folder.parent == V1_ROOT

    def limit(self, share: float | None) -> None:
        """Sets the share of a core, or lifts the limit."""
        quota = round(share * PERIOD_MICROSECONDS) if share else None
        if self.is_v1:
            (self.folder / "cpu.cfs_period_us").write_text(str(PERIOD_MICROSECONDS))
            (self.folder / "cpu.cfs_quota_us").write_text(str(quota or -1))
        else:
            (self.folder / "cpu.max").write_text(f"{quota or 'max'} {PERIOD_MICROSECONDS}")

    def command(self, words: Sequence[str]) -> list[str]:
        """A command that runs `words` in this cgroup."""
        return ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(self.folder / "cgroup.procs"), *words]


@contextmanager
def cgroup(name: str) -> Iterator[Cgroup]:
    """A new cgroup with a hundred times the usual weight, so that it gets its share on a busy machine too."""
    group = Cgroup(cpu_hierarchy() / name)
    group.folder.mkdir()
    try:
        file, weight = ("cpu.shares", 102_400) if group.is_v1 else ("cpu.weight", 10_000)
        (group.folder / file).write_text(str(weight))
        yield group
    finally:
        # Killed processes take a moment to leave.
        group.limit(None)
        deadline = time.monotonic() + 10
        while (group.folder / "cgroup.procs").read_text() and time.monotonic() < deadline:
            time.sleep(0.05)
        group.folder.rmdir()


def cpu_hierarchy() -> Path:
    if (V1_ROOT / "cpu.cfs_quota_us").exists():
        return V1_ROOT

    controllers = V2_ROOT / "cgroup.subtree_control"
    if not controllers.exists() or "cpu" not in controllers.read_text().split():
        sys.exit(f"CPU quotas need the cgroup controller `cpu`; `echo +cpu >{controllers}` enables it")
    return V2_ROOT
