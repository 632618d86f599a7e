"""Holds what plans are predicted to take against what they take: seconds per iteration and memory of a rank.

    bench/plans [--profile FILE] [--steps N] [--only NAME] [--calls]

GRPO and PPO on SmolLM2-135M, 4 prompts x 4 responses x 24 tokens (forced), in six plans each for one and two ranks.
Without `--profile` this machine is measured first. The first step of a run pays for warming up and is dropped; of the
others the median counts. Whatever else the machine does is in the measured seconds, so it should do nothing else.
`--calls` also prints the seconds of every call.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

from bench.common.measuring import ROOT

# Tokens of a question of the data in the model's chat template: 43 to 45.
PROMPT = 44

HEAD = """
use std.advantage {{ gae, whiten }}
use std.grpo {{ group_relative }}
use std.kl {{ k1, k3 }}
use std.ppo {{ clipped, value_loss }}
data sums = jsonl("{data}") {{ question: text, answer: text }}
model policy = causal("{model}", dtype: f32, optim: adamw(lr: 1e-6))
"""
GRPO = HEAD + """
model anchor = frozen(policy)
step over sums[B: 4], iterations: 99 {{
  roll = generate(policy, chat(question), temperature: 1, min_tokens: 24)[G: 4, T: ..24]
  r    = if last_number(roll.text) == number(answer) then 1 else 0
  ref  = logp(anchor, roll)
  adv  = group_relative(r, G)
  train policy {{
    lp   = logp(policy, roll)
    loss = 0.04 * k3(lp, ref) - clipped(exp(lp - roll.logp), adv, 0.2)
    minimize mean(mean(loss, T), [B, G])
  }}
  log reward: mean(r)
}}
"""
PPO = HEAD + """
model critic = scalar("{model}", per: token, dtype: f32, optim: adamw(lr: 1e-6))
model anchor = frozen(policy)
step over sums[B: 4], iterations: 99 {{
  roll = generate(policy, chat(question), temperature: 1, min_tokens: 24)[G: 4, T: ..24]
  r    = if last_number(roll.text) == number(answer) then 1 else 0
  ref  = logp(anchor, roll)
  old  = value(critic, roll)
  adv  = gae(at_last(r, T) - 0.1 * k1(roll.logp, ref), old, 1, 0.95, end: 0)
  ret  = adv + old
  a    = whiten(adv, [B, G, T])
  train policy, minibatch: 2 {{
    minimize -mean(mean(clipped(exp(logp(policy, roll) - roll.logp), a, 0.2), T))
  }}
  train critic, minibatch: 2 {{
    minimize mean(value_loss(value(critic, roll), old, ret, 0.2))
  }}
  log reward: mean(r)
}}
"""
PLACE = "place mine on cluster(nodes: 1, gpus: 2) {{\n{}\n}}\n"
# One rank samples and trains while the other one scores.
GRPO_APART = PLACE.format("roll on gpus(0, 1)\n  ref on gpus(1, 2)\n  train policy on gpus(0, 1)")
PPO_APART = PLACE.format(
    "roll on gpus(0, 1)\n  ref on gpus(0, 1)\n  old on gpus(1, 2)\n"
    "  train policy on gpus(0, 1)\n  train critic on gpus(1, 2)"
)
PLANS = {
    "grpo": (GRPO, ["d1", "d1m1rc", "d2", "d2z3", "p2", GRPO_APART]),
    "ppo": (PPO, ["d1", "d1m1", "d2z1", "d2m1rc", "p2", PPO_APART]),
}


def main() -> int:
    parser = argparse.ArgumentParser(prog="bench/plans", description="Compares the forecasts of plans with measured runs.")
    parser.add_argument("--profile", type=Path, help="a profile written by `rlhf profile`")
    parser.add_argument("--steps", type=int, default=3, help="steps of a run; the first is dropped")
    parser.add_argument("--only", default="", help="plans with this in their name, such as `grpo` or `p2`")
    parser.add_argument("--calls", action="store_true", help="also print the seconds of every call")
    parser.add_argument("--target", type=Path, required=True, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.steps < 2:
        parser.error("--steps: at least 2, since the first is dropped")
    rows = []
    with tempfile.TemporaryDirectory(prefix="rlhf-bench-") as folder:
        folder = Path(folder)
        profile = options.profile or measured(options.target, folder / "profile.json")
        print(f"{'':12}{'seconds per iteration':>30}{'GB of rank 0':>24}")
        print(f"{'':12}{'predicted':>10}{'measured':>10}{'error':>10}{'predicted':>10}{'measured':>10}{'error':>8}")
        for program, (text, plans) in PLANS.items():
            file = folder / f"{program}.rlhf"
            file.write_text(text.format(data=ROOT / "algorithms/data/sums.jsonl", model=os.environ["RLHF_SMOLLM2"]))
            for plan in plans:
                name = f"{program} {'apart' if plan.startswith('place') else plan}"
                if options.only in name:
                    rows.append(compare(name, file, plan, profile, folder / name, options))
    if len(rows) > 2:
        summary(rows)
    return 0


def measured(target: Path, out: Path) -> Path:
    subprocess.run([target / "rlhf", "profile", "--output", out], check=True, stdout=sys.stderr)
    return out


def compare(name: str, program: Path, plan: str, profile: Path, out: Path, options) -> list[float]:
    """Runs a plan and prints its line: predicted and measured seconds, predicted and measured GB."""
    where = ["--layout", plan]
    if plan.startswith("place"):
        file = out.with_suffix(".plan")
        file.write_text(plan)
        plan, where = file, ["--plan", file]
    words = [profile, program, Path(os.environ["RLHF_SMOLLM2"]) / "config.json", PROMPT, plan]
    forecast = json.loads(told([options.target / "examples" / "predict", *words]))
    steps = run([options.target / "rlhf", "run", program, "--iterations", options.steps, "--json", "--out", out, "--device=cpu", *where])
    seconds = median(step["total_seconds"] for step in steps)
    held = next(held for held in forecast["memory"] if held["first"] == 0)
    bytes_held = sum(held[part] for part in ["weights", "gradients", "optimizer", "activations"])
    peak = json.loads((out / "manifest.json").read_text())["outcome"]["peak_memory"]
    row = [forecast["seconds"], seconds, bytes_held / 1e9, peak / 1e9]
    print(
        f"{name:12}{row[0]:10.2f}{row[1]:10.2f}{row[0] / row[1] - 1:10.0%}"
        f"{row[2]:10.2f}{row[3]:10.2f}{row[2] / row[3] - 1:8.0%}",
        flush=True,
    )
    if options.calls:
        for span in forecast["spans"]:
            known = [step["seconds"][span["name"]] for step in steps if span["name"] in step["seconds"]]
            took = f"{median(known):10.2f}" if known else f"{'-':>10}"
            print(f"  {span['name']:10}{span['end'] - span['start']:10.2f}{took}  from {span['start']:.2f} {span['first']}")
    return row


def run(command: list) -> list[dict]:
    """The steps of a run but the first."""
    events = [json.loads(line) for line in told(command).splitlines()]
    return [event for event in events if event["event"] == "iteration"][1:]


def told(command: list) -> str:
    done = subprocess.run([str(word) for word in command], cwd=ROOT, capture_output=True, text=True)
    if done.returncode != 0:
        sys.exit(f"{' '.join(map(str, command))}\n{done.stdout}{done.stderr}")
    return done.stdout


def summary(rows: list[list[float]]) -> None:
    predicted, took, held, peak = zip(*rows)
    off = lambda a, b: [abs(x / y - 1) for x, y in zip(a, b)]
    print(f"median error {median(off(predicted, took)):.0%}, rank correlation {correlation(predicted, took):.2f}", end="")
    print(f"; memory: median error {median(off(held, peak)):.0%}, worst {max(off(held, peak)):.0%}")


def correlation(a: tuple, b: tuple) -> float:
    """Spearman's, of numbers without ties."""
    places = lambda x: [sorted(x).index(value) for value in x]
    squares = sum((i - j) ** 2 for i, j in zip(places(a), places(b)))
    return 1 - 6 * squares / (len(a) * (len(a) ** 2 - 1))


if __name__ == "__main__":
    sys.exit(main())
