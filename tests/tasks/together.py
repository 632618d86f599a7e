"""The tasks of a mixture are sampled together, and share equal rewards and environments. `tasks.rs` starts these tests."""

import json
import os
import signal
import string
import subprocess
import threading
import time
import unittest
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import rlhf
from compare import read_lines
from mixtures import Tasks
from row_identities import succeed
from runs import command, weights, write_rows

CODE = """
import asyncio, os, time, zlib
from pathlib import Path


class Game:
    def reset(self, word):
        self.word = word

    def step(self, text):
        return "again", zlib.crc32((self.word + text).encode()) % 5, False


class Barrier(Game):
    '''Answers only once the episodes of four tasks are open.'''

    def step(self, text):
        kind, task, _ = self.word.split()
        Path(f"open-{kind}-{task}").touch()
        while len(list(Path().glob(f"open-{kind}-*"))) < 4:
            time.sleep(0.01)
        return super().step(text)


class Game0(Game): pass
class Game1(Game): pass
class Game2(Game): pass
class Game3(Game): pass
class Barrier0(Barrier): pass
class Barrier1(Barrier): pass
class Barrier2(Barrier): pass
class Barrier3(Barrier): pass


class Alone(Game):
    '''Fails if another episode is open.'''

    def reset(self, word):
        os.mkdir("taken")
        Path(f"process-{os.getpid()}").touch()

    def step(self, text):
        time.sleep(0.02)
        os.rmdir("taken")
        return "", len(text), True


class Slow(Game):
    def step(self, text):
        time.sleep(0.5)
        return "", len(text), True


class Broken(Game):
    def step(self, text):
        assert " 1 " not in self.word
        return super().step(text)


def alone(response):
    os.mkdir("taken")
    time.sleep(0.02)
    os.rmdir("taken")
    with open("callers", "a") as callers:
        print(os.getpid(), file=callers)
    return len(response)


async def alone_async(response):
    os.mkdir("taken")
    await asyncio.sleep(0.02)
    os.rmdir("taken")
    return len(response)
"""
ROWS = """
param eval_every: int = 2
data rows = jsonl("rows{task}.jsonl") {{ word: text }}
data held = jsonl("held{task}.jsonl") {{ word: text }}
fn prompt() = chat(word)
"""
EVALUATION = """
eval every eval_every over held {
  best = generate(policy, prompt)[T: ..limit]
  log accuracy: mean(score(best)), size: mean(len(best, T))
}
"""
SETTINGS = ["base=./model", "batch=4", "group=2", "lr=1e-3", "policy.optim.eps=1e-3", "--threads=1"]


def game(name: str, options: str = "", stop: str = "[]", limit: int = 8) -> str:
    return (
        f"param limit: int = {limit}\nparam stop: text[] = {stop}\n"
        f'env game(word: text) = python("code.py:{name}", turns: 2, timeout: 100{options})\n'
        "fn sampling() = { with: game(word) }\nfn score(roll: rollout) = roll.reward\n"
    )


def single_turn(reward: str, stop: str = "[]", limit: int = 8) -> str:
    return (
        f"param limit: int = {limit}\nparam stop: text[] = {stop}\n"
        f"reward grade(response: text) -> float = {reward}\nfn score(roll: rollout) = grade(roll.text)\n"
    )


def mixture(bodies: list[str]) -> list[str]:
    """Writes a task for each body, and returns the arguments that train on all of them."""
    Path("code.py").write_text(CODE)
    for task, body in enumerate(bodies):
        Path(f"task{task}.rlhf").write_text(ROWS.format(task=task) + body)
        for kind in ["rows", "held"]:
            write_rows(f"{kind}{task}.jsonl", [{"word": f"{kind} {task} {row}"} for row in range(3)])
    names = ",".join(f"task{task}.rlhf" for task in range(len(bodies)))
    return ["run", "grpo", f"task={names}", "mix=" + ",".join("1" * len(bodies)), *SETTINGS]


class Sampling(Tasks):
    def test_episodes_of_four_environments_are_open_at_once(self) -> None:
        words = mixture([game(f"Barrier{task}", stop=f'["{"abcd"[task]}"]') + EVALUATION for task in range(4)])
        succeed(*words, "steps=1", "--no-save")
        self.assertEqual(len(list(Path().glob("open-*"))), 8)

    def test_tasks_keep_their_limits_and_numbers_on_three_ranks_and_after_a_kill(self) -> None:
        letters = str(list("abcdefghijklm")).replace("'", '"')
        bodies = [
            game("Game0", stop=letters, limit=30),
            game("Game1", ", workers: 1", limit=5),
            'param limit: int = 40\nparam stop: text[] = ["a", "e", "i", "o"]\nfn score(roll: rollout) = chars(roll.text)\n',
            "param limit: int = 7\nfn score(roll: rollout) = chars(roll.text)\n",
        ]
        words = [*mixture([body + EVALUATION for body in bodies]), "steps=6"]
        succeed(*words, "--out=one")
        succeed(*words, "--out=three", "--layout=d3")
        self.assert_same_metrics("one", "three", tolerance=1e-3)

        # Without a stop string, most responses of the tiny model reach their limit.
        sizes = [rlhf.load_run("one").evals[0][f"task{task}.size"] for task in range(4)]
        for size, (least, most) in zip(sizes, [(1, 15), (4, 5), (1, 20), (5, 7)], strict=True):
            self.assertTrue(least <= size <= most, sizes)

        start = [os.environ["RLHF_EXECUTABLE"], *words, "--out=killed", "--quiet"]
        process = subprocess.Popen(start, start_new_session=True)
        while not Path("killed/resume-state").exists() and process.poll() is None:
            time.sleep(0.005)
        os.killpg(process.pid, signal.SIGKILL)
        self.assertEqual(process.wait(), -signal.SIGKILL)
        while "still running" in (resumed := command("run", "--resume=killed", "--threads=1"))[1]:
            time.sleep(0.05)
        self.assertEqual(resumed[0], 0, resumed[1])
        self.assertTrue(weights(rlhf.load_run("killed")) == weights(rlhf.load_run("one")))


class Reports(Tasks):
    def test_each_task_has_its_own_share_of_truncated_responses(self) -> None:
        # The first task never stops before its limit, and the second stops at its first letter.
        bodies = [
            "param limit: int = 3\nfn sampling() = { min_tokens: 3 }\n",
            f"param limit: int = 30\nparam stop: text[] = {json.dumps(list(string.ascii_lowercase))}\n",
        ]
        scored = [body + "fn score(roll: rollout) = chars(roll.text)\n" for body in bodies]
        succeed(*mixture(scored), "steps=1", "--no-save", "--out=run")
        metrics = rlhf.load_run("run").metrics[0]
        self.assertEqual([metrics[f"{task}roll.truncated"] for task in ["task0.", "task1.", ""]], [1, 0, 0.5])

    def test_evaluations_that_are_sampled_together_share_their_time(self) -> None:
        # Each task has half of the tokens, so it gets at least half of the environment's wait.
        evaluation = EVALUATION.replace("prompt)", "prompt, min_tokens: 8)")
        succeed(*mixture([game("Slow") + evaluation] * 2), "steps=1", "--no-save", "--out=run")
        seconds = read_lines(Path("run/metrics.jsonl"))[0]["seconds"]
        self.assertGreaterEqual(min(seconds["task0.best"], seconds["task1.best"]), 0.25, seconds)


class StandInGpu(Tasks):
    def test_four_environments_have_the_numbers_of_the_cpu(self) -> None:
        bodies = [game(f"Game{task}", stop=f'["{"abcd"[task]}"]', limit=6 + task) for task in range(4)]
        words = [*mixture([body + EVALUATION for body in bodies]), "steps=2", "--dtype=f32", "--no-save"]
        succeed(*words, "--out=cpu", "--device=cpu")
        succeed(*words, "--out=gpu", "--device=cuda")

        self.assert_same_metrics("gpu", "cpu", tolerance=1e-3)
        on_gpu, on_cpu = ([sample["response"] for sample in rlhf.load_run(run).samples] for run in ["gpu", "cpu"])
        self.assertEqual(on_gpu, on_cpu)


class Sharing(Tasks):
    def test_equal_environments_share_their_worker_and_their_limit(self) -> None:
        output = succeed(*mixture([game("Alone", ", workers: 1") + EVALUATION] * 4), "steps=2", "--no-save")
        self.assertNotIn("processes for episodes", output)
        self.assertEqual(len(list(Path().glob("process-*"))), 1)

    def test_task_whose_episodes_all_fail_stops_the_run_beside_healthy_ones(self) -> None:
        status, output = command(*mixture([game("Broken", ", otherwise: 0")] * 4), "steps=6", "--no-save")
        self.assertEqual(status, 1, output)
        self.assertRegex(
            " ".join(output.replace("│", "").split()),
            r"× `game` failed on row . \(`task1.game`\).* all 10 episodes so far",
        )

    def test_equal_rewards_share_their_worker_and_their_limit(self) -> None:
        succeed(*mixture([single_turn('python("code.py:alone", workers: 1)')] * 4), "steps=2", "--no-save")
        # The last iteration has eight calls. Those of the checks before the run come from other processes.
        self.assertEqual(len(set(Path("callers").read_text().split()[-8:])), 1)

    def test_equal_async_rewards_share_their_limit(self) -> None:
        succeed(*mixture([single_turn('python("code.py:alone_async", workers: 1)')] * 4), "steps=2", "--no-save")

    def test_equal_services_share_their_limit(self) -> None:
        only_one = threading.Lock()
        overlaps = []

        class Service(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                calls = self.rfile.read(int(self.headers["Content-Length"])).count(b'"response"')
                overlaps.append(only_one.locked())
                with only_one:
                    time.sleep(0.02)
                body = str(list(range(calls))).encode()
                self.send_response(200)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_: object) -> None:
                pass

        with ThreadingHTTPServer(("127.0.0.1", 0), Service) as server:
            threading.Thread(target=server.serve_forever, daemon=True).start()
            reward = f'http("http://127.0.0.1:{server.server_port}", workers: 1)'
            succeed(*mixture([single_turn(reward)] * 4), "steps=2", "--no-save")
            server.shutdown()
        self.assertGreaterEqual(len(overlaps), 8)
        self.assertNotIn(True, overlaps)


if __name__ == "__main__":
    unittest.main()
