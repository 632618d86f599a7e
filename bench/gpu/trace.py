"""The time of each kernel in a step, from the records of trace.cpp. RLHF_TRACE_LIBRARY names that library."""

import os
import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from bench.common.measuring import Json

# A shorter gap is the cost of a launch. In a longer one, the GPU waits for the host.
LAUNCH_GAP_NS = 50_000
CUBLAS_KERNEL = re.compile(r"nvjet|xmma_gemm|cublas|splitK|gemv|sgemm|tensorop\w*gemm")


class Launch(NamedTuple):
    """A kernel or a copy, with its times in nanoseconds."""

    start: int
    end: int
    in_graph: bool
    name: str


@dataclass(frozen=True)
class Trace:
    """The records of one command, in a folder of their own."""

    folder: Path

    def variables(self) -> list[str]:
        """The assignments with which CUDA's driver loads the library."""
        library = os.environ.get("RLHF_TRACE_LIBRARY")
        return [f"CUDA_INJECTION64_PATH={library}", f"RLHF_TRACE_FOLDER={self.folder}"] if library else []

    def start(self) -> None:
        (self.folder / "start-tracing").touch()

    def summary(self) -> list[Json]:
        """The summary of the process that launched most. It is empty if nothing was recorded."""
        largest = max(self.folder.glob("launches-*"), key=lambda file: file.stat().st_size, default=None)
        return summarize(read_launches(largest.read_text(errors="replace"))) if largest else []


def read_launches(text: str) -> list[Launch]:
    """Parses the complete lines, since a process may end in the middle of one."""
    names = {}
    launches = []
    for line in text.split("\n")[:-1]:
        match line.split("\t"):
            case [number, name]:
                names[number] = short_name(name)
            # CUPTI gives no times for a kernel that has not finished.
            case [start, end, in_graph, number] if int(start) and int(end):
                launches.append(Launch(int(start), int(end), in_graph == "1", names[number]))
    return launches


def summarize(launches: Iterable[Launch]) -> list[Json]:
    """The milliseconds and the count of each kernel and of each kind of gap, longest first."""
    nanoseconds: Counter[tuple[str, bool]] = Counter()
    counts: Counter[tuple[str, bool]] = Counter()

    # Streams overlap, so a gap begins at the latest end so far.
    latest: Launch | None = None
    for launch in sorted(launches):
        spans = {launch.name: launch.end - launch.start}
        if latest and (gap := launch.start - latest.end) > 0:
            spans["idle between launches" if gap < LAUNCH_GAP_NS else f"idle after {latest.name}"] = gap
        for name, span in spans.items():
            nanoseconds[name, launch.in_graph] += span
            counts[name, launch.in_graph] += 1
        if not latest or launch.end > latest.end:
            latest = launch

    return [
        {"name": name, "in_graph": in_graph, "ms": round(total / 1e6, 3), "count": counts[name, in_graph]}
        for (name, in_graph), total in nanoseconds.most_common()
    ]


def short_name(signature: str) -> str:
    """A kernel's function name. cuBLAS's kernels count as one, and libtorch's element-wise ones are named by their operation."""
    if CUBLAS_KERNEL.search(signature):
        return "GEMM (cuBLAS)"

    bare = signature.removeprefix("void ").replace("(anonymous namespace)::", "")
    function = re.split(r"[<(]", bare)[0].rpartition("::")[2][:60]
    if "elementwise_kernel" in function:
        candidates = re.findall(r"\w*(?:Functor|_kernel)\w*", bare)
        operations = [word for word in candidates if not re.search("elementwise_kernel|gpu_kernel", word)]
        return f"elementwise {operations[0]}" if operations else function
    return function
