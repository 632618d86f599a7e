"""What a run says when it is going nowhere, and the baselines in its summary. `tasks.rs` starts these tests."""

import json
import random
import re
import shlex
import unittest
from pathlib import Path

import rlhf
from runs import Scene, command, write_rows

REWARDS = """
def exact(final_response, answer):
    return final_response.strip() == answer

def by_keyword(final_response, **row):
    return exact(final_response, row["answer"])

def rated(response):
    return 1

def never(response):
    return 0

def checksum(response):
    return sum(response.encode()) % 2

def collapsing(response, trainer_state):
    return checksum(response) if trainer_state.global_step < 3 else 0

def late(response, trainer_state):
    return checksum(response) if trainer_state.global_step > 6 else 0

def inflating(response, trainer_state):
    return trainer_state.global_step + checksum(response)

def contains(final_response, answer):
    return answer in final_response

def short(response):
    return -len(response) / 100

def same_as_column(final_response, completion):
    return completion == "from the file"

def same_as_response(completion, final_response):
    return completion == final_response
"""
TASK = ["base=./model", "limit=4", "prompts=labels.csv"]


class Progress(Scene):
    def setUp(self):
        super().setUp()
        Path("reward.py").write_text(REWARDS)
        # The labels are random, so the best model gives one of them to every prompt.
        labels = random.Random(0).choices("yn", k=140)
        for file, rows in (("labels.csv", range(100)), ("held.csv", range(100, 140))):
            Path(file).write_text("prompt,answer\n" + "".join(f"is {row} late?,{labels[row]}\n" for row in rows))

    def output(self, *words, out="run"):
        code, output = command("run", *words, "--threads=1", "--quiet", f"--out={out}")
        self.assertEqual(code, 0, output)
        return output

    def warnings(self, run="run"):
        """The code and the iteration of each warning that came from training."""
        file = Path(run, "diagnostics.jsonl")
        lines = map(json.loads, file.read_text().splitlines() if file.exists() else [])
        return [(line["code"], line["iteration"]) for line in lines if re.fullmatch("R405|R41[46]|R43.", line["code"])]


class Stalls(Progress):
    def test_each_algorithm_warns_once_of_a_dead_run(self):
        demonstrations = ["prompts.demonstration=answer"]
        expected = {"grpo": 5, "ppo": 5, "raft": 5, "remax": 5, "hpt": 15}
        for name, iteration in expected.items():
            with self.subTest(name):
                extra = demonstrations if name == "hpt" else []
                words = [name, *TASK, *extra, "score=reward.py:never", "held=held.csv", "steps=15", "--no-save"]
                output = self.output(*words, out=name)
                self.assertEqual(self.warnings(name), [("R405", iteration)])
                self.assertRegex(output, f"warning +R405 after iteration {iteration}: the model is not learning")

    def test_advised_command_runs_and_keeps_the_task(self):
        output = self.output("grpo", *TASK, "score=reward.py:exact", "steps=5", "clip=0.1", "passes=2", "--no-save")
        [advised] = re.findall(r"(?m)^ +rlhf run (hpt .*)$", output)
        self.assertEqual(
            shlex.split(advised),
            ["hpt", *TASK, "score=reward.py:exact", "steps=5", "passes=2", "prompts.demonstration=answer"],
        )
        self.output(*shlex.split(advised), "--no-save", out="advised")

    def test_advice_fits_a_reward_that_pays_wrong_responses(self):
        output = self.output("grpo", *TASK, "score=reward.py:rated", "steps=15", "--no-save")
        [advised] = re.findall(r"(?m)^ +rlhf run (hpt .*)$", output)
        self.output(*shlex.split(advised), "--no-save", out="advised")
        self.assertEqual({step["stuck"] for step in rlhf.load_run("advised").metrics}, {1})

        without_threshold = [word for word in shlex.split(advised) if word != "success=1"]
        self.assertIn("`success=1`", self.output(*without_threshold, "--no-save", out="unadvised"))

    def test_advice_for_an_unearned_part_counts_the_other_parts_as_failures(self):
        score = "score=reward.py:never,reward.py:checksum"
        output = self.output("grpo", *TASK, score, "steps=5", "--no-save")
        self.assertIn(("R416", 5), self.warnings())
        self.assertRegex(" ".join(output.split()), "rlhf run hpt .* success=1 ")

    def test_stall_is_found_at_the_same_iteration_under_any_plan_and_across_a_stop(self):
        words = ["grpo", *TASK, "score=reward.py:collapsing", "steps=14"]
        self.output(*words, "--no-save")
        self.output(*words, "--no-save", "--ranks=2", out="ranks")
        self.output(*words, "--iterations=8", out="stopped")
        self.assertEqual(command("run", "--resume", "stopped", "--threads=1")[0], 0)

        spreads = [step["rewards"] for step in rlhf.load_run("run").metrics]
        for run in ("run", "ranks", "stopped"):
            self.assertEqual([found for found in self.warnings(run) if found[0] == "R405"], [("R405", 13)], run)
            self.assertEqual([step["rewards"] for step in rlhf.load_run(run).metrics], spreads)

    def test_report_says_when_the_cause_has_passed(self):
        for reward, has_passed in (("late", True), ("never", False)):
            output = self.output("grpo", *TASK, f"score=reward.py:{reward}", "steps=14", "--no-save", out=reward)
            self.assertEqual(self.warnings(reward), [("R405", 5)])
            self.assertEqual("R405 after iteration" in output, not has_passed)

            self.assertEqual(command("report", reward)[0], 0)
            self.assertEqual("its cause had passed" in Path(reward, "report.html").read_text(), has_passed)

    def test_rising_reward_beside_a_flat_measure_is_called_an_exploit(self):
        words = ["score=reward.py:inflating", "measure=reward.py:exact", "held=held.csv", "steps=10", "--no-save"]
        self.output("grpo", *TASK, *words)
        self.assertIn(("R432", 10), self.warnings())


class Baselines(Progress):
    def test_one_answer_to_every_prompt_is_no_gain(self):
        words = ["demos=labels.csv", "demos.completion=answer", "held=held.csv", "measure=reward.py:exact"]
        output = self.output("sft", "base=./model", *words, "limit=4", "batch=16", "steps=60", "lr=1e-2", "--no-save")

        last = [row for row in rlhf.load_run("run").eval_rows if row["iteration"] == 60 and "held_measure" in row]
        [answer] = {row["response"] for row in last}
        self.assertRegex(output, f'baseline +no better than a constant answer: 40 of 40 .* "{answer}"')
        self.assertIn(f"(answer: {answer}; the metric is better on", output)
        self.assertEqual([code for code, _ in self.warnings()], ["R431"])

    def test_one_answer_is_noticed_whichever_way_the_measure_reads_its_column(self):
        words = ["demos=labels.csv", "demos.completion=answer", "held=held.csv", "measure=reward.py:by_keyword"]
        output = self.output("sft", "base=./model", *words, "limit=4", "batch=16", "steps=60", "lr=1e-2", "--no-save")
        self.assertIn("no better than a constant answer", output)

    def test_dpo_does_not_lead_with_its_accuracy_and_warns_when_the_chosen_fall(self):
        pairs = [{"prompt": f"say {row}", "chosen": "it is a", "rejected": "it is b"} for row in range(60)]
        write_rows("pairs.jsonl", pairs)
        self.output(
            "sft", "base=./model", "demos=pairs.jsonl", "demos.completion=chosen", "lr=1e-2", "steps=40", out="sft"
        )

        words = ["dpo", "base=sft", "pairs=pairs.jsonl", "held=0.4", "lr=2e-2", "steps=15", "--no-save"]
        output = self.output(*words)
        self.assertNotRegex(output, r"change .* in held_(accuracy|margin)")
        self.assertRegex(output, r"held_accuracy +0.5 → .*every model starts at 0.5")
        self.assertEqual(self.warnings(), [("R433", 10)])
        self.assertIn("`sft_weight=1`", output)

    def test_example_rows_give_no_figure_beside_the_users_own(self):
        write_rows("held.jsonl", [{"prompt": f"say {row}", "completion": "a"} for row in range(4)])
        self.output("sft", "base=./model", "held=held.jsonl", "limit=32", "--iterations=0")
        self.assertEqual({row["data"] for row in rlhf.load_run("run").eval_rows}, {"held"})


class Advice(Progress):
    def test_small_penalty_on_length_does_not_hide_a_cheat(self):
        words = ["check", "grpo", *TASK, "score=reward.py:contains,reward.py:short", "--format=concise"]
        self.assertIn("almost as high as the correct answer", command(*words, "weights=1,0.1")[1])
        # Listing both answers now costs most of what the right one earns.
        self.assertNotIn("D332", command(*words, "weights=1,20")[1])

    def test_given_measure_is_not_advised(self):
        words = ["grpo", *TASK, "score=reward.py:short", "held=held.csv", "eval_samples=2", "--iterations=0"]
        self.assertIn("a `measure=`", self.output(*words))
        self.assertNotIn("`measure=`", self.output(*words, "measure=reward.py:exact", out="strict"))
        self.assertNotIn("`measure=`", self.output(*words, "measure=reward.py:short", out="partial"))

    def test_completion_is_the_column_if_there_is_one_and_else_the_response(self):
        write_rows("demos.jsonl", [{"prompt": f"say {row}", "completion": "from the file"} for row in range(8)])
        words = ["base=./model", "limit=16", "held=0.5", "--iterations=0"]
        self.output("sft", *words, "demos=demos.jsonl", "measure=reward.py:same_as_column")
        self.assertEqual(rlhf.load_run("run").evals[0]["held_measure"], 1)

        self.output("grpo", *words, "prompts=labels.csv", "score=reward.py:same_as_response", out="plain")
        self.assertEqual(rlhf.load_run("plain").evals[0]["held_reward"], 1)

    def test_texts_that_no_limit_fits_are_to_be_split(self):
        write_rows("texts.jsonl", [{"text": f"{row} " + "word " * 4000} for row in range(8)])
        _, output = command("check", "sft", "base=./model", "demos=texts.jsonl", "limit=16", "--format=json")
        self.assertIn("split such texts into several rows", output)
        self.assertNotIn("skip_long", output)


if __name__ == "__main__":
    unittest.main()
