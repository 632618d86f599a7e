"""One run on four ranks meets random faults, and must end with the numbers of an unbroken run. See README.md."""

import argparse
import contextlib
import json
import os
import random
import resource
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from compare import assert_identical, read_lines
from failure import Failure, Property
from files import FIXTURES, HERE, data_sets, write_checkpoint
from processes import rank_processes, send, session_members

PATIENCE_SECONDS = 8
JUDGE_TIMEOUT_SECONDS = 4
HANG_LIMIT_SECONDS = 120
ITERATIONS_PER_FAULT = 4
RUN = "soaked"

PROGRAM = """\
data sums = jsonl("sums.jsonl") {{ question: text, answer: text }}
data held = jsonl("held_out.jsonl") {{ question: text, answer: text }}
model policy = causal("./model", optim: adamw(lr: 1e-4))
model anchor = frozen(policy)
env game(answer: text) = python("user_code.py:Game", turns: 2, timeout: 60, otherwise: 0, workers: 2)
reward marks(text: text, answer: text) -> float = python("user_code.py:grade", timeout: 60, otherwise: 0, workers: 1)
reward good(said: text, n: int) -> float = grade("judge", "{{n}}. Rate: {{said}}", "{url}", timeout: {timeout}, otherwise: 0)
state seen: int = 0

step over sums[B: 4], iterations: {iterations} {{
  roll = generate(policy, chat(question), temperature: 1, stale: 1..3, with: game(answer))[G: 2, T: ..8]
  m = marks(roll.text, answer)
  g = good(roll.text, seen)
  ref = logp(anchor, roll)
  r = roll.reward + m + g / 10
  train policy, minibatch: 2 {{
    lp = logp(policy, roll)
    minimize mean(0.1 * (lp - ref) ^ 2 - clamp(exp(lp - roll.logp), 0, 2) * (r - mean(r, G)))
  }}
  next anchor = lerp(anchor, policy, 0.1)
  next seen = seen + 1
  log reward: mean(r), seen: seen
}}

eval every 2 over held {{
  best = generate(policy, chat(question), temperature: 0)[T: ..4]
  log confidence: mean(best.logp)
}}

place soak on cluster(gpus: 4) {{
{plan}
}}
"""
# With these replacements every episode earns the same, unless a fault becomes a reward.
STEADY = {
    'python("user_code.py:Game", turns: 2, timeout: 60, otherwise: 0, workers: 2)': 'agent("steady_agent.py:run", turns: 3, timeout: 60, otherwise: 0)',
    'python("user_code.py:grade", timeout: 60, otherwise: 0, workers: 1)': 'http("{url}/marks", timeout: 60, otherwise: 0)',
    "chat(question), temperature: 1, stale: 1..3": "stale: 0..3",
    "T: ..8": "T: ..12",
    "g / 10": "(if g >= 0 then 1 else 0)",
    "timeout: {timeout}, otherwise: 0": "timeout: {timeout}, otherwise: -1",
    "0.1 * (lp - ref) ^ 2 - clamp(exp(lp - roll.logp), 0, 2)": "-clamp(exp(lp - roll.logp), 0, 2) * exp(ref)",
}
# The replacements for a plan with a critic. The policy's gradient depends on the critic, and no weights are stale.
WITH_CRITIC = {
    ", stale: 1..3": "",
    "model anchor": 'model critic = scalar("./model", per: token, optim: adamw(lr: 1e-4))\nmodel anchor',
    "  ref = ": "  old = value(critic, roll)\n  ref = ",
    "(r - mean(r, G))": "(r - mean(r, G)) / (1 + old ^ 2)",
    "  next anchor": "  train critic, minibatch: 1, epochs: 2 {{ minimize mean((value(critic, roll) - r) ^ 2) }}\n  next anchor",
}
BROKEN_SHARE = 0.3
# Iterations overlap in the first two by stale weights, and in the last two because the critic trains apart from the sampling.
PLANS = [
    {
        "roll": "gpus(0, 2) { dp: 2 }",
        "g": "gpus(1, 2)",
        "ref": "gpus(2, 4) { tp: 2 }",
        "train policy": "gpus(2, 4) { dp: 2, zero: 3 }",
    },
    {
        "roll": "gpus(2, 4) { tp: 2 }",
        "m": "gpus(3, 4)",
        "ref": "gpus(0, 2) { dp: 2 }",
        "train policy": "gpus(0, 2) { pp: 2 }",
    },
    {
        "roll": "gpus(0, 4) { dp: 4 }",
        "ref": "gpus(0, 4) { dp: 2, pp: 2 }",
        "train policy": "gpus(0, 4) { dp: 2, tp: 2, zero: 1 }",
    },
    dict.fromkeys(["roll", "ref", "train policy"], "gpus(0, 2) { dp: 2 }")
    | dict.fromkeys(["old", "train critic"], "gpus(2, 4) { dp: 2, zero: 3 }"),
    {"roll": "gpus(2, 4) { tp: 2 }"}
    | dict.fromkeys(["ref", "old", "train policy", "train critic"], "gpus(0, 2) { dp: 2 }"),
]


class Judge(ThreadingHTTPServer):
    """A chat completions server whose score follows from the request, and which can be away."""

    request_queue_size = 64
    is_away = False
    refused = 0
    delay_seconds = 0.0


class Handler(BaseHTTPRequestHandler):
    server: Judge

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path.endswith("/marks"):
            self.send_marks(len(request))
            return
        time.sleep(self.server.delay_seconds)
        message = {"role": "assistant", "content": f"Score: {len(str(request['messages'])) % 7}"}
        body = json.dumps({"choices": [{"message": message, "finish_reason": "stop"}]}).encode()
        is_away = self.server.is_away
        self.server.refused += is_away
        with contextlib.suppress(ConnectionError):
            self.send_response(503 if is_away else 200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    def send_marks(self, count: int) -> None:
        """Gives each response 1. Some connections break at a random byte."""
        body = json.dumps([1] * count)
        reply = f"HTTP/1.0 200 OK\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
        with contextlib.suppress(ConnectionError):
            self.wfile.write(reply[: random.randrange(len(reply))] if random.random() < BROKEN_SHARE else reply)

    def log_message(self, *_: object) -> None:
        pass


class Job:
    """The run under a scheduler, which submits its command again when that has exited."""

    def __init__(self, rlhf: Path, folder: Path, judge: Judge, rng: random.Random) -> None:
        self.rlhf, self.folder, self.judge, self.rng = rlhf, folder, judge, rng
        self.sessions: list[int] = []
        self.seconds_to_exit: list[float] = []
        self.submit()

    def submit(self) -> None:
        self.steps = self.restarts = 0
        flags = ["--continue", "--restarts", "1000", "--patience", str(PATIENCE_SECONDS), "--json"]
        self.process = subprocess.Popen(
            command(self.rlhf, RUN, *flags),
            cwd=self.folder,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        self.sessions.append(self.process.pid)
        self.reader = threading.Thread(target=self.read, args=[self.process])
        self.reader.start()

    def read(self, process: subprocess.Popen[str]) -> None:
        for line in process.stdout or []:
            self.log(line.rstrip())
            self.steps += line.startswith('{"event":"iteration"')
            self.restarts += line.startswith("restart ")

    def log(self, line: str) -> None:
        with (self.folder / "soak.log").open("a") as file:
            print(line, file=file)

    def wait(self, what: str, condition: Callable[[], bool], may_exit: bool = False) -> None:
        deadline = time.monotonic() + HANG_LIMIT_SECONDS
        while not condition():
            if time.monotonic() > deadline or (self.process.poll() is not None and not may_exit):
                raise Failure(Property.RUNS, f"waited in vain for {what}; exit code {self.process.poll()}")
            time.sleep(0.001)

    def wait_for_iteration(self) -> None:
        steps = self.steps
        self.wait("an iteration", lambda: self.steps > steps)

    def finishes(self) -> None:
        """The limit on a hang holds for each remaining iteration, since a slow machine leaves many."""
        while self.process.poll() is None:
            self.wait_for_iteration_or_exit()
        self.exits_with(0)

    def wait_for_iteration_or_exit(self) -> None:
        steps = self.steps
        self.wait(
            "an iteration or the end", lambda: self.steps > steps or self.process.poll() is not None, may_exit=True
        )

    def is_saving(self) -> bool:
        return any((self.folder / RUN).glob(".saving-*"))

    def exits_with(self, code: int) -> None:
        self.wait("the exit", lambda: self.process.poll() is not None, may_exit=True)
        self.wait("its processes to end", lambda: not session_members(self.process.pid), may_exit=True)
        self.reader.join()
        if self.process.returncode != code:
            raise Failure(Property.RUNS, f"exit code {self.process.returncode}, expected {code}")

    def exits_saved(self, code: int) -> None:
        """The run has saved every iteration that it has reported."""
        self.exits_with(code)
        state = json.loads((self.folder / RUN / "resume-state/state.json").read_text())
        last = json.loads((self.folder / RUN / "metrics.jsonl").read_text().splitlines()[-1])
        if state["iteration"] != last["iteration"]:
            raise Failure(
                Property.RESUMES, f"iteration {state['iteration']} is saved, and {last['iteration']} reported"
            )

    def restarts_after(self, number: signal.Signals) -> None:
        restarts = self.restarts
        os.kill(self.some_rank(), number)
        self.wait("a restart", lambda: self.restarts > restarts)

    def terminate(self, pids: list[int]) -> None:
        start = time.monotonic()
        send(signal.SIGTERM, pids)
        self.exits_saved(130)
        self.seconds_to_exit.append(time.monotonic() - start)
        self.submit()

    def some_rank(self) -> int:
        return self.rng.choice(rank_processes(self.process.pid))

    def sigterm_to_one(self) -> None:
        self.terminate([self.rng.choice([self.process.pid, self.some_rank(), self.some_rank()])])

    def sigterm_to_all(self) -> None:
        self.terminate(session_members(self.process.pid))

    def kill_a_rank(self) -> None:
        self.restarts_after(signal.SIGKILL)

    def kill_the_command_or_all(self) -> None:
        send(signal.SIGKILL, self.rng.choice([[self.process.pid], session_members(self.process.pid)]))
        self.exits_with(-signal.SIGKILL)
        self.submit()

    def stop_a_rank_for_a_while(self) -> None:
        rank = self.some_rank()
        os.kill(rank, signal.SIGSTOP)
        time.sleep(self.rng.uniform(0.1, 2))
        os.kill(rank, signal.SIGCONT)

    def stop_a_rank_for_good(self) -> None:
        self.restarts_after(signal.SIGSTOP)

    def judge_away_for_a_while(self) -> None:
        # After a restart the run first reads the answers that it has kept.
        refused, self.judge.is_away = self.judge.refused, True
        self.wait("a request", lambda: self.judge.refused > refused)
        time.sleep(self.rng.uniform(0, 0.5))
        self.judge.is_away = False

    def judge_away_for_good(self) -> None:
        self.judge.is_away = True
        self.exits_saved(1)
        self.judge.is_away = False
        self.submit()

    def full_disk(self) -> None:
        """No file of a rank can grow for two iterations, and so for one save."""
        ranks, unlimited = rank_processes(self.process.pid), resource.RLIM_INFINITY
        for rank in ranks:
            resource.prlimit(rank, resource.RLIMIT_FSIZE, (1000, unlimited))
        self.wait_for_iteration()
        self.wait_for_iteration()
        for rank in ranks:
            resource.prlimit(rank, resource.RLIMIT_FSIZE, (unlimited, unlimited))


FAULTS = [
    Job.sigterm_to_one,
    Job.sigterm_to_all,
    Job.kill_a_rank,
    Job.kill_the_command_or_all,
    Job.stop_a_rank_for_a_while,
    Job.stop_a_rank_for_good,
    Job.judge_away_for_a_while,
    Job.judge_away_for_good,
    Job.full_disk,
]


def command(rlhf: Path, out: str, *flags: str) -> list[str]:
    return [str(rlhf), "run", "soak.rlhf", "--threads", "1", "--out", out, *flags]


def write_files(folder: Path, program: str, seed: int, faults: int, port: int) -> None:
    write_checkpoint(FIXTURES / "llama-tied-gqa", folder / "model", {})
    for name in ("user_code.py", "steady_agent.py"):
        (folder / name).write_text((HERE / name).read_text())
    for name, rows in data_sets({}).items():
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))

    meshes = PLANS[seed % len(PLANS)]
    for old, new in WITH_CRITIC.items() if "train critic" in meshes else []:
        program = program.replace(old, new)
    plan = "\n".join(f"  {call} on {where}" for call, where in meshes.items())
    iterations = ITERATIONS_PER_FAULT * faults + 10
    url = f"http://127.0.0.1:{port}/v1"
    (folder / "soak.rlhf").write_text(
        program.format(url=url, timeout=JUDGE_TIMEOUT_SECONDS, iterations=iterations, plan=plan)
    )


def assert_no_gradient(run: Path) -> str:
    """Returns the number of iterations with each kind of retry."""
    steps = [line["metrics"] for line in read_lines(run / "metrics.jsonl") if line["kind"] == "step"]
    for iteration, metrics in enumerate(steps, 1):
        if metrics["policy.grad_norm"] != 0 or metrics["reward"] != 3:
            raise Failure(Property.RUNS, f"a fault became a reward in iteration {iteration}: {metrics}")
    retried = Counter(name for metrics in steps for name in metrics if "/retried/" in name)
    if not {"game/retried/diverged", "game/retried/exhausted", "marks/retried/disconnected"} <= retried.keys():
        raise Failure(Property.RUNS, f"some faults never came: {retried}")
    return f"no gradient in {len(steps)} iterations, with {dict(retried)}"


def soak(rlhf: Path, folder: Path, seed: int, faults: int, player: str) -> str:
    """Raises `Failure`, or returns a summary."""
    rng, judge = random.Random(seed), Judge(("127.0.0.1", 0), Handler)
    threading.Thread(target=judge.serve_forever, daemon=True).start()
    program = PROGRAM
    for old, new in STEADY.items() if player == "agent" else []:
        program = program.replace(old, new)
    random.seed(seed)
    write_files(folder, program, seed, faults, judge.server_port)

    if player == "class":
        subprocess.run(command(rlhf, "unbroken", "--quiet"), cwd=folder, check=True, stdout=subprocess.DEVNULL)
    # The run must not outpace its faults.
    judge.delay_seconds = 0.1

    drawn = (FAULTS * faults)[:faults]
    rng.shuffle(drawn)
    job, during_saves = Job(rlhf, folder, judge, rng), 0
    try:
        for fault in drawn:
            job.wait_for_iteration()
            if rng.random() < 1 / 3:
                job.wait("a save", job.is_saving)
                during_saves += 1
            else:
                time.sleep(rng.uniform(0, 0.15))
            job.log(f"=== {fault.__name__}")
            fault(job)
        judge.delay_seconds = 0
        job.finishes()
    finally:
        for session in job.sessions:
            send(signal.SIGKILL, session_members(session))

    if player == "agent":
        print(assert_no_gradient(folder / RUN))
    else:
        assert_identical(folder / "unbroken", folder / RUN)
    if job.is_saving():
        raise Failure(Property.RESUMES, "an unfinished save is left")

    counts = ", ".join(f"{count} {name}" for name, count in sorted(Counter(fault.__name__ for fault in drawn).items()))
    slowest = max(job.seconds_to_exit, default=0)
    return f"{counts}; {during_saves} during saves; at most {slowest:.1f} s from SIGTERM to exit"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rlhf", type=Path)
    parser.add_argument("--seed", type=int, default=0, help="decides the plan and the order of the faults")
    parser.add_argument("--faults", type=int, default=50)
    parser.add_argument(
        "--player", choices=["class", "agent"], default="class", help="with an agent, no iteration may have a gradient"
    )
    parser.add_argument("--into", type=Path, help="a new folder that keeps the runs and soak.log")
    args = parser.parse_args()

    os.environ.setdefault("RLHF_PYTHON", sys.executable)
    with tempfile.TemporaryDirectory() as temporary:
        folder = args.into or Path(temporary, "soak")
        folder.mkdir(parents=True)
        try:
            print(f"seed {args.seed}: {soak(args.rlhf.resolve(), folder, args.seed, args.faults, args.player)}")
        except Failure as failure:
            log = (folder / "soak.log").read_text().splitlines()
            print(*(line[:200] for line in log[-40:]), f"seed {args.seed}: {failure}", sep="\n")
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
