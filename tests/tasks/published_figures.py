"""Evaluations by source and with several samples, and what a run prints of them. `tasks.rs` starts these tests."""

import math
import os
import re
import statistics
import unittest
from collections import Counter, defaultdict
from itertools import combinations
from pathlib import Path
from unittest import mock

import rlhf
from row_identities import succeed
from runs import SMALL, Scene, command, write_rows

REWARDS = """
import os

def checksum(response, bonus):
    return sum(response.encode()) % 5 + bonus

def is_right(response):
    return sum(response.encode()) % 3 == 0

def partial(response):
    return sum(response.encode()) % 4 or None

def interrupted(response, trainer_state):
    if trainer_state.global_step == 2 and os.path.exists("interrupt"):
        import a_missing_package
    return sum(response.encode()) % 5
"""
TASK = ["grpo", *SMALL, "group=2", "prompts=rows.jsonl", "lr=1e-2"]
CHECKSUM = [*TASK, "score=reward.py:checksum"]


def rows(numbers, bonus=0, **cells):
    return [{"prompt": f"what is {number**3}?", "bonus": bonus, **cells} for number in numbers]


def grouped(records, key, value):
    groups = defaultdict(list)
    for record in records:
        groups[record[key]].append(record[value])
    return groups


class Benchmarks(Scene):
    def setUp(self):
        super().setUp()
        Path("reward.py").write_text(REWARDS)
        write_rows("rows.jsonl", rows(range(8), data_source="easy") + rows(range(8, 16), 10, data_source="hard"))
        write_rows("held.jsonl", rows(range(20, 30)))


class Samples(Benchmarks):
    def test_pass_at_k_equals_the_closed_form(self):
        words = [*CHECKSUM, "held=held.jsonl", "measure=reward.py:is_right", "eval_samples=6", "held_rows=7"]
        run = self.train(*words, "eval_temperature=0.7", "--iterations=0", "--ranks=2")
        [logged] = run.evals
        [of_scores] = run.diagnostics
        self.assertIn("`held_reward` is not always 0 or 1", of_scores["message"])
        rights = grouped(run.eval_rows, "row", "held_measure").values()
        scores = grouped(run.eval_rows, "row", "held_reward").values()
        self.assertEqual([len(of_row) for of_row in rights], [6] * 7)
        self.assertLess(logged["held_measure"], logged["held_measure.pass@2"])

        for k in 2, 4, 6:
            passed = statistics.mean(1 - math.comb(of_row.count(0), k) / math.comb(6, k) for of_row in rights)
            best = statistics.mean(max(subset) for of_row in scores for subset in combinations(of_row, k))
            self.assertAlmostEqual(logged[f"held_measure.pass@{k}"], passed, places=12)
            self.assertAlmostEqual(logged[f"held_reward.pass@{k}"], best, places=12)
        self.assertAlmostEqual(logged["standard_error"], statistics.stdev(map(statistics.mean, scores)) / 7**0.5)

    def test_copies_of_a_prompt_change_no_error(self):
        write_rows("copies.jsonl", rows(range(20, 30)) * 4)
        once, often = [succeed("run", *CHECKSUM, f"held={name}.jsonl", "--threads=1") for name in ["held", "copies"]]
        self.assertEqual(*[re.findall(r"± 0\.\d+", output)[:3] for output in (once, often)])
        self.assertRegex(often, r"± 0\.\d+ in held_reward .*10 prompts asked 40 times.*too few prompts")
        self.assertNotRegex(often, "standard_error|pass@")

    def test_standard_error_counts_prompts_and_an_own_formula_counts_rows(self):
        write_rows("copies.jsonl", rows(range(5, 15)) * 4)
        Path("errors.rlhf").write_text("""
use std.settings { standard_error }
data held = jsonl("copies.jsonl") { prompt: text }
model policy = causal("./model")
step over held[B: 2], iterations: 1 {
  roll = generate(policy, prompt)[T: ..2]
  log n: mean(len(roll, T))
}
eval every 1 over held[H] {
  best = generate(policy, prompt, temperature: 0)[T: ..2]
  lp = logp(policy, best)
  x = sum(lp, T)
  error = standard_error(x, H)
  log x: mean(x), noise: error, upper: mean(x) + 2 * error, unlogged: standard_error(3 * x, H) ^ 2
  log flags: standard_error(if x > mean(x) then 1 else 0, H), nested: standard_error(x / error, H)
  log standard_error: std(x, H) / sqrt(count(x, H))
}
""")
        run = self.train("errors.rlhf", "--iterations=0", "--ranks=2")
        values = [row["x"] for row in run.eval_rows[:10]]
        mean = statistics.mean(values)
        error = statistics.stdev(values) / 10**0.5
        expected = {
            "noise": error,
            "flags": statistics.stdev(float(x > mean) for x in values) / 10**0.5,
            "upper": mean + 2 * error,
            "unlogged": 9 * error**2,
            "nested": 1,
            "standard_error": statistics.stdev(values * 4) / 40**0.5,
        }
        for name, value in expected.items():
            self.assertAlmostEqual(run.evals[0][name], value, delta=5e-6 * max(1, abs(value)), msg=name)
        self.assertEqual(re.findall(r"`(\w+)` is too small", str(run.diagnostics)), ["standard_error"])

    def test_gain_agrees_with_the_means_if_samples_are_unscored(self):
        words = ["score=reward.py:partial", "score.unscored=true", "held=held.jsonl", "eval_samples=8"]
        words += ["--keep-best=held_reward.pass@4"]
        output = succeed("run", *TASK, *words, "--out=run", "--threads=1")
        before, after = [row["held_reward"] for row in rlhf.load_run("run").evals]
        self.assertAlmostEqual(float(re.search(r"change (\S+)", output)[1]), after - before, places=3)
        self.assertTrue(Path("run/checkpoint-best").exists())

        run = rlhf.load_run("run")
        scores = grouped(run.eval_rows[:80], "row", "held_reward").values()
        best = statistics.mean(max(a or 0, b or 0) for of_row in scores for a, b in combinations(of_row, 2))
        self.assertAlmostEqual(run.evals[0]["held_reward.pass@2"], best)

    def test_only_a_source_that_repeats_its_problems_has_pass_at_k(self):
        write_rows("aime.jsonl", rows(range(40, 43)) * 3)
        words = ["score=reward.py:is_right", "held=aime.jsonl,held.jsonl", "eval_temperature=1", "--iterations=0"]
        run = self.train(*TASK, *words)
        self.assertEqual([name for name in run.evals[0] if "@3" in name], ["sources/aime/held_reward.pass@3"])
        self.assertEqual(run.diagnostics, [])

    def test_samples_of_a_greedy_evaluation_are_named(self):
        output = succeed("check", *CHECKSUM, "held=held.jsonl", "eval_samples=4", "eval_temperature=0")
        self.assertIn("`eval_samples=` has no effect", output)


class Sources(Benchmarks):
    def test_each_source_has_the_mean_of_its_rows(self):
        for name, numbers, bonus in [
            ("aime/test", range(20, 25), 100),
            ("gsm/test-00000-of-00002", range(25, 28), 0),
            ("gsm/test-00001-of-00002", range(28, 30), 0),
        ]:
            Path(name).parent.mkdir(exist_ok=True)
            write_rows(f"{name}.jsonl", rows(numbers, bonus))
        output = succeed("run", *CHECKSUM, "held=*/test*.jsonl", "--ranks=2", "--out=run")
        self.assertRegex(output, r"source aime/test: 10\d.* → .* ± .*, 5 prompts; too few")

        run = rlhf.load_run("run")
        held_out = grouped(run.eval_rows[:10], "source", "held_reward")
        self.assertEqual(list(held_out), ["aime/test", "gsm/test"])
        for source, values in held_out.items():
            self.assertAlmostEqual(run.evals[0][f"sources/{source}/held_reward"], statistics.mean(values))
        for step in run.metrics:
            samples = [sample for sample in run.samples if sample["iteration"] == step["iteration"]]
            for source, values in grouped(samples, "source", "reward").items():
                self.assertAlmostEqual(step[f"sources/{source}/reward"], statistics.mean(values))

    def test_held_rows_are_drawn_from_every_source_in_any_order(self):
        held = (
            rows(range(20, 100), topic="large") + rows(range(100, 110), topic="copies") * 2 + rows([110], topic="one")
        )
        drawn = []
        for name, ordered in [("forward", held), ("backward", held[::-1])]:
            write_rows("held.jsonl", ordered)
            words = [*CHECKSUM, "held=held.jsonl", "held.data_source=topic", "held_rows=21", "--iterations=0"]
            evaluated = self.train(*words, out=name).eval_rows
            self.assertEqual(Counter(row["source"] for row in evaluated), {"large": 17, "copies": 3, "one": 1})
            for row in evaluated:
                self.assertEqual(row["prompt"][0]["content"], ordered[row["row"]]["prompt"])
            drawn.append({row["prompt_id"] for row in evaluated})
        self.assertEqual(len(drawn[0] & drawn[1]), 21)

    def test_sources_are_bounded_and_their_names_stay_text_in_trackers(self):
        from mlflow import MlflowClient

        names = ["../../up", "a/b", "a_b", "<b>\x1b[2J", *map(str, range(300))]
        write_rows("held.jsonl", [row for at, name in enumerate(names) for row in rows([20 + at], data_source=name)])
        store = {"MLFLOW_TRACKING_URI": Path("store").absolute().as_uri(), "MLFLOW_ALLOW_FILE_STORE": "true"}
        self.enterContext(mock.patch.dict(os.environ, store))
        output = succeed("run", *CHECKSUM, "held=held.jsonl", "--iterations=0", "--track=mlflow", "--threads=1")
        self.assertIn("248 more are in the report", output)

        client = MlflowClient()
        [tracked] = client.search_runs([experiment.experiment_id for experiment in client.search_experiments()])
        keys = [key for key in tracked.data.metrics if re.fullmatch(r"eval_by_source/[\w-]+/held_reward", key)]
        self.assertEqual(len(keys), 256)


class Output(Benchmarks):
    def test_interval_follows_the_length_of_an_epoch(self):
        write_rows("rows.jsonl", rows(range(100, 200)))
        run = self.train(*CHECKSUM, "held=held.jsonl")
        self.assertEqual([row["iteration"] for row in run.evals], [0, 10, 20, 25])

        succeed("report", "run")
        params = dict(re.findall(r"<span>(\w+) <b><bdi>(.*?)</bdi>", Path("run/report.html").read_text()))
        self.assertEqual(
            [params.get(name) for name in ["steps", "eval_every", "bits", "hidden_size", "system"]],
            ["25", "10", None, None, None],
        )

    def test_stopped_run_is_evaluated_where_it_stands(self):
        words = [*TASK, "score=reward.py:interrupted", "held=held.jsonl"]
        whole = self.train(*words, "eval_every=2", out="whole")
        Path("interrupt").touch()
        self.assertIn("--resume run --iterations 0", command("run", *words, "--out=run", "--threads=1")[1])
        Path("interrupt").unlink()

        self.assertIn("iteration 0 → 2", succeed("run", "--resume=run", "--iterations=0"))
        self.assertIn("has been evaluated", command("run", "--resume=run", "--iterations=0")[1])
        succeed("run", *words, "--out=run", "--threads=1", "--continue")
        self.assertEqual(rlhf.load_run("run").eval_rows, whole.eval_rows)

    def test_summary_shows_a_response_before_and_after(self):
        output = succeed("run", *CHECKSUM, "held=held.jsonl", "--out=run", "--threads=1")
        self.assertNotIn("ignored", output)

        prompt = re.search(r"prompt (what is \d+\?) \(bonus: 0;", output)[1]
        responses = [row["response"] for row in rlhf.load_run("run").eval_rows if row["prompt"][0]["content"] == prompt]
        shown = "before {} after {}".format(*(text.replace("\n", "\\n") or "(empty)" for text in responses))
        self.assertIn(" ".join(shown.split()), output)


if __name__ == "__main__":
    unittest.main()
