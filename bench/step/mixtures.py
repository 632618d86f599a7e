"""Measures the cost of several teachers and of several tasks in one run.

* Teachers: the tokens that four teachers compute when each row chooses one of them, against those of a single teacher.
* Tasks: the time of an iteration of `grpo` on a mixture, against the sum of iterations on each of its tasks alone. The mixture has
  as many prompts of each task as that task's own run. It updates the model once, whereas the separate runs update it once each.
* Split: the time and the memory of eight tasks, against one task with the same rows.
* Served teacher: the peak memory of distillation on long prompts, against the forecast.
"""

import argparse
import json
import os
from pathlib import Path
from statistics import fmean

from bench.common.measuring import ROOT, THREADS, Json, Spread, expect, print_table, rlhf_run, scratch, write_rows
from bench.common.tiny_model import write_tiny_model

from .served_teacher import compare_served_teacher
from .short_jobs import SUMS
from .split_task import compare_split

TEACHERS = Path(__file__).with_name("teachers.rlhf")
TEACHER_CALLS = ["by_first", "by_second", "by_third", "by_fourth"]
# The first task has one turn, and the second has an environment with three.
TASKS = ["sums", "guess"]
PROMPTS_PER_TASK = 4


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="bench/mixtures", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--smoke", action="store_true", help="one short round on a tiny random model")
    options = parser.parse_args()

    with scratch() as folder:
        model = Path(os.environ["RLHF_SMOLLM2"])
        if options.smoke:
            write_tiny_model(folder / "tiny", model)
            model = folder / "tiny"

        compare_teachers(model, folder)
        compare_tasks(model, folder, rounds=1 if options.smoke else 3, timed_steps=1 if options.smoke else 3)
        compare_split(model, folder, rounds=1 if options.smoke else 3)
        prompts, prompt_tokens = (4, 100) if options.smoke else (256, 4000)
        compare_served_teacher(model, folder, prompts, prompt_tokens)


def compare_teachers(model: Path, folder: Path) -> None:
    questions = [json.loads(line)["question"] for line in SUMS.read_text().splitlines()[:8]]
    sampled = []
    computed = []
    for teachers in (1, 4):
        rows = ({"question": question, "subject": index % teachers} for index, question in enumerate(questions))
        params = {"base": model, "file": write_rows(folder / "rows.jsonl", rows)}
        [step] = iterations(TEACHERS, params, folder / f"teachers-{teachers}")
        sampled.append(step["sampled_tokens"])
        # Only the first teacher counts in the baseline, so that teachers which score the rows of others would raise the ratio.
        computed.append(sum(step["tokens"][call]["computed"] for call in TEACHER_CALLS[:teachers]))

    expect("the sampled tokens with four teachers", sampled[1], sampled[0])
    one, four = computed
    print_table([["tokens of one teacher", "tokens of four", "ratio"], [one, four, f"{four / one:.3f}"]])


def compare_tasks(model: Path, folder: Path, rounds: int, timed_steps: int) -> None:
    mixture = "+".join(TASKS)
    variants: dict[str, Json] = {task: {"task": task, "batch": PROMPTS_PER_TASK} for task in TASKS}
    variants[mixture] = {"task": mixture, "mix": "1:1", "batch": PROMPTS_PER_TASK * len(TASKS)}

    # The variants take turns, so that a machine that slows down slows all of them.
    seconds: dict[str, list[float]] = {name: [] for name in variants}
    tokens: dict[str, list[int]] = {name: [] for name in variants}
    for seed in range(rounds):
        for name, variant in variants.items():
            # At this rate the responses keep their lengths, which learning would change differently in each run.
            params = variant | {"base": model, "steps": 1 + timed_steps, "lr": 1e-9, "held": "none"}
            _warm_up, *steps = iterations(ROOT / "algorithms/grpo.rlhf", params, folder / f"{name}-{seed}", seed)
            seconds[name].append(fmean(step["total_seconds"] for step in steps))
            tokens[name] += [step["tokens"]["train policy"]["computed"] for step in steps]

    lines = [[name, f"{Spread.of(seconds[name]):.2f}", f"{fmean(tokens[name]):.0f}"] for name in variants]
    print_table([["tasks", "seconds per iteration", "tokens in training"], *lines])
    ratios = [seconds[mixture][seed] / sum(seconds[task][seed] for task in TASKS) for seed in range(rounds)]
    print(f"\nThe mixture takes {Spread.of(ratios):.2f} times as long as its tasks one after the other.")


def iterations(program: Path, params: Json, out: Path, seed: int = 0) -> list[Json]:
    flags = {"out": out, "seed": seed, "dtype": "f32", "device": "cpu", "threads": THREADS}
    return [event for event in rlhf_run(program, params, flags).events() if event["event"] == "iteration"]


if __name__ == "__main__":
    main()
