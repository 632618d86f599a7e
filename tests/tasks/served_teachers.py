"""Teachers behind a server, and the sampler's likeliest tokens, with tiny models. `tasks.rs` starts these tests.

The server here speaks the routes of vLLM and SGLang with a distribution in closed form. tests/engines has the real servers.
"""

import itertools
import json
import math
import os
import shutil
import socket
import subprocess
import sys
import threading
import time
import unittest
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from unittest import mock

from compare import read_lines
from files import CHAT_TEMPLATE, SPECIAL_TOKENS, TOKENS
from runs import ROOT, SMALL, Scene, command, weights, write_rows

VOCABULARY = SPECIAL_TOKENS + TOKENS
# vLLM's limit, unless its context is over half as long.
MAX_DETOKENIZED = 131_072
PROGRAM = """
use std.kl { top_kl }
data rows = jsonl("rows.jsonl") { prompt: text, kind: text }
model policy = causal("./model", optim: adamw(1e-3, eps: 1e-3))
model teacher = causal("large/teacher", engine: vllm("URL", timeout: 60))
step over rows[B: 4], iterations: 2 {
  roll = generate(policy, prompt, min_tokens: 6)[G: 2, T: ..6]
  q = logp(teacher, roll)[V: 3]
  sampled = logp(teacher, roll)
  train policy {
    p = logp(policy, roll)[V]
    minimize mean(if kind == "math" then top_kl(q, p, V) + 0.1 * (logp(policy, roll) - sampled) ^ 2 else 0)
  }
}
"""


def teacher_logp(previous, token):
    """Each further id after the previous token is half as likely."""
    return -math.log(2) * ((token - previous - 1) % len(VOCABULARY) + 1)


class Teacher(BaseHTTPRequestHandler):
    def do_GET(self):
        self.reply(
            {"version": "0.35.0", "data": [card | {"max_model_len": self.server.context} for card in self.server.cards]}
        )

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path == "/detokenize":
            if len(request["tokens"]) > MAX_DETOKENIZED:
                return self.reply({"error": {"message": "This model's maximum context length is exceeded"}}, 400)
            # Only SGLang leaves special tokens out by default.
            texts = [self.server.vocabulary[token] for token in request["tokens"]]
            hidden = SPECIAL_TOKENS if request.get("skip_special_tokens", True) else []
            return self.reply({"prompt": "".join(texts), "text": "".join(text for text in texts if text not in hidden)})
        if self.path == "/tokenize":
            return self.reply({"tokens": self.server.chat_prompt}, 200 if self.server.chat_prompt else 404)

        ids = request.get("prompt") or request["input_ids"]
        k = request.get("prompt_logprobs", request.get("top_logprobs_num"))
        if k > 20:
            return self.reply({"error": {"message": f"Requested prompt logprobs of {k}, which is too many"}}, 400)
        if len(ids) > 2:
            time.sleep(self.server.delay)
            if self.server.outages:
                self.server.outages -= 1
                return self.reply({}, 503)
            if self.server.odd_replies:
                return self.reply(self.server.odd_replies.pop())
            self.server.scored.append(ids)
            self.server.cards = self.server.later_cards or self.server.cards

        def position(previous, token):
            listed = [token, *((previous + rank) % len(VOCABULARY) for rank in range(k, 0, -1))]
            return {str(each): {"logprob": teacher_logp(previous, each)} for each in listed}

        if self.path == "/generate":
            ids = ids[request["logprob_start_len"] :]
            pairs = list(itertools.pairwise(ids))
            own = [[None, ids[0], None], *([teacher_logp(*pair), pair[1], None] for pair in pairs)]
            top = [[[entry["logprob"], int(token), None] for token, entry in position(*pair).items()] for pair in pairs]
            return self.reply({"meta_info": {"input_token_logprobs": own, "input_top_logprobs": [None, *top]}})
        return self.reply({"choices": [{"prompt_logprobs": [None, *map(position, ids, ids[1:])]}]})

    def reply(self, content, status=200):
        body = json.dumps(content).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class WithServer(Scene):
    def setUp(self):
        super().setUp()
        self.server = self.enterContext(ThreadingHTTPServer(("127.0.0.1", 0), Teacher))
        self.server.handle_error = lambda *_: None
        vars(self.server).update(vocabulary=VOCABULARY, context=100, scored=[], outages=0, delay=0, odd_replies=[])
        vars(self.server).update(cards=[{"id": "large/teacher"}], later_cards=None, chat_prompt=None)
        threading.Thread(target=self.server.serve_forever, daemon=True).start()
        self.addCleanup(self.server.shutdown)

        self.url = f"http://127.0.0.1:{self.server.server_port}"
        write_rows("rows.jsonl", [{"prompt": f"{row}is", "kind": ["math", "law"][row % 2]} for row in range(4)])
        self.write()

    def write(self, old="", new=""):
        Path("job.rlhf").write_text(PROGRAM.replace(old, new).replace("URL", self.url))

    def failure(self, *words):
        code, output = command(*words)
        self.assertEqual(code, 1, output)
        return " ".join(output.replace("│", " ").split())


class Served(WithServer):
    def test_scores_are_the_servers_and_only_its_rows_are_sent(self):
        self.train("job.rlhf")
        self.assertEqual(len(self.server.scored), 2 * 2 * 2)

        self.server.scored.clear()
        self.write("  }\n}", "  }\n  log sampled: sum(sampled), mass: mean(sum(exp(q), V))\n}")
        metrics = self.train("job.rlhf", "--iterations=1", out="logged").metrics[0]
        expected = sum(sum(map(teacher_logp, ids[-7:], ids[-6:])) for ids in self.server.scored)
        self.assertEqual(len(self.server.scored), 4 * 2)
        self.assertAlmostEqual(metrics["sampled"], expected, places=3)
        self.assertAlmostEqual(metrics["mass"], 7 / 8, places=6)

    def test_numbers_are_the_same_when_other_ranks_sample_or_a_rank_has_no_row(self):
        expected = self.train("job.rlhf").metrics
        apart = (
            "place p on cluster(nodes: 1, gpus: 3) {\n roll on gpus(0, 1)\n train policy on gpus(1, 3) { tp: 2 }\n}\n"
        )
        Path("apart.rlhf").write_text(Path("job.rlhf").read_text() + apart)
        for words in (["job.rlhf", "--layout=d3"], ["apart.rlhf"]):
            for step, wanted in zip(self.train(*words, out=words[0][:-5]).metrics, expected, strict=True):
                for name in ("policy.loss", "policy.grad_norm"):
                    self.assertAlmostEqual(step[name], wanted[name], delta=1e-5 * wanted[name])

    def test_distill_takes_a_url_and_never_reads_the_teachers_checkpoint(self):
        words = ["distill", *SMALL, "steps=1", "teacher_at=large/teacher", f"teacher_url={self.url}"]
        untrained = weights(self.train(*words, "lr=0", out="untrained"))
        run = self.train(*words)
        self.assertTrue(weights(run) != untrained)
        self.assertGreater(run.evals[0]["held_kl"], 0)

        _, output = command("check", *words, "k=32")
        self.assertRegex(output, r"\n  vllm serve large/teacher .*--max-logprobs 32 .*--port \d+\n")
        self.assertIn("sglang.launch_server --model-path large/teacher", command("check", *words, "server=sglang")[1])
        self.assertIn("unless it has `--max-logprobs`", self.failure("run", *words, "k=32", "--out=many"))

    def test_run_waits_out_an_outage_and_follows_a_server_that_has_moved(self):
        self.server.outages = 2
        expected = weights(self.train("job.rlhf", out="whole"))

        with socket.create_server(("127.0.0.1", 0)) as silent:
            self.write("URL", f"http://127.0.0.1:{silent.getsockname()[1]}")
            with mock.patch.dict(os.environ, RLHF_SERVERS_TEACHER=self.url):
                self.train("job.rlhf", "--iterations=1")
                self.assertTrue(weights(self.train("job.rlhf", "--continue")) == expected)

    def test_faults_of_a_server_are_named(self):
        self.server.vocabulary = [{"b": "B"}.get(token, token) for token in VOCABULARY]
        said = self.failure("run", "job.rlhf", "--out=foreign")
        self.assertIn('has another vocabulary: its token 6 is "B", and the run\'s is "b"', said)
        self.assertNotIn("loading policy", said)

        vars(self.server).update(vocabulary=VOCABULARY, context=8)
        self.assertIn("has a context of 8 tokens, and cannot score 9", self.failure("run", "job.rlhf", "--out=short"))

        vars(self.server).update(context=100, delay=30)
        self.write("timeout: 60", "timeout: 1")
        self.assertIn("`timeout:` sets the seconds", self.failure("run", "job.rlhf", "--out=slow"))

        self.server.server_close()
        self.assertIn("check that it is running", self.failure("run", "job.rlhf", "--out=down"))

    def test_check_refuses_what_a_server_cannot_do(self):
        for old, new, expected in [
            ("[V: 3]", "[V]", "a server returns only its own likeliest tokens"),
            ("min_tokens: 6", "temperature: 0.7", "cannot score at temperature 0.7"),
            ("min_tokens: 6", "top_k: 4, renormalize: true", "cannot renormalize"),
            ("min_tokens: 6", 'engine: vllm("URL")', "whose weights sampling would replace"),
            ("sampled = logp(teacher", "sampled = entropy(teacher", "has no `entropy`"),
            ("generate(policy", "generate(teacher", "only `logp` can call it"),
            ('teacher", engine', 'teacher", optim: adamw(1e-3), engine', "cannot be trained"),
            ("roll)[V: 3]", 'roll, engine: vllm("URL"))[V: 3]', "`engine:` belongs to the model"),
            ("logp(teacher, roll)[V: 3]", "roll.logp[V]", "a sampler stores only its own likeliest tokens"),
            ("logp(teacher, roll)[V: 3]", "roll.text[V: 3]", "`.text` introduces no axis"),
        ]:
            with self.subTest(new):
                self.write(old, new)
                self.assertIn(expected, self.failure("check", "job.rlhf", "--format=json"))


class Identity(WithServer):
    def test_check_refuses_an_adapter_and_names_its_merged_model(self) -> None:
        Path("expert-adapter").mkdir()
        config = {"peft_type": "LORA", "base_model_name_or_path": "./model"}
        Path("expert-adapter/adapter_config.json").write_text(json.dumps(config))
        self.write("large/teacher", "./expert-adapter")
        said = self.failure("check", "job.rlhf")
        self.assertRegex(said, "is an adapter.*merge it into its base")
        self.assertNotIn("vllm serve", said)

        shutil.copytree("model", "expert")
        self.assertIn("name the merged model `./expert`", self.failure("run", "job.rlhf", "--out=run"))

    def test_server_must_have_the_named_model_as_its_base(self) -> None:
        other = {"id": "small/teacher", "root": "small/teacher", "parent": None}
        self.server.cards = [other]
        said = self.failure("run", "job.rlhf", "--out=other")
        self.assertIn("serves `small/teacher`, but `teacher` is `large/teacher`", said)

        self.server.cards = [other, {"id": "expert", "root": "/models/large/teacher", "parent": "small/teacher"}]
        self.assertIn("as an adapter, and would score with its base", self.failure("run", "job.rlhf", "--out=adapter"))
        self.assertEqual(self.server.scored, [])

        for index, root in enumerate(["/models/large/teacher/", "/cache/models--large--teacher/snapshots/0a1b"]):
            self.server.cards = [{"id": "alias", "root": root}]
            self.train("job.rlhf", "--iterations=1", out=f"same-{index}")

        self.server.later_cards = [other]
        self.assertIn("serves `small/teacher`", self.failure("run", "job.rlhf", "--out=replaced"))

    def test_both_servers_give_the_same_scores_and_show_other_special_tokens(self) -> None:
        losses = []
        for kind in ("vllm", "sglang"):
            self.write("vllm(", f"{kind}(")
            self.server.vocabulary = VOCABULARY
            losses.append(self.train("job.rlhf", "--iterations=1", out=kind).metrics[0]["policy.loss"])

            self.server.vocabulary = [token.replace("im_end", "answer") for token in VOCABULARY]
            said = self.failure("run", "job.rlhf", f"--out=other-{kind}")
            self.assertIn('its token 2 is "<|answer|>", and the run\'s is "<|im_end|>"', said)
        self.assertEqual(losses[0], losses[1])

    def test_large_vocabulary_is_compared_to_its_end(self) -> None:
        words = [f"w{index}" for index in range(MAX_DETOKENIZED)]
        tokenizer = json.loads(Path("model/tokenizer.json").read_text())
        tokenizer["model"]["vocab"] |= {word: index for index, word in enumerate(words, len(VOCABULARY))}
        Path("model/tokenizer.json").write_text(json.dumps(tokenizer))

        self.server.vocabulary = [*VOCABULARY, *words[:-1], words[-1] + "s"]
        self.assertIn(f'and the run\'s is "{words[-1]}"', self.failure("run", "job.rlhf", "--out=run"))

    def test_other_template_is_found_by_the_server_or_in_a_local_checkpoint(self) -> None:
        def warns(teacher: str, out: str) -> bool:
            self.server.cards = [{"id": teacher}]
            words = ["distill", *SMALL, "steps=1", "prompts=rows.jsonl", f"teacher_url={self.url}"]
            code, output = command("run", *words, f"teacher_at={teacher}", "--threads=1", f"--out={out}")
            self.assertEqual(code, 0, output)
            return "reads prompts in the chat template of `student`" in output

        shutil.copytree("model", "other")
        Path("other/chat_template.jinja").write_text("x" + CHAT_TEMPLATE)
        self.assertTrue(warns("./other", "local"))

        own = ["<|im_start|>", *"u\u0120hello", "<|im_end|>", "<|im_start|>", *"a\u0120"]
        self.server.chat_prompt = [VOCABULARY.index(token) for token in own]
        self.assertFalse(warns("./other", "overridden"))
        self.server.chat_prompt.pop()
        self.assertTrue(warns("large/teacher", "remote"))


class Replies(WithServer):
    def test_aborted_reply_and_reported_error_are_retried_and_others_are_named(self) -> None:
        self.server.odd_replies = [{"choices": [{"finish_reason": "abort"}]}, {"error": {"message": "busy"}}]
        self.train("job.rlhf", "--iterations=1")
        self.assertEqual(len(self.server.scored), 2 * 2)

        for index, (reply, expected) in enumerate(
            [({"choices": [{}]}, "without the log-probabilities"), ({"text": "a"}, 'unexpected JSON: `{"text": "a"}`')]
        ):
            self.server.odd_replies = [reply]
            self.assertIn(expected, self.failure("run", "job.rlhf", f"--out=odd-{index}"))

    def test_candidates_of_the_prompt_take_little_memory(self) -> None:
        self.server.context = 2000
        write_rows("rows.jsonl", [{"prompt": "ab" * 750 + str(row), "kind": "math"} for row in range(4)])

        def peak_bytes(k: int) -> int:
            self.write("[V: 3]", f"[V: {k}]")
            words = [os.environ["RLHF_EXECUTABLE"], "run", "job.rlhf", "--iterations=1", "--threads=1", f"--out=k{k}"]
            with subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as run:
                _, status, usage = os.wait4(run.pid, 0)
            self.assertEqual(status, 0)
            return usage.ru_maxrss * (1 if sys.platform == "darwin" else 1024)

        candidates = 4 * 2 * 1500 * 20
        self.assertLess(peak_bytes(20) - peak_bytes(1), 100 * candidates)


class Sampler(Scene):
    def test_open_responses_keep_their_likeliest_tokens_and_grow_with_k(self):
        words = ["centered_grpo", *SMALL, "prompts=mine.csv", "score=reward.py:checksum", "steps=4", "lr=1e-2"]
        whole = self.train(*words, out="whole")
        self.assertGreater(whole.metrics[-1]["age"], 0)

        self.train(*words, "--iterations=2")
        self.assertTrue(weights(self.train(*words, "--continue")) == weights(whole))
        self.assertEqual(read_lines(Path("run/samples.jsonl")), read_lines(Path("whole/samples.jsonl")))

        self.train(*words, "--iterations=2", out="parent")
        code, output = command("run", "--from=parent", "k=7", "--out=branch", "--threads=1")
        self.assertEqual(code, 0, output)
        self.assertRegex(output, "anew: .*the responses in flight")

        def stored_bytes(k):
            self.train(*words, f"k={k}", "--iterations=1", out=f"k{k}")
            return sum(file.stat().st_size for file in Path(f"k{k}/resume-state").glob("*.safetensors"))

        one, two, three = map(stored_bytes, (10, 20, 30))
        self.assertAlmostEqual(three - two, two - one, delta=16)
        self.assertLessEqual(two - one, 8 * 10 * (3 * 4 * 8 * 8))

    def test_rank_that_only_trains_runs_alone(self):
        apart = "place p on cluster(nodes: 1, gpus: 2) {\n roll on gpus(0, 1)\n train policy on gpus(1, 2)\n}\n"
        Path("apart.rlhf").write_text((ROOT / "algorithms/centered_grpo.rlhf").read_text() + apart)
        code, output = command("run", "apart.rlhf", *SMALL, "steps=2", "--only-rank=1", "--out=alone")
        self.assertEqual(code, 0, output)


if __name__ == "__main__":
    unittest.main()
