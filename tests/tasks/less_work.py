"""Runs compute only what their losses need, with the numbers of runs that compute all. `tasks.rs` starts these tests."""

import json
import os
import queue
import random
import re
import signal
import subprocess
import threading
import unittest
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from unittest import mock

import rlhf
from compare import F32, assert_close_weights, read_lines, read_tensors
from files import FIXTURES, write_checkpoint
from records import assert_same_records, read_record
from row_identities import succeed
from runs import SMALL, Scene, command, weights, write_rows

REWARDS = """
import zlib

def score(response, tied):
    return 0.1 if tied else zlib.crc32(response.encode()) / 2**32

def tied_later(response, trainer_state):
    return score(response, trainer_state.global_step > 0)
"""
TASK = [*SMALL, "group=4", "prompts=rows.jsonl", "score=reward.py:score", "score.workers=1", "lr=1e-3"]
PROGRAM = """
data rows = jsonl("rows.jsonl") { prompt: text, tied: bool }
model policy = causal("./model", optim: adamw(1e-3, eps: 1e-3))
model anchor = frozen(policy)
step over rows[B: 4], iterations: 1 {
  roll = generate(policy, prompt, min_tokens: 8)[G: 4, T: ..8]
  ref = logp(anchor, roll)
  adv = if tied then 0 else index(G) - 1.5
  train policy {
    lp = logp(policy, roll)
    minimize LOSS
  }
}
"""
REFERENCE_APART = """
place apart on cluster(gpus: 2) {
  roll on gpus(0, 1)
  ref on gpus(1, 2)
  train policy on gpus(0, 1)
}
"""


def overridden(words):
    """The words of a command, with only the last value of each param."""
    return list({word.split("=")[0]: word for word in words}.values())


def text(seed, length):
    return "".join(random.Random(seed).choices("abcehilnorstuvwxyz", k=length))


def computed(run, call="train policy", iteration=0):
    return read_lines(Path(run, "metrics.jsonl"))[iteration]["tokens"][call]["computed"]


class Compared(Scene):
    def setUp(self):
        super().setUp()
        Path("reward.py").write_text(REWARDS)
        write_rows("rows.jsonl", [{"prompt": f"{row}{text(row, 30)}", "tied": row > 0} for row in range(4)])

    def compare(self, name, *words, layout="d1", trained="policy"):
        """Trains as `name`, and checks its numbers against those of `name-all`, which saves no work."""
        words = overridden([*words, f"{trained}.optim.eps=1e-3"])
        self.train(*words, f"--layout={layout}", out=name)
        with mock.patch.dict(os.environ, RLHF_TEST_SIZES="exhaustive"):
            self.train(*words, out=f"{name}-all")

        steps = [read_lines(Path(run, "metrics.jsonl")) for run in (name, f"{name}-all")]
        for ours, expected in zip(*steps, strict=True):
            for metric, value in expected["metrics"].items():
                if "drift" not in metric:
                    self.assertAlmostEqual(
                        ours["metrics"][metric], value, delta=1e-4 * (1 + abs(value or 0)), msg=metric
                    )
        assert_close_weights(Path(f"{name}-all"), Path(name), read_tensors(Path("model/model.safetensors")), F32)

    def share(self, name, call="train policy"):
        return computed(name, call) / computed(f"{name}-all", call)


class Prefixes(Compared):
    def test_system_prompts_are_computed_once_in_every_kind_of_model(self):
        rows = [{"prompt": text(row % 2, 700) + text(row + 9, 10), "completion": text(row, 10)} for row in range(8)]
        write_rows("demos.jsonl", rows)
        for family in ["qwen3", "qwen3-moe", "qwen3-5"]:
            write_checkpoint(FIXTURES / family, Path(family), {})
            self.compare(f"run-{family}", "sft", f"base=./{family}", "demos=demos.jsonl", "batch=8", "lr=1e-3")
            self.assertAlmostEqual(computed(f"run-{family}"), 2 * 700 + 8 * 24, delta=30, msg=family)

    def test_sampling_computes_the_prefixes_of_some_prompts_once(self):
        prompts = [text(0, 200) + text(1 + row % 2, 300) + text(9 + row, 5) for row in range(11)] + ["another"]
        write_rows("rows.jsonl", [{"prompt": prompt, "tied": False} for prompt in prompts])
        for family in ["qwen3", "qwen3-5", "qwen4"]:
            write_checkpoint(FIXTURES / family, Path(family), {})
            self.train(*overridden(["rlvr", *TASK, f"base=./{family}", "batch=12"]), out=f"run-{family}")

            [step] = read_lines(Path(f"run-{family}/metrics.jsonl"))
            self.assertLess(computed(f"run-{family}", "roll") - step["sampled_tokens"], 200 + 2 * 300 + 12 * 15)
            self.assertLess(step["metrics"]["policy.drift"], 1e-4)

    def test_prompt_that_fills_a_pass_is_computed_once(self):
        write_rows("rows.jsonl", [{"prompt": text(0, 4080), "tied": False}])
        self.compare("run", "grpo", *TASK, "batch=1")
        for call in ["roll", "ref", "train policy"]:
            self.assertAlmostEqual(computed("run", call), 4110, delta=20, msg=call)
        self.assertLess(self.share("run"), 0.4)

    def test_loss_over_the_vocabulary_takes_one_pass_where_memory_allows(self):
        write_rows("rows.jsonl", [{"prompt": f"{row}{text(row, 1100)}"} for row in range(4)])
        write_checkpoint(FIXTURES / "qwen3", Path("teacher"), {})
        self.compare("run", "distill", *SMALL, "prompts=rows.jsonl", "teacher_at=./teacher", trained="student")
        self.assertAlmostEqual(computed("run", "train student"), computed("run", "q"), delta=10)
        self.assertAlmostEqual(self.share("run", "train student"), 0.5, delta=0.01)

    def test_two_grown_passes_are_not_held_together(self):
        write_rows("rows.jsonl", [{"prompt": text(0, 4080), "tied": False}])
        program = PROGRAM.replace("B: 4", "B: 1").replace(
            "  ref =", '  other = generate(policy, "b" + prompt, min_tokens: 8)[K: 4, U: ..8]\n  ref ='
        )
        Path("main.rlhf").write_text(
            program.replace("LOSS", "mean(sum(lp - ref, [G, T]) * sum(logp(policy, other), [K, U]))")
        )
        self.train("main.rlhf", out="run")

        # The loss needs both outputs before any gradient, so each pass runs twice.
        self.assertAlmostEqual(computed("run"), 4 * 4110, delta=80)

    def test_reference_reads_the_prompt_of_a_pair_once(self):
        write_rows("pairs.jsonl", [{"prompt": text(row, 200), "chosen": "yes", "rejected": "no"} for row in range(4)])
        words = ["dpo", *SMALL, "pairs=pairs.jsonl", "steps=2", "lr=1e-3"]
        self.compare("run", *words, layout="t2")
        self.assertEqual([computed("run", "ref_win"), computed("run", "ref_lose")], [computed("run"), 0])

        _, plan = command("plan", *words, "--layout=t2", "--like=run", "--json")
        counted = json.loads(Path("run/ranks/0.counts.json").read_text())["calls"]
        for expected in json.loads(plan)["counts"]:
            self.assertEqual(2 * expected["tokens"], counted.get(expected["call"], {}).get("tokens", 0))
        succeed("report", "run", "-o", "page.html")
        self.assertRegex(Path("page.html").read_text(), rf"(?s)In the batch.*ref_win.*>{computed('run')}<")


class Demand(Compared):
    def test_tied_groups_are_not_trained_but_are_recorded(self):
        self.compare("run", "rlvr", *TASK, "steps=2", "passes=2", "--inspect=1", layout="d2z3")
        assert_same_records(Path("run-all"), Path("run"))

        self.compare("unrecorded", "rlvr", *TASK)
        self.assertLess(self.share("unrecorded"), 0.4)

    def test_wholly_tied_batch_still_steps_the_optimizer(self):
        words = overridden(["rlvr", *TASK, "score=reward.py:tied_later", "steps=2"])
        self.compare("run", *words, layout="p2")
        self.assertEqual(computed("run", iteration=1), 0)
        first = self.train(*words, "policy.optim.eps=1e-3", "--layout=p2", "--iterations=1", out="first")
        self.assertNotEqual(weights(first), weights(rlhf.load_run("run")))

    def test_reference_scores_only_the_selected_rows(self):
        self.compare("run", "dapo", *TASK, "beta=0.04", "rounds=2")
        self.assertEqual(computed("run", "anchor_logp"), computed("run"))
        self.assertLess(self.share("run", "anchor_logp"), 0.4)

    def test_response_stays_if_anything_reads_it(self):
        hidden = "-mean((lp - ref + 1) ^ 2 * adv)"
        for index, (loss, skipping) in enumerate(
            [
                (hidden, ["ref", "train policy"]),
                (f"{hidden} + 0.1 * mean(lp ^ 2)", ["ref"]),
                (f"{hidden}\n assert lp - ref < 9", []),
                ("-mean((lp - mean(ref)) * adv)", ["train policy"]),
                # The placeholder of the entropy would make this 0 times infinity.
                ("-mean(lp * adv + adv * log(entropy(policy, roll)) * ref)", []),
                ("-mean(if tied then 0 else mean(lp / ref, T)) - mean(lp)", []),
                # A response without a weight is read through its partner.
                ("-mean(max(adv, 0) * log_sigmoid(pick(sum(lp - ref, T), G, 3 - index(G))))", ["ref", "train policy"]),
            ]
        ):
            Path("main.rlhf").write_text(PROGRAM.replace("LOSS", loss))
            self.compare(f"run{index}", "main.rlhf")
            self.assertEqual(
                [call for call in ["ref", "train policy"] if self.share(f"run{index}", call) < 0.5], skipping, loss
            )

    def test_each_minibatch_reads_its_own_first_row(self):
        program = PROGRAM.replace("train policy", "train policy, minibatch: 2")
        Path("main.rlhf").write_text(program.replace("LOSS", "mean(sum(lp, T) * pick(sum(ref, T), B, 0))"))
        self.compare("run", "main.rlhf")
        self.assertGreater(self.share("run", "ref"), 0.9)

    def test_record_of_a_failure_has_no_placeholders(self):
        program = PROGRAM.replace("LOSS", "mean(lp * ref * adv)\n gap = lp - mean(ref)\n assert lp > 0")
        Path("main.rlhf").write_text(program)
        Path("apart.rlhf").write_text(program + REFERENCE_APART)
        for run, *words, omitted in [
            ("plain", "main.rlhf", {"ref", "gap"}),
            ("apart", "apart.rlhf", {"ref", "gap"}),
            ("inspected", "main.rlhf", "--inspect=1", set()),
        ]:
            code, output = command("run", *words, "--threads=1", f"--out={run}")
            self.assertEqual(code, 1, output)
            [record] = map(read_record, Path(run).glob("*-1-policy.json"))
            self.assertEqual({"lp", "ref", "gap"} - {value["name"] for value in record["values"]}, omitted)
            self.assertEqual(
                {value["name"] for value in record["omitted"] if "--inspect 1" in value["reason"]}, omitted
            )

    def test_record_has_the_distributions_of_skipped_responses(self):
        program = PROGRAM.replace("ref = logp(anchor, roll)", "ref = logp(anchor, roll)[V]")
        program = program.replace("minimize", "p = logp(policy, roll)[V]\n cross = sum(exp(ref) * p, V)\n minimize")
        # With a balance loss, training computes the responses that scoring skips.
        write_checkpoint(FIXTURES / "qwen3-moe", Path("moe"), {})
        balanced = program.replace('"./model"', '"./moe", balance: 0.01')
        for run, source, loss in [
            ("coupled", program, "mean(mean(if index(G) == 0 then 0 else cross + lp, [G, T]) ^ 2)"),
            ("balanced", balanced, "mean(if tied then 0 else cross + lp)"),
            ("tied", program, "mean(if tied then 0 else cross + lp)"),
        ]:
            Path("main.rlhf").write_text(source.replace("LOSS", loss))
            self.compare(run, "main.rlhf", "--inspect=1", layout="d2")
            assert_same_records(Path(f"{run}-all"), Path(run))
            self.assertIn(
                "cross", [value["name"] for value in read_record(Path(run, "inspect-1-policy.json"))["values"]]
            )

        self.compare("unrecorded", "main.rlhf")
        self.assertLess(max(self.share("unrecorded"), self.share("unrecorded", "ref")), 0.4)

    def test_call_that_only_a_metric_reads_is_named_and_can_be_dropped(self):
        words = ["run", "grpo", *TASK, "beta=0", "--threads=1"]
        self.assertRegex(succeed(*words, "--out=kept"), "`ref` runs only to log `kl`.*`metric_calls=false` drops both")
        self.assertNotRegex(succeed(*words, "metric_calls=false", "--out=dropped"), "L020|L002|`ref`")

        [kept], [dropped] = (read_lines(Path(run, "metrics.jsonl")) for run in ("kept", "dropped"))
        self.assertEqual(kept["metrics"].keys() - dropped["metrics"].keys(), {"kl"})
        self.assertEqual(list(dropped["tokens"]), ["roll", "train policy"])
        self.assertAlmostEqual(kept["metrics"]["policy.grad_norm"], dropped["metrics"]["policy.grad_norm"], places=5)


class SharedBase(Compared):
    def test_critic_on_the_base_of_the_policy_has_the_same_numbers(self):
        write_checkpoint(FIXTURES / "gpt-neox", Path("untied"), {})
        words = ["ppo", *TASK, "lora=2", "steps=2", "critic.optim.eps=1e-3"]
        for name, *more, layout in [("tied", "d2z3"), ("heads", "base=./untied", "d2z3"), ("nf4", "bits=4", "p2")]:
            self.compare(name, *words, *more, layout=layout)
        self.assertIn("loading critic on the frozen base of policy", succeed("run", *words, "--no-save"))

        plans = [succeed("plan", program, *TASK, "lora=2", "--on=1x1:h100-80g") for program in ("ppo", "rlvr")]
        self.assertEqual(*(re.search(r"loads \S+", plan)[0] for plan in plans))


class EarlyCalls(Compared):
    SOURCES = ('grade("judge", "{response}", url: "URL"', 'http("URL", per: response')
    PROGRAM = """
data rows = jsonl("rows.jsonl") { prompt: text }
reward rated(response: text) -> float = SOURCE, timeout: 100)
model policy = causal("./model")
step over rows[B: 4], iterations: 1 {
  roll = generate(policy, prompt, SAMPLING
  r = rated(roll.text)
  log gap: max(abs(r - chars(roll.text)))
}
"""

    def serve(self, source, sampling):
        """Writes a program whose judge or service returns the length of each text. Returns the queue of those texts."""
        texts = queue.SimpleQueue()

        class Lengths(BaseHTTPRequestHandler):
            def do_POST(self):
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                [asked] = (
                    [item["response"] for item in body] if isinstance(body, list) else [body["messages"][0]["content"]]
                )
                texts.put(asked)
                verdict = {"choices": [{"message": {"content": str(len(asked))}}]}
                self.send_response(200)
                self.end_headers()
                self.wfile.write(json.dumps([len(asked)] if isinstance(body, list) else verdict).encode())

            def log_message(self, *_):
                pass

        server = self.enterContext(ThreadingHTTPServer(("127.0.0.1", 0), Lengths))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.addCleanup(server.shutdown)
        source = source.replace("URL", f"http://127.0.0.1:{server.server_port}")
        Path("main.rlhf").write_text(self.PROGRAM.replace("SOURCE", source).replace("SAMPLING", sampling))
        return texts

    def test_first_request_comes_before_the_last_token(self):
        # Only a stop ends these runs: the last of 16 million tokens is far away when the first response has ended.
        for source in self.SOURCES:
            texts = self.serve(source, "min_tokens: 1000)[G: 4096, T: ..1000]")
            with open("main.rlhf", "a") as program:
                program.write("place slowly on cluster(gpus: 1) { roll on gpus(0, 1) { decode: 1 } }")
            words = [os.environ["RLHF_EXECUTABLE"], "run", "main.rlhf", "--threads=1", "--no-save", "--json"]
            with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as run:
                try:
                    while len(texts.get(timeout=300)) < 500:
                        pass
                finally:
                    run.send_signal(signal.SIGINT)
                events = list(map(json.loads, run.communicate()[0].splitlines()))
            self.assertEqual(events[-1]["iteration"], 0)

    def test_early_scores_reach_their_responses_and_equal_ones_are_judged_once(self):
        for index, source in enumerate(self.SOURCES):
            texts = self.serve(source, "top_k: 2)[G: 8, T: ..2]")
            self.train("main.rlhf", "--ranks=2", out=f"run{index}")
            self.assertEqual(read_lines(Path(f"run{index}/metrics.jsonl"))[0]["metrics"]["gap"], 0)

            responses = [sample["response"] for sample in read_lines(Path(f"run{index}/samples.jsonl"))]
            asked = [texts.get() for _ in range(texts.qsize())]
            self.assertLess(len(set(responses)), len(responses))
            self.assertCountEqual(asked, responses if "http(" in source else set(responses))


if __name__ == "__main__":
    unittest.main()
