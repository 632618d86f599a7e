"""The shipped algorithms on users' tasks, with tiny models. `tasks.rs` starts these tests."""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import unittest
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import rlhf
from files import FIXTURES, write_checkpoint
from user_code import image_uri

ROOT = Path(__file__).resolve().parents[2]
ALGORITHMS = sorted(path.stem for path in (ROOT / "algorithms").glob("*.rlhf"))

# Algorithms that need more than prompts and a reward, with a part of what `check` says.
NEED_OTHER_ROWS = {
    **dict.fromkeys(["dpo", "ipo", "orpo", "simpo", "reward"], "needs `chosen`|learns from `pairs=`"),
    "sft": "needs `completion`|learns from `demos=`",
    "kto": "needs `completion`|learns from `labels=`",
    "opsd": "(needs|no column) `hinted_prompt`",
    **dict.fromkeys(["hpt", "prefix_rft"], "(needs|no column) `demonstration`"),
    "calculator": "needs `is_right`",
    "spiral": "is not played by an agent",
}
NEED_AN_ENVIRONMENT = dict.fromkeys(["guess", "retry", "gigpo"], "has no environment")

REWARDS = """
def checksum(response, weight):
    return sum(response.encode()) % 7 * float(weight)

def length(completions, **kwargs):
    return [len(str(completion)) % 3 for completion in completions]

class Game:
    def reset(self):
        pass

    def step(self, text):
        return "again", checksum(text, 1), False
"""
GAME = """
data games = csv("mine.csv") { prompt: text }
env game() = python("reward.py:Game", turns: 2, timeout: 100, otherwise: 0, workers: 1)
fn prompt() = chat(prompt)
fn sampling() = { with: game() }
fn final_answer(roll: rollout) = chars(roll.text) % 2
"""
TWO_TEACHERS = ["teacher_at=teacher/policy", "expert_at=teacher/policy"]
SMALL = ["base=./model", "batch=4", "limit=8"]


def command(*words):
    """The exit code and the output of `rlhf`."""
    ran = subprocess.run([os.environ["RLHF_EXECUTABLE"], *words], capture_output=True, text=True, check=False)
    return ran.returncode, ran.stdout + ran.stderr


def write_rows(file, rows):
    Path(file).write_text("".join(json.dumps(row) + "\n" for row in rows))


def weights(run):
    return next(iter(sorted(run.checkpoints.items(), reverse=True)))[1].joinpath("model.safetensors").read_bytes()


class Scene(unittest.TestCase):
    def setUp(self):
        self.enterContext(contextlib.chdir(self.enterContext(tempfile.TemporaryDirectory())))
        write_checkpoint(FIXTURES / "llama-tied-gqa", Path("model"), {})
        Path("mine.csv").write_text("prompt,weight\n" + "".join(f"what is {row}?,1\n" for row in range(20)))
        Path("reward.py").write_text(REWARDS)
        Path("game.rlhf").write_text(GAME)

    def train(self, *words, out="run"):
        code, output = command("run", *words, "--threads=1", f"--out={out}")
        self.assertEqual(code, 0, output)
        return rlhf.load_run(out)

    def train_reward_model(self, **columns):
        write_rows("pairs.jsonl", [{"prompt": "what?", "chosen": "a", "rejected": "b", **columns}] * 4)
        self.train("reward", *SMALL, "pairs=pairs.jsonl", out="rm")


class EveryAlgorithm(Scene):
    def try_all(self, task, refusals):
        """Each algorithm changes its weights on the task, or `check` gives the expected reason."""
        untrained = weights(self.train("grpo", *SMALL, *task, "steps=1", "lr=0", out="untrained"))
        self.train("grpo", *SMALL, *task, "steps=1", "lr=1e-2", out="teacher")
        has_prompts = task[0].startswith("prompts=")
        extra = {
            "distill": ["teacher_at=teacher/policy"],
            "multi_distill": [*TWO_TEACHERS, *(["prompts.data_source=weight"] if has_prompts else [])],
            "best_of_n": ["judge_at=rm/judge"],
            "ttrl": ["answer_pattern=([a-e])"] if has_prompts else [],
        }

        for name in ALGORITHMS:
            words = [name, *SMALL, "steps=1", *task, *extra.get(name, [])]
            with self.subTest(name):
                if name in refusals:
                    code, output = command("check", *words, "--no-scripts", "--format=json")
                    self.assertRegex(output, refusals[name])
                    self.assertEqual(code, 1, output)
                elif name == "best_of_n":
                    metrics = self.train(*words, out=name).metrics[0]
                    self.assertGreater(metrics["any"], metrics["one"])
                else:
                    trained = weights(self.train(*words, out=name))
                    self.assertEqual(len(trained), len(untrained))
                    self.assertTrue(trained != untrained, "the weights have not changed")

    def test_algorithms_train_on_two_rewards(self):
        self.train_reward_model()
        self.try_all(
            ["prompts=mine.csv", "score=reward.py:checksum,reward.py:length"], NEED_OTHER_ROWS | NEED_AN_ENVIRONMENT
        )

    def test_algorithms_train_on_a_reward_model(self):
        self.train_reward_model()
        self.try_all(
            ["prompts=mine.csv", "score=rm"], NEED_OTHER_ROWS | NEED_AN_ENVIRONMENT | {"vineppo": "continuation"}
        )

    def test_algorithms_train_on_an_environment(self):
        self.train_reward_model()
        self.try_all(["task=game.rlhf"], NEED_OTHER_ROWS | {"treepo": "episode", "vineppo": "episode"})

    def test_algorithms_train_on_images(self):
        shutil.rmtree("model")
        write_checkpoint(FIXTURES / "vision/qwen3_vl", Path("model"), {})
        write_rows("images.jsonl", [{"prompt": "what?", "images": [image_uri(row)], "weight": 1} for row in range(16)])
        self.train_reward_model(images=[image_uri(0)])
        self.try_all(["prompts=images.jsonl", "score=reward.py:checksum"], NEED_OTHER_ROWS | NEED_AN_ENVIRONMENT)


class Runs(Scene):
    def test_ppo_pays_a_truncated_response_its_score_once(self):
        # With lambda 1 and no KL, every token's return is the score, whatever the critic says.
        self.train_reward_model()
        program = (ROOT / "algorithms/ppo.rlhf").read_text()
        Path("mine.rlhf").write_text(program.replace("log score:", "log gap: max(abs(ret - s)), score:"))
        words = ["mine.rlhf", *SMALL, "judge_at=rm/judge", "lambda=1", "beta=0", "steps=1"]
        self.assertLess(self.train(*words).metrics[0]["gap"], 1e-5)
        self.assertGreater(self.train(*words, "bootstrap=true", out="twice").metrics[0]["gap"], 1e-3)

    def test_task_in_another_folder_finds_its_files_and_is_stored_with_the_run(self):
        Path("task").mkdir()
        for file in ("mine.csv", "reward.py", "game.rlhf"):
            shutil.move(file, "task")
        words = ["grpo", *SMALL, "task=task/game.rlhf", "steps=3", "held=0.25", "policy.optim.weight_decay=0.5"]
        whole = self.train(*words, out="whole")

        self.train(*words, "--iterations=1")
        self.train(*words, "--iterations=2", "--continue")
        Path("task/game.rlhf").unlink()
        code, output = command("run", "--resume", "run", "--threads=1")

        self.assertEqual(code, 0, output)
        self.assertTrue(weights(rlhf.load_run("run")) == weights(whole))
        self.assertIn("held_reward", whole.evals[0])

    def test_held_out_share_is_never_trained_on(self):
        Path("seen.py").write_text(
            "def row(response, prompt):\n    return 2 ** int(str(prompt).split('is ')[1].split('?')[0])\n"
        )
        run = self.train(
            "remax", "base=./model", "batch=1", "limit=2", "prompts=mine.csv", "score=seen.py:row", "held=0.25"
        )

        trained = sum(step["reward"] for step in run.metrics)
        held = run.evals[0]["held_reward"] * (20 - len(run.metrics))
        self.assertEqual(round(trained + held), 2**20 - 1)

    def test_python_gives_a_task_as_text_and_a_weighted_list_of_rewards(self):
        def half(response):
            return 0.5

        def three(completions, **kwargs):
            return [3] * len(completions)

        task = 'data rows = csv("mine.csv") { prompt: text }\nfn score(roll: rollout) = chars(roll.text)\n'
        params = {"task": task, "score": ["task", half, three], "weights": [1, 2, -1], "steps": 2, "limit": 4}
        run = rlhf.run("raft", base="./model", **params, iterations=1, quiet=True, options={"threads": 1}).wait()
        step = rlhf.resume(run.dir, quiet=True).wait().metrics[1]

        self.assertEqual((step["score.half"], step["score.three"]), (0.5, 3))
        self.assertAlmostEqual(step["reward"], step["score.task"] - 2, places=5)

    def test_judge_gets_the_rubric_and_the_prompt(self):
        requests = []

        class Judge(BaseHTTPRequestHandler):
            def do_POST(self):
                requests.append(self.rfile.read(int(self.headers["Content-Length"])).decode())
                reply = b'{"choices": [{"message": {"content": "2 flaws. Score: 7"}, "finish_reason": "stop"}]}'
                self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(reply), reply))

        server = self.enterContext(HTTPServer(("127.0.0.1", 0), Judge))
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        self.addCleanup(server.shutdown)
        judge = [
            "score=llm_judge",
            "judge_model=big",
            f"judge_url=http://127.0.0.1:{server.server_port}/v1",
            "rubric=Be strict.",
        ]
        run = self.train("remax", *SMALL, "steps=1", "prompts=mine.csv", "system=be brief", *judge)

        self.assertEqual(run.metrics[0]["reward"], 7)
        self.assertRegex(requests[-1], "Be strict.*what is")
        self.assertIn("be brief", str(run.samples[0]["prompt"]))

        _, output = command("check", "remax", *SMALL, "prompts=mine.csv", *judge)
        self.assertIn("`llm_judge.otherwise=0`", output)

    def test_overlong_rows_are_skipped_on_request(self):
        rows = [("a", "bb"), ("a" * 200, "bbbb"), ("a", "b" * 200)]
        write_rows("demos.jsonl", [{"prompt": prompt, "completion": completion} for prompt, completion in rows])
        self.train(
            "sft",
            "base=./model",
            "demos=demos.jsonl",
            "batch=1",
            "steps=3",
            "limit=60",
            "prompt_limit=60",
            "skip_long=true",
        )

        steps = map(json.loads, Path("run/metrics.jsonl").read_text().splitlines())
        self.assertEqual([step["answer_tokens"] for step in steps], [3, 3, 3])

    def test_default_learning_rate_depends_on_the_model_settings(self):
        config = json.loads(Path("model/config.json").read_text())
        Path("model/config.json").write_text(json.dumps(config | {"hidden_size": 4096}))
        self.assertRegex(command("run", "grpo", "base=./model", "--help")[1], r"lr +float in 0..1 = 1e-6")

    def test_columns_are_mapped_for_the_prompt_and_for_a_reward_beside_a_reward_model(self):
        self.train_reward_model()
        Path("other.csv").write_text("riddle,points\n" + "".join(f"what is {row}?,3\n" for row in range(20)))
        Path("echo.py").write_text("def echo(response, weight):\n    return float(weight)\n")
        words = [
            "ppo",
            "base=./model",
            "batch=3",
            "limit=4",
            "steps=1",
            "prompts=other.csv",
            "score=echo.py:echo,rm",
            "held=0.25",
        ]
        self.assertIn("prompts.prompt=NAME", command("check", *words)[1])

        run = self.train(*words, "prompts.prompt=riddle", "prompts.weight=points")
        self.assertAlmostEqual(run.metrics[0]["score"], 3 + run.metrics[0]["score.judge"], places=5)
        self.assertEqual(run.evals[0]["held_score.echo"], 3)

    def test_missing_score_is_reported(self):
        Path("sums.csv").write_text("prompt,answer\n" + "one?,1\n" * 4)
        self.assertIn("without `score=`", command("check", "grpo", *SMALL, "prompts=sums.csv")[1])
        self.assertNotIn("D313", command("check", "grpo", *SMALL, "prompts=sums.csv", "score=task")[1])

    def test_sweep_gives_a_setting_to_the_algorithms_that_read_it(self):
        words = ["sweep", "grpo,remax", *SMALL, "task=game.rlhf", "steps=1", "--threads=1", "--out=sweep"]
        self.assertIn("separate variants", command(*words, "score=task,reward.py:length", "weights=1,2")[1])
        self.assertEqual(command(*words, "group=2,4")[0], 0)

        variants = json.loads(Path("sweep/summary.json").read_text())["variants"]
        self.assertEqual([variant["program"] for variant in variants], ["grpo", "grpo", "remax"])

    def test_tutorial_commands_train_on_the_generated_files(self):
        for split in ("train", "dev", "test"):
            Path(f"{split}.tsv").write_text("".join(f"{split} {row} is a film\t{row % 2}\n" for row in range(280)))
        subprocess.run([sys.executable, ROOT / "docs/start/reviews.py", "."], check=True, capture_output=True)
        page = (
            (ROOT / "docs/start/tutorial.md")
            .read_text()
            .replace("\\\n", "")
            .replace("distilbert/distilgpt2", "./model")
        )

        for line in re.findall(r"^rlhf (run .*reviews/.*)", page, re.MULTILINE):
            stand_in = ["positive=reward.py:length"] if "sentiment" in line else []
            code, output = command(*line.split(), *stand_in, "--threads=1")
            self.assertEqual(code, 0, output)
        self.assertEqual(len(rlhf.load_run("runs/ppo").metrics), 12)
        self.assertIn("standard_error", rlhf.load_run("runs/sentiment-2").evals[0])

    def test_copied_task_trains(self):
        self.assertEqual(command("new", "copy", "--task", "sums")[0], 0)
        self.assertEqual(command("check", "copy.rlhf")[0], 0)
        self.assertIn("accuracy", self.train("raft", *SMALL, "task=copy.rlhf", "steps=1", "held_rows=2").evals[0])


if __name__ == "__main__":
    unittest.main()
