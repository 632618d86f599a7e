"""Times one job of `bench/run --gpu` on one side, and leaves its figures in `timing.json`.

RLHF names the executable.
"""

import argparse
import json
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))
from bench.common.measuring import absolute
from bench.gpu.jobs import JOBS
from bench.gpu.sides import Bench
from bench.gpu.steps import trl_variant
from bench.gpu.tables import trl_name


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("job", choices=JOBS)
    parser.add_argument("--trl", type=trl_variant, metavar="VARIANT", help="time this variant of TRL instead of rlhf")
    parser.add_argument("--models", type=absolute, required=True, help="the folder that keeps the checkpoints")
    parser.add_argument("--device", choices=["cuda", "cpu"], default="cuda")
    parser.add_argument("--size", choices=["real", "tiny"], default="real")
    options = parser.parse_args()

    bench = Bench(options.models, options.device, options.size)
    side = "rlhf" if options.trl is None else trl_name(options.trl)
    figures = bench.rlhf(options.job) if options.trl is None else bench.trl(options.job, options.trl)
    Path("timing.json").write_text(json.dumps({"job": options.job, "side": side, **figures}))

    fallbacks = figures.get("fallbacks", {})
    facts = [f"{figures['seconds']:.2f} s a step"]
    facts += [f"forecast {figures['forecast']['seconds']:.2f} s"] if "forecast" in figures else []
    facts += [f"{figures['peak'] / 1e9:.1f} GB", f"{sum(entry['ms'] for entry in figures['trace']):.0f} ms traced"]
    facts += [f"`{kernel}` is switched off as {reason}" for kernel, reason in fallbacks.items()]
    print(", ".join(facts))
    return int("faulty" in fallbacks.values())


if __name__ == "__main__":
    sys.exit(main())
