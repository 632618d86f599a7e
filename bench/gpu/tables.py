"""The figures of `bench/run --gpu` as Markdown."""

from collections.abc import Mapping, Sequence

from bench.common.measuring import Json

# The figures of each job, by side: "rlhf", or a name from `trl_name`.
Measurements = Mapping[str, Mapping[str, Json]]

# Kernels with a smaller share of the step are only in the JSON.
SMALLEST_SHARE = 0.01


def trl_name(variant: Sequence[str]) -> str:
    return "+".join(["TRL", *variant])


def step_table(measured: Measurements) -> str:
    rows = [
        ["job", "side", "step, s", "forecast, s", "calls, s", "MFU", "peak GB", "forecast GB", "first step ends, s"]
    ]
    for job, sides in measured.items():
        for side, run in sides.items():
            step = run["last_timed_step"]
            shares = {kind: part.get("share_of_peak") for kind, part in (step.get("flops") or {}).items()}
            has_forecast = "forecast" in run
            rows.append(
                [
                    job,
                    side,
                    f"{run['seconds']:.2f}",
                    f"{run['forecast']['seconds']:.2f}" if has_forecast else "",
                    ", ".join(f"{call} {seconds:.2f}" for call, seconds in step["seconds"].items()),
                    ", ".join(f"{kind} {share:.0%}" for kind, share in shares.items() if share),
                    f"{run['peak'] / 1e9:.1f}",
                    f"{run['forecast_peak'] / 1e9:.1f}" if has_forecast else "",
                    f"{run['start']:.0f}",
                ]
            )
    return markdown_table(rows)


def kernel_tables(measured: Measurements) -> str:
    """A table for each traced run, with its kernels and the GPU's idle times."""
    sections = []
    for job, sides in measured.items():
        for side, run in sides.items():
            if not (trace := run["trace"]):
                continue
            total = sum(entry["ms"] for entry in trace)
            rows = [["kernel or gap", "in a CUDA graph", "ms", "count"]]
            rows += [
                [entry["name"], "yes" if entry["in_graph"] else "", f"{entry['ms']:.1f}", str(entry["count"])]
                for entry in trace
                if entry["ms"] >= SMALLEST_SHARE * total
            ]
            sections.append(f"### {job}, {side}: {total:.0f} ms traced\n\n{markdown_table(rows)}")
    return "\n".join(sections)


def markdown_table(rows: Sequence[Sequence[str]]) -> str:
    """The first row is the heading."""
    lines = [rows[0], ["---"] * len(rows[0]), *rows[1:]]
    return "".join("| " + " | ".join(cell.replace("|", r"\|") for cell in line) + " |\n" for line in lines)
