"""Measures reward against KL for PPO, DPO and GRPO in sentiment steering, after figure 2 of arXiv:2305.18290.

It fine-tunes a reference model, trains each method from it with each KL coefficient, draws docs/results/frontier.svg
and prints the last evaluation of each run. Runs that are complete in DIR are read instead of done again.
"""

import argparse
from pathlib import Path

import matplotlib.pyplot as plt

from bench.common.measuring import ROOT

from .sweeps import evaluations, local, rlhf

PROGRAMS = Path(__file__).with_name("frontier_programs")
BETAS = {"dpo": ["0.1", "1"], "grpo": ["0.02", "0.1"], "ppo": ["0.02", "0.1"]}
COLOURS = {"dpo": "#d55e00", "grpo": "#0072b2", "ppo": "#009e73"}

Curves = dict[tuple[str, str], list[dict[str, float]]]


def measure(folder: Path, data: list[str]) -> Curves:
    """The evaluations of each method and coefficient."""
    rlhf("run", PROGRAMS / "sft.rlhf", *data, "--out", folder / "sft", "--continue")
    curves: Curves = {}
    for method, betas in BETAS.items():
        runs = {(method, beta): folder / method / f"beta={beta}" / "seed-0" for beta in betas}
        params = [f"base={folder / 'sft/policy'}", f"beta={','.join(betas)}", *data]
        flags = ["--dtype", "bf16", "--no-save", "--out", str(folder / method)]
        rlhf("sweep", PROGRAMS / f"{method}.rlhf", *params, *flags)
        curves |= {key: evaluations(run) for key, run in runs.items()}
    return curves


def draw(curves: Curves, file: Path) -> None:
    # Text stays text, and the same runs give the same file.
    plt.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "frontier"})
    figure, axes = plt.subplots(figsize=(7, 4.2), layout="constrained")
    for (method, beta), points in curves.items():
        kl, reward, noise = ([point[name] for point in points] for name in ("kl", "held_reward", "noise"))
        style = "o-" if beta == BETAS[method][0] else "s--"
        label = f"{method.upper()}, β = {beta}"
        axes.errorbar(kl, reward, noise, fmt=style, color=COLOURS[method], linewidth=1.2, elinewidth=0.5, label=label)
    axes.set(xlabel="KL to the reference model per response, in nats", ylabel="held-out reward")
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(alpha=0.25)
    axes.legend(loc="lower right", frameon=False)
    figure.savefig(file, metadata={"Date": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--from", dest="source", type=Path, default=ROOT / "runs/frontier", metavar="DIR")
    parser.add_argument("--sst2", type=Path, metavar="DIR", help="a local copy of SST-2, instead of the hub's")
    options = parser.parse_args()
    curves = measure(options.source.resolve(), local(options.sst2))
    draw(curves, ROOT / "docs/results/frontier.svg")
    print("| method | β | KL | reward |\n|---|---|---|---|")
    for (method, beta), (*_, last) in curves.items():
        print(f"| {method.upper()} | {beta} | {last['kl']:.1f} | {last['held_reward']:.2f} ± {last['noise']:.2f} |")


if __name__ == "__main__":
    main()
