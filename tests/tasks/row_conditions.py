"""A condition on the row chooses a model, a reward or an environment, and groups stay apart. `tasks.rs` starts these tests."""

import json
import re
import threading
import unittest
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from compare import read_lines
from files import FIXTURES, write_checkpoint
from guides import BLOCK
from less_work import Compared, computed
from runs import ROOT, SMALL, Scene, command, write_rows

KINDS = ["math", "code", "law", "art"]
ROWS = [{"prompt": f"{row} is", "kind": KINDS[row % 4]} for row in range(8)]
TEACHERS = """
data rows = jsonl("rows.jsonl") { prompt: text, kind: text }
model policy = causal("./model", optim: adamw(1e-3))
model one = causal("./teacher")
model two = causal("./model")
model three = causal("./teacher")
model four = causal("./model")
step over rows[B: 8], iterations: 2 {
  roll = generate(policy, prompt, min_tokens: 8)[G: 2, T: ..8]
  a = logp(one, roll)
  b = logp(two, roll)
  c = logp(three, roll)
  d = logp(four, roll)
  q = if kind == "math" then a else if kind == "code" then b else if starts_with(kind, "l") then c else d
  train policy {
    minimize mean((logp(policy, roll) - q) ^ 2)
  }
}
"""
REWARDS = """
data rows = jsonl("rows.jsonl") { prompt: text, kind: text }
reward first(response: text, kind: text) -> float = python("calls.py:first", timeout: 100, workers: 1)
reward second(response: text, kind: text) -> float = python("calls.py:second", timeout: 100, workers: 1)
model policy = causal("./model", optim: adamw(1e-3))
step over rows[B: 8], iterations: 1 {
  roll = generate(policy, prompt)[G: 2, T: ..8]
  a = first(roll.text, kind)
  is_math = kind == "math"
  r = if is_math then a - mean(a, AXES) + 3 else second(roll.text, kind)
  train policy {
    minimize mean(r * logp(policy, roll))
  }
  log reward: mean(r)
}
"""
ENVIRONMENTS = """
data rows = jsonl("rows.jsonl") { prompt: text, kind: text }
env short(kind: text) = python("calls.py:Short", turns: 1, timeout: 100, workers: 1)
env long(kind: text) = python("calls.py:Long", turns: 3, timeout: 100, workers: 1)
fn prompt() = chat(prompt)
fn sampling() = { with: if kind == "math" then short(kind) else long(kind) }
"""
CALLS = """
def note(name, kind):
    with open(f"{name}.calls", "a") as file:
        print(kind, file=file)

def log_of(name, response, kind):
    # A trial before the run takes the only column for the right answer.
    return name + "-trial" if kind in response else name

def first(response, kind):
    note(log_of("first", response, kind), kind)
    return len(response)

def second(response, kind):
    note(log_of("second", response, kind), kind)
    return 1

class Short:
    def reset(self, kind):
        note(type(self).__name__, kind)

    def step(self, text):
        return "again", len(text), False

class Long(Short):
    pass
"""


def calls(name):
    return sorted(Path(f"{name}.calls").read_text().split())


def times(kinds, count):
    return sorted(kinds * count)


class Choices(Compared):
    def setUp(self):
        super().setUp()
        write_rows("rows.jsonl", ROWS)
        Path("calls.py").write_text(CALLS.replace('f"{name}', f'f"{Path.cwd()}/{{name}}'))

    def test_four_teachers_compute_the_tokens_of_one(self):
        write_checkpoint(FIXTURES / "qwen3", Path("teacher"), {})
        Path("job.rlhf").write_text(TEACHERS)
        for layout in ["d1", "d3"]:
            self.compare(layout, "job.rlhf", layout=layout)
            self.assertEqual(sum(computed(layout, call) for call in "abcd"), computed(f"{layout}-all", "a"))

    def test_teachers_can_be_chosen_by_the_task_of_a_mixture(self):
        write_checkpoint(FIXTURES / "qwen3", Path("teacher"), {})
        for kind in KINDS:
            write_rows(f"{kind}.jsonl", [{"prompt": row["prompt"]} for row in ROWS if row["kind"] == kind])
            Path(f"{kind}.rlhf").write_text(
                f'data rows = jsonl("{kind}.jsonl") {{ prompt: text }}\nfn prompt() = prompt\n'
            )
        program = re.sub("data rows .*", "use task.sums { prompts, prompt, data_source }", TEACHERS)
        Path("job.rlhf").write_text(program.replace("kind", "data_source").replace("rows[", "prompts["))

        tasks = "task=" + ",".join(f"{kind}.rlhf" for kind in KINDS)
        self.compare("run", "job.rlhf", tasks)
        self.assertEqual(sum(computed("run", call) for call in "abcd"), computed("run-all", "a"))
        _, output = command("check", "job.rlhf", tasks.replace("code.rlhf,", ""), "--format=json")
        self.assertIn("which is no task of this run", output)

    def test_reward_is_called_only_for_the_rows_of_its_branch(self):
        Path("job.rlhf").write_text(REWARDS.replace("AXES", "G"))
        self.assertAlmostEqual(self.train("job.rlhf").metrics[0]["reward"], (3 + 3 * 1) / 4)
        self.assertEqual([calls("first"), calls("second")], [times(["math"], 4), times(KINDS[1:], 4)])

    def test_reward_is_called_for_all_rows_if_its_branch_compares_them(self):
        Path("job.rlhf").write_text(REWARDS.replace("AXES", "[B, G]"))
        self.train("job.rlhf")
        self.assertEqual(set(calls("first")), set(KINDS))

    def test_plan_times_a_reward_only_on_the_rows_of_its_branch(self):
        Path("job.rlhf").write_text(REWARDS.replace("AXES", "G"))
        self.assertEqual(command("plan", "job.rlhf", "--ranks=2", "--scripts")[0], 0)
        self.assertEqual([set(calls("first-trial")), set(calls("second-trial"))], [{"math"}, set(KINDS[1:])])

    def test_environment_starts_only_for_the_rows_of_its_branch(self):
        Path("games.rlhf").write_text(ENVIRONMENTS)
        self.train("grpo", "base=./model", "task=games.rlhf", "batch=8", "group=2", "limit=60", "steps=1")
        self.assertEqual([calls("Short"), calls("Long")], [times(["math"], 4), times(KINDS[1:], 4)])

        turns = {True: set(), False: set()}
        for sample in read_lines(Path("run/samples.jsonl")):
            turns[sample["prompt"][0]["content"][0] in "04"].add(len(sample["turn_rewards"]))
        self.assertEqual([max(turns[True]), max(turns[False])], [1, 3])

    def test_only_columns_can_choose_an_environment(self):
        Path("games.rlhf").write_text(ENVIRONMENTS.replace('kind == "math"', "iteration > 2"))
        code, output = command("check", "grpo", "base=./model", "task=games.rlhf")
        self.assertEqual(code, 1, output)
        self.assertIn("only the columns of a row can choose its environment", output)

    def test_check_and_run_name_a_text_that_no_row_has(self):
        Path("games.rlhf").write_text(ENVIRONMENTS)
        words = ["grpo", *SMALL, "task=games.rlhf", "steps=1"]
        self.assertNotIn("D336", command("check", *words)[1])

        Path("games.rlhf").write_text(ENVIRONMENTS.replace('"math"', '"maths"'))
        for verb in [["check"], ["run", "--out=run"]]:
            _, output = command(*verb, *words)
            self.assertIn("D336", output)
            self.assertIn('the most similar value is "math"', output)


class Judge(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        prompt = request["messages"][-1]["content"]
        self.server.prompts.append(prompt)
        place = re.search(r"how good is response (\d)", prompt)
        message = {"role": "assistant", "content": f"Score: {place[1]}" if place else "So: [true, false, true]"}

        body = json.dumps({"choices": [{"message": message, "finish_reason": "stop"}]}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class Recipes(Scene):
    """The tasks of the guide to judges, as the page has them."""

    def setUp(self):
        super().setUp()
        self.judge = self.enterContext(ThreadingHTTPServer(("127.0.0.1", 0), Judge))
        self.judge.prompts = []
        threading.Thread(target=self.judge.serve_forever, daemon=True).start()
        self.addCleanup(self.judge.shutdown)

        for block in BLOCK.finditer((ROOT / "docs/guides/judges.md").read_text()):
            if block["file"] in ("ranked.rlhf", "rubric.rlhf", "rubric.py"):
                text = block["text"].replace("localhost:8000", f"127.0.0.1:{self.judge.server_port}")
                Path(block["file"]).write_text(text)

    def listed_responses(self):
        return sorted(len(re.findall(r"^Response \d: ", prompt, re.MULTILINE)) for prompt in self.judge.prompts)

    def test_judge_of_a_group_never_sees_the_responses_to_another_prompt(self):
        write_rows("requests.jsonl", [{"prompt": f"{row} is"} for row in range(4)])
        write_rows("held.jsonl", [{"prompt": f"{row} was"} for row in range(3)])
        words = [*SMALL, "task=ranked.rlhf", "steps=1"]
        run = self.train("grpo", *words, "group=3", "held=held.jsonl")
        self.assertAlmostEqual(run.metrics[0]["reward"], 2)
        self.assertEqual(set(self.listed_responses()), {1, 3})
        self.assertEqual(self.listed_responses().count(3), 4 * 3)

        self.judge.prompts.clear()
        self.train("remax", *words, out="without-groups")
        self.assertEqual(set(self.listed_responses()), {1})

    def test_rubric_adds_up_the_points_of_the_criteria_that_are_met(self):
        write_rows("rubrics.jsonl", [{"prompt": "why?", "criteria": ["a", "b", "c"], "points": [4, 2, -1]}] * 4)
        run = self.train("grpo", *SMALL, "task=rubric.rlhf", "steps=1")
        self.assertAlmostEqual(run.metrics[0]["reward"], (4 - 1) / 6)


if __name__ == "__main__":
    unittest.main()
