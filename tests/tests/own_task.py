"""Shipped programs on a user's rows and functions. `python_interface.rs` starts these in a folder with a tiny model."""

import functools
import importlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import unittest
from pathlib import Path
from unittest import mock

import pandas
import rlhf

MODEL = os.path.abspath("model")
ROWS = [{"prompt": f"Say {n}", "level": n} for n in range(4)]
SMALL = {"base": MODEL, "limit": 4, "group": 2, "steps": 30}
PROGRAM = """
data rows = jsonl("absent.jsonl") { prompt: text, level: int }
reward mark(response: text, level: int) -> float = python("absent.py:f", args: { scale: 10 }, timeout: 60, otherwise: 0)
model policy = causal("../model", optim: adamw(1e-5))
step over rows[B: 4], iterations: 1 {
  roll = generate(policy, prompt)[G: 2, T: ..4]
  r = mark(roll.text, level)
  train policy { minimize -mean(logp(policy, roll) * (r - mean(r, G))) }
  log reward: mean(r)
}
"""


def train(program="rlvr", options=None, **more):
    defaults = SMALL | {"prompts": ROWS, "iterations": 1} if program == "rlvr" else {}
    return rlhf.run(program, quiet=True, options={"threads": 1} | (options or {}), **defaults | more).wait()


def reward(program="rlvr", **more):
    return train(program, **more).metrics[0]["reward"]


def command(*words, cwd=None):
    return subprocess.run([os.environ["RLHF_EXECUTABLE"], *words], capture_output=True, text=True, check=False, cwd=cwd)


class Case(unittest.TestCase):
    def setUp(self):
        self.addCleanup(os.chdir, os.getcwd())
        # Such characters mean something in globs and in lists of files.
        os.chdir(tempfile.mkdtemp(prefix="a, [b] ", dir="."))

    def assert_refused(self, message, program="rlvr", **more):
        with self.assertRaisesRegex(rlhf.Error, message):
            train(program, **more)


class Objects(Case):
    def test_dataframe_and_lambda_resume_exactly_in_another_process_and_folder(self):
        weight = 0.25
        task = {
            "prompts": pandas.DataFrame(ROWS),
            "steps": 4,
            "score": lambda response, level: weight * (sum(response.encode()) + level) % 1,
        }
        whole = train(iterations=4, **task)
        shutil.move(train(iterations=2, **task).dir, "moved")
        self.assertTrue(Path("moved/from-python/cloudpickle.zip").is_file())
        resumed = command("run", "--resume", os.path.abspath("moved"), cwd="..")
        self.assertEqual(resumed.returncode, 0, resumed.stderr)
        self.assertNotIn("changed", resumed.stderr)
        moved = rlhf.load_run("moved")
        self.assertEqual(moved.samples, whole.samples)
        self.assertTrue(all(row["policy.grad_norm"] > 0 for row in moved.metrics))
        self.assertEqual(*[(run.dir / "policy/model.safetensors").read_bytes() for run in (whole, moved)])
        self.assertEqual(moved.manifest["inputs"], whole.manifest["inputs"])
        self.assertEqual(
            moved.chat("two\nlines", options={"max_tokens": 4}),
            whole.chat([{"role": "user", "content": "two\nlines"}], options={"max_tokens": 4}),
        )

    def test_earlier_run_is_a_base(self) -> None:
        task = {"prompts": ROWS, "score": lambda response: len(response), "iterations": 1}
        first = rlhf.run("rlvr", quiet=True, options={"threads": 1}, **SMALL, **task)
        for base in (first, first.wait()):
            checkpoints = train(base=base, **task).manifest["checkpoints"]
            self.assertTrue(Path(checkpoints["policy"]).samefile(Path(first, "policy")))

    def test_continuing_compares_the_objects(self):
        task = {"score": lambda response: len(response), "out": "run", "options": {"continue": True}}
        train(**task)
        self.assertEqual(len(train(iterations=2, **task).metrics), 2)
        self.assert_refused("`prompts` was", prompts=ROWS[::-1], **task)
        self.assert_refused("`score` was given and is not", **task | {"score": None})

    def test_changed_variable_of_a_module_survives_beside_an_unserializable_one(self):
        source = "import threading\nLOCK = threading.Lock()\nPAY = 1\ndef score(response):\n    with LOCK:\n        return PAY\n"
        Path("paying.py").write_text(source)
        self.enterContext(mock.patch("sys.path", [os.getcwd(), *sys.path]))
        paying = importlib.import_module("paying")
        paying.PAY = 7
        self.assertEqual(reward(score=paying.score), 7)

    def test_unserializable_object_is_reported(self):
        lock = threading.Lock()
        self.assert_refused("uses `lock`", score=lambda response: lock.locked())
        self.assert_refused("row 1 of `prompts`: `guard`", prompts=[{"prompt": "a", "guard": lock}])
        self.assert_refused("known length", prompts=iter(ROWS))
        self.assert_refused("(?s)`reward` is a function.*`score`", reward=lambda response: 1)
        self.assert_refused("no column `prompt`", prompts={"riddle": list("abcd")})

    def test_show_rows_marks_the_answer_and_names_what_is_ignored(self):
        rows = [{"id": 1, "question": "Sky?", "answer": "Blue"}]
        shown = rlhf.show_rows("sft", demos=rows, base=MODEL, batch=1, limit=16)
        self.assertIn("⟦Blue", shown)
        self.assertIn("ignored: `id`", shown)

    def test_class_replaces_an_environment(self):
        class Game:
            def reset(self, words):
                return "Go"

            def step(self, text):
                return "", 0.75, True

        self.assertEqual(reward("guess", base=MODEL, game=Game, held="none", iterations=1), 0.75)


class Rewards(Case):
    def test_parameters_get_columns_by_name(self):
        self.assertEqual(reward(score=lambda text, level: level), 1.5)
        self.assertEqual(reward(score=functools.partial(lambda text, level: level, level=7)), 7)
        self.assertEqual(reward(score=lambda prompt, level, completion, bonus=2: bonus + (prompt == f"Say {level}")), 3)
        self.assertEqual(
            reward(score=lambda response, level: level is None, prompts=[{"prompt": "a"}, *ROWS[1:]]), 0.25
        )

    def test_trl_rewards_get_the_format_of_their_prompts(self):
        def kinds(prompts, completions, **kwargs):
            return [
                n + 10 * isinstance(p, list) + 100 * isinstance(c, list)
                for p, c, n in zip(prompts, completions, kwargs["level"])
            ]

        chats = [row | {"prompt": [{"role": "user", "content": row["prompt"]}]} for row in ROWS]
        self.assertEqual([reward(score=kinds), reward(score=kinds, prompts=chats)], [1.5, 111.5])

    def test_verl_rewards_get_the_nested_ground_truth(self):
        rows = [row | {"data_source": "abc", "reward_model": {"ground_truth": row["level"]}} for row in ROWS]
        self.assertEqual(
            reward(prompts=rows, score=lambda data_source, solution_str, ground_truth: len(data_source) + ground_truth),
            4.5,
        )

    def test_replacement_gets_the_declared_arguments_and_the_args_that_it_takes(self):
        self.assertEqual(reward(PROGRAM, rows=ROWS, mark=lambda a, b=0: b), 1.5)
        self.assertEqual(reward(PROGRAM, rows=ROWS, mark=lambda level, response, scale=1: scale * level), 15)
        self.assertEqual(reward(PROGRAM, rows=ROWS, mark=lambda response, prompt: len(prompt)), 5)

    def test_missing_or_ambiguous_column_is_refused_before_the_run(self):
        self.assert_refused("(?s)has a parameter `levl`.*similar one: `level`", score=lambda response, levl: 0)
        self.assert_refused("`held` has no such column", score=lambda response, level: 0, held=[{"prompt": "a"}])
        self.assert_refused("`prompt` of `score` could mean", score=lambda prompt, level: 0)
        self.assert_refused("has a parameter `levle`", score=lambda response, levle=0: 0)
        self.assert_refused("positional-only", score=lambda response, level, /: 0)
        self.assertFalse(Path("runs").exists())


class Files(Case):
    def setUp(self):
        super().setUp()
        Path("data").mkdir()
        pandas.DataFrame(ROWS[:1]).to_csv("data/a.csv", index=False)
        pandas.DataFrame(ROWS[1:]).to_json("data/b.jsonl.gz", orient="records", lines=True)
        Path("mine.py").write_text("def score(response, level):\n    return int(level)\n")

    def test_data_paths_accept_lists_globs_and_the_home_directory(self):
        with mock.patch.dict(os.environ, HOME=os.path.abspath("data")):
            for prompts in ["data/*", "data/a.csv,data/b.jsonl.gz", ["~/a.csv", "~/b*.jsonl.gz"]]:
                self.assertEqual(reward(prompts=prompts, score="mine.py:score"), 1.5, prompts)
        self.assert_refused(r"no file `data/c\*.csv`", prompts="data/a.csv,data/c*.csv")
        self.assert_refused("without rows", prompts="none")

    def test_missing_file_or_column_has_no_fallback(self):
        self.assert_refused("no file", prompts="data/prompts.jsonl")
        Path("other.csv").write_text("prompt,rank\na,1\n")
        self.assert_refused("other.csv` has no such column", prompts="data/b.jsonl.gz,other.csv", score="mine.py:score")
        pair = {"question": "Which?", "chosen": "The first", "rejected": "The last"}
        self.assertIn("⟦The first", rlhf.show_rows("dpo", base=MODEL, pairs=[pair] * 8))
        self.assert_refused(
            "no column `questoin`", "dpo", base=MODEL, pairs=[pair] * 8, params={"pairs.prompt": "questoin"}
        )

    def test_sweep_varies_a_source(self):
        swept = command(
            "sweep",
            "rlvr",
            f"base={MODEL}",
            "limit=2",
            "batch=1",
            "steps=3",
            "prompts=data/a.csv,data/b.jsonl.gz",
            "score=mine:score",
            "--out=sweep",
        )
        self.assertEqual(swept.returncode, 0, swept.stderr)
        runs = [rlhf.load_run(manifest.parent) for manifest in sorted(Path("sweep").rglob("manifest.json"))]
        self.assertEqual([sum(row["reward"] for row in run.metrics) for run in runs], [0, 6])

    def test_zero_iterations_only_evaluate(self):
        task = {"prompts": None, "score": "mine.py:score", "iterations": 0}
        run = train(held="data/b.jsonl.gz", **task)
        self.assertEqual((run.metrics, run.checkpoints, [row["held_reward"] for row in run.evals]), ([], {}, [2]))
        self.assert_refused("has no evaluation", held="none", **task)

    def test_overlong_prompt_is_filtered_by_its_token_count(self):
        task = {"prompts": [{"prompt": "x" * 5000, "level": 100}, *ROWS], "score": "mine.py:score", "form": "plain"}
        self.assert_refused("M119", **task)
        # A byte is a token.
        self.assertEqual({row["reward"] for row in train(prompt_limit=5, iterations=3, **task).metrics}, {1.5})
        self.assert_refused("D314", prompt_limit=4, **task)

    def test_other_trainers_habits_get_a_hint(self):
        self.assertIn("`lr=1e-5`", command("run", "grpo", "--lr", "1e-5").stderr)
        self.assertIn("`prompts=a.csv`", command("check", "rlvr", "--prompts=a.csv").stderr)
        for more in [], ["base=model"]:
            self.assertIn("--iterations 0", command("eval", "grpo.rlhf", *more).stderr)
        self.assertEqual(
            json.loads(command("run", "dpo", "--help", "--json").stdout),
            {"sources": {"pairs": "data", "held": "data", "measure": "reward"}},
        )


if __name__ == "__main__":
    unittest.main()
