"""The rows that evaluations store, and the gains that are computed from them. `tasks.rs` starts these tests."""

import html
import math
import re
import shutil
import unittest
from pathlib import Path

import pandas
import rlhf
from runs import SMALL, Scene, command, write_rows

REWARD = """
def score(response):
    return sum(response.encode()) % 7

def some(response):
    return score(response) or None
"""
PROGRAM = """
data mine = csv("mine.csv") { prompt: text }
data held = jsonl("held.jsonl") { prompt: text }
reward score(response: text) -> float = python("reward.py:score", timeout: 100, otherwise: 0)
model policy = causal("./model", optim: adamw(lr: 3e-2))

step over mine[B: 4], iterations: 2 {
  roll = generate(policy, chat(prompt))[G: 4, T: ..6]
  r = score(roll.text)
  train policy { minimize -mean((r - mean(r, G)) * logp(policy, roll)) }
}

eval every 1 over held[H: 12] {
  tries = generate(policy, chat(prompt))[K: 3, U: ..6]
  r = score(tries.text)
  lp = logp(policy, tries)
  average = mean(r)
  rows D = H where max(r, K) > 4
  log held_reward: mean(r), per_char: sum(r) / sum(chars(tries.text) + 1), highest: max(r)
  log nll: -mean(lp), missed: 100 * (1 - average / 6), of_good: mean(r, [D, K]), solved: count(r > 3) / 36
  log broken: mean(sqrt(r - 1))
}
"""
HELD = [{"prompt": f"who is {row}?"} for row in range(12)]
MEANS = ["held_reward", "per_char", "nll", "missed", "of_good", "solved"]


def report(run: str = "run") -> str:
    """The text of a run's page, with single spaces in place of its tags."""
    code, output = command("report", run)
    assert code == 0, output
    body = Path(run, "report.html").read_text().partition("<body>")[2]
    return " ".join(html.unescape(re.sub("<[^>]*>", " ", body)).split())


def totals(run: rlhf.RunDir, iteration: int) -> pandas.DataFrame:
    """Rewards and characters by prompt, computed from the stored texts alone."""
    samples = [sample for row in run.eval_rows if row["iteration"] == iteration for sample in row["responses"]]
    records = [(str(s["prompt"]), sum(s["response"].encode()) % 7, len(s["response"]) + 1) for s in samples]
    return pandas.DataFrame(records, columns=["prompt", "reward", "chars"]).groupby("prompt").sum()


def files(run: str) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in Path(run, "eval-rows").iterdir()}


class Evaluated(Scene):
    def setUp(self) -> None:
        super().setUp()
        Path("reward.py").write_text(REWARD)
        Path("p.rlhf").write_text(PROGRAM)
        write_rows("held.jsonl", HELD)

    def assert_gain(self, text: str, pattern: str, change: float, error: float) -> None:
        shown = re.search(pattern.replace("GAIN", r"(\S+) ± (\S+)"), text)
        assert shown, text
        self.assertGreater(error, 0)
        self.assertAlmostEqual(float(shown[1]), change, delta=1e-3 * abs(change) + 1e-5)
        self.assertAlmostEqual(float(shown[2]), error, delta=5e-3 * error)

    def assert_rows_add_up(self, run: rlhf.RunDir, names: list[str]) -> None:
        for logged in run.evals:
            rows = [row for row in run.eval_rows if row["iteration"] == logged["iteration"]]
            for name in names:
                parts = [(row[name], row["weights"].get(name, 1)) for row in rows if row[name] is not None]
                mean = sum(value * weight for value, weight in parts) / sum(weight for _, weight in parts)
                self.assertAlmostEqual(mean, logged[name], msg=name)


class Gains(Evaluated):
    def test_gain_agrees_with_pandas(self) -> None:
        code, summary = command("run", "p.rlhf", "--threads=1", "--out=run")
        self.assertEqual(code, 0, summary)
        run = rlhf.load_run("run")
        self.assert_rows_add_up(run, MEANS)
        self.assertNotIn("highest", run.eval_rows[0])
        has_nan = [any(sample["reward"] == 0 for sample in row["responses"]) for row in run.eval_rows]
        self.assertEqual([row["broken"] is None for row in run.eval_rows], has_nan)
        self.assertIn(True, has_nan)

        # A prompt is one observation, although it has three responses.
        before, after, page = totals(run, 0), totals(run, 2), report()
        changes = (after.reward - before.reward) / 3
        for text in summary, page:
            self.assert_gain(text, "GAIN in held_reward", changes.mean(), changes.sem())
        self.assertIn(f"Better: {sum(changes > 0)} · Worse: {sum(changes < 0)} ", page)

        # A difference of two ratios is a function of four means, whose covariance gives its error.
        columns = pandas.concat([after, before], axis=1, ignore_index=True)
        a, b, c, d = columns.mean()
        gradient = pandas.Series([1 / b, -a / b**2, -1 / d, c / d**2])
        error = math.sqrt(gradient @ columns.cov() @ gradient / len(columns))
        self.assert_gain(page, r"per_char \S+ \S+ GAIN", a / b - c / d, error)

        # An earlier version stored no rows.
        shutil.rmtree("run/eval-rows")
        self.assertEqual(run.eval_rows, [])
        self.assertIn("held_reward", report())
        self.assertNotIn("Before and after", report())

    def test_dpo_starts_at_chance_and_stores_both_answers(self) -> None:
        write_rows("pairs.jsonl", [{**row, "chosen": "yes", "rejected": "no"} for row in HELD])
        run = self.train("dpo", *SMALL, "pairs=pairs.jsonl", "held=0.25", "--iterations=0")

        self.assertEqual(run.evals[0]["held_accuracy"], 0.5)
        self.assertEqual([sample["response"] for sample in run.eval_rows[0]["responses"]], ["yes", "no"])
        self.assertRegex(report(), "Held-out responses .* held_accuracy 0.5 win yes lose no")


class Storage(Evaluated):
    def resume(self, run: str, *words: str) -> None:
        code, output = command("run", "--resume", run, *words)
        self.assertEqual(code, 0, output)

    def test_rows_are_the_same_on_three_ranks(self) -> None:
        Path("apart.rlhf").write_text("""place apart on cluster(nodes: 1, gpus: 3, device: "cpu") {
          roll on gpus(2, 3) { dp: 1 }
          tries on gpus(2, 3) { dp: 1 }
          lp on gpus(2, 3) { dp: 1 }
          train policy on gpus(0, 2) { dp: 2 }
        }""")
        expected = self.train("p.rlhf", "--iterations=0").eval_rows
        for name, flag in [("shared", "--layout=d3"), ("apart", "--plan=apart.rlhf")]:
            run = self.train("p.rlhf", "--iterations=0", flag, out=name)
            for one, three in zip(expected, run.eval_rows, strict=True):
                self.assertAlmostEqual(one["nll"], three["nll"], places=4)
                self.assertEqual(one, three | {"nll": one["nll"]})

    def test_resuming_rewinds_the_rows_and_pairs_an_edited_file_by_prompt(self) -> None:
        self.train("p.rlhf", out="whole")
        self.train("p.rlhf", "--iterations=1")
        shutil.copytree("run", "edited")
        Path("run/eval-rows/7.jsonl").write_text("of a launch that was killed before it saved")
        self.resume("run")
        self.assertEqual(files("run"), files("whole"))

        write_rows("held.jsonl", [{"prompt": "a new one"}, *HELD[:0:-1]])
        self.resume("edited")
        run = rlhf.load_run("edited")
        changes = (totals(run, 2).reward - totals(run, 0).reward).dropna() / 3
        pattern = "GAIN in held_reward paired standard error, 11 of 12 prompts"
        self.assert_gain(report("edited"), pattern, changes.mean(), changes.sem())

    def test_unscored_responses_are_left_out(self) -> None:
        write_rows("held.jsonl", [{"prompt": f"{row} is {row * row}"} for row in range(60)])
        score = ["score=reward.py:some", "score.unscored=true"]
        run = self.train("rlvr", *SMALL, "prompts=mine.csv", "held=held.jsonl", *score, "steps=1")
        self.assertIn(None, [row["held_reward"] for row in run.eval_rows])
        self.assert_rows_add_up(run, ["held_reward"])

    def test_full_folder_loses_its_oldest_evaluations_but_not_the_first(self) -> None:
        Path("p.rlhf").write_text(PROGRAM.replace("iterations: 2", "iterations: 5"))
        self.train("p.rlhf", "--iterations=3")
        for iteration in 1, 2, 3:
            with open(f"run/eval-rows/{iteration}.jsonl", "ab") as file:
                file.truncate(130_000_000)
        self.resume("run")
        self.assertEqual(sorted(file.stem for file in Path("run/eval-rows").iterdir()), ["0", "3", "4", "5"])

    def test_large_evaluation_keeps_all_values_and_the_first_texts(self) -> None:
        evaluation = """eval every 1 over held {
          given = answer(prompt, "yes")[W: ..8]
          log length: mean(len(given, W))
        }"""
        Path("p.rlhf").write_text(PROGRAM.partition("eval every")[0] + evaluation)
        write_rows("held.jsonl", [{"prompt": f"{row}?"} for row in range(8100)])
        run = self.train("p.rlhf", "--iterations=0")

        self.assertEqual([row["response"] for row in run.eval_rows], ["yes"] * 8000 + [None] * 100)
        self.assert_rows_add_up(run, ["length"])


if __name__ == "__main__":
    unittest.main()
