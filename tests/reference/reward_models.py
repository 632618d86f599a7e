"""Holds `score` against transformers on the conversation as the reward model's own template and tokenizer render it.

python tests/reference/reward_models.py RLHF
"""

import json
import os
import shutil
import sys
import tempfile
import unittest
import zlib
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any

import torch
import transformers
from executable import call, read_metrics, read_samples, succeed
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

Json = dict[str, Any]

RLHF = Path(sys.argv[1]).resolve()
CHATML = (
    "{% for m in messages %}<turn>{{ m.role }}\n{{ m.content }}<end>\n{% endfor %}"
    "{% if add_generation_prompt %}<turn>assistant\n{% endif %}"
)
RATING = "<turn>rate this" + CHATML.replace("<end>\n", "<end>").replace("m.content", "m.content | trim")
LETTERS = "abcdefghijklmnopqrstuvwxyz\n▁"
QUESTIONS = ["say a word", "and another one"]
HEAD = """
data d = jsonl("rows.jsonl") { id: int, question: text, asked: chat, talk: chat, good: text, messages: chat, turns: chat }
model policy = causal("./policy")
"""
ECHO = "class Echo:\n def reset(self): return ' now'\n def step(self, text): return 'again', 0, False\n"
AGENT = """
import json, os, urllib.request
def ask(messages):
    body = json.dumps({"model": "policy", "messages": messages, "max_tokens": 6}).encode()
    headers = {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"], "Content-Type": "application/json"}
    request = urllib.request.Request(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body, headers)
    return [*messages, json.load(urllib.request.urlopen(request))["choices"][0]["message"]]
def run(question):
    first = ask([{"role": "user", "content": question}])
    ask([{"role": "user", "content": "an aside"}])
    return len(ask([*first, {"role": "user", "content": "again"}]))
"""


def user(text: str) -> Json:
    return {"role": "user", "content": text}


def assistant(text: str) -> Json:
    return {"role": "assistant", "content": text}


ROWS: list[Json] = [
    {
        "id": index,
        "question": question,
        "asked": [user(question)],
        "talk": [user("hi"), assistant("hello"), user(question), assistant("well")],
        "good": "a fine answer",
        "messages": [assistant("a fine answer")],
        "turns": [assistant("no"), user("please"), assistant("yes")],
    }
    for index, question in enumerate(QUESTIONS)
]


def write_model(name: str, template: str | None, merges: Sequence[str] = (), padding: str = "<pad>") -> None:
    """A tiny Llama whose tokenizer drops a leading space, as SentencePiece does. Merges shift all ids."""
    vocabulary = {token: i for i, token in enumerate([*merges, "<pad>", "<turn>", "<end>", *LETTERS])}
    backend = Tokenizer(models.BPE(vocabulary, [(pair[0], pair[1]) for pair in merges]))
    backend.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first")
    backend.decoder = decoders.Metaspace(prepend_scheme="first")
    backend.add_special_tokens(["<pad>", "<turn>", "<end>"])
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<end>", pad_token=padding)
    tokenizer.chat_template = template
    tokenizer.save_pretrained(name)

    sizes: Json = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
    ids: Json = {"bos_token_id": None, "eos_token_id": vocabulary["<end>"], "pad_token_id": vocabulary[padding]}
    config = transformers.LlamaConfig(vocab_size=len(vocabulary), initializer_range=0.15, **sizes, **ids)
    config.num_labels = 1
    kind = transformers.LlamaForCausalLM if name == "policy" else transformers.LlamaForSequenceClassification
    kind(config).save_pretrained(name)


@cache
def load(judge: str) -> tuple[Any, Any]:
    model = transformers.AutoModelForSequenceClassification.from_pretrained(judge)
    return transformers.AutoTokenizer.from_pretrained(judge), model


def render(judge: str, messages: list[Json]) -> str:
    return load(judge)[0].apply_chat_template(messages, tokenize=False)


def write_program(judge: str, body: str, items: str = "", options: str = "") -> None:
    model = f'model judge = scalar("./{judge}", per: response{options})'
    Path("p.rlhf").write_text(
        f"{HEAD}{model}\n{items}\nstep over d[B: 2], iterations: 2, shuffle: false {{\n{body}\n}}\n"
    )


def run(*flags: str) -> str:
    shutil.rmtree("run", ignore_errors=True)
    return succeed(RLHF, "run", "p.rlhf", "--out", "run", "--threads", "1", "--iterations", "1", *flags).stderr


def sampling(arguments: str = "chat(question)", scoring: str = "") -> str:
    """A step whose metric weighs each score by its position, so that a permutation shows."""
    return f"""roll = generate(policy, {arguments})[G: 8, T: ..24]
    s = score(judge, roll{scoring})
    log s: sum(s * (1 + 8 * id + index(G)))"""


def answering(column: str, limit: int = 64) -> str:
    return f"gold = answer(asked, {column})[T: ..{limit}]\ns = score(judge, gold)\nlog s: sum(s * (1 + id))"


def sampled_chats() -> list[list[Json]]:
    return [[user(QUESTIONS[sample["row"]]), assistant(sample["response"])] for sample in read_samples("run")]


def written_chats(column: str = "messages") -> list[list[Json]]:
    return [[user(row["question"]), *row[column]] for row in ROWS]


def remove_key(path: Path, key: str) -> None:
    """Makes a file what release 0.3 wrote."""
    entries = json.loads(path.read_text())
    del entries[key]
    path.write_text(json.dumps(entries))


class Scores(unittest.TestCase):
    def assert_texts(self, judge: str, texts: list[str]) -> None:
        tokenizer, model = load(judge)
        scores = [model(torch.tensor([tokenizer.encode(text)])).logits.item() for text in texts]
        expected = sum(weight * score for weight, score in enumerate(scores, 1))
        self.assertAlmostEqual(read_metrics("run")[-1]["s"], expected, delta=3e-5 * len(texts))

    def assert_chats(self, judge: str, chats: list[list[Json]]) -> None:
        self.assert_texts(judge, [render(judge, chat) for chat in chats])

    def test_score_handles_finished_and_truncated_responses_in_any_template(self) -> None:
        for judge in "same", "rating", "other", "padded":
            with self.subTest(judge):
                write_program(judge, sampling())
                run()
                self.assertEqual({sample["finished"] for sample in read_samples("run")}, {True, False})
                self.assert_chats(judge, sampled_chats())

    def test_score_works_on_two_ranks(self) -> None:
        write_program("other", sampling())
        for layout in "d2", "t2", "p2":
            run("--layout", layout)
            self.assert_chats("other", sampled_chats())

    def test_score_works_against_fake_peers(self) -> None:
        write_program("other", sampling())
        self.assertIn("fake peers", run("--layout", "d3t2", "--only-rank", "1"))

    def test_plain_text_keeps_its_first_space_and_gets_the_end_token(self) -> None:
        for judge in "other", "bare":
            write_program(judge, sampling('question, prefix: " a"'))
            run()
            self.assert_texts(judge, [f"{a['content']} {b['content']}<end>" for a, b in sampled_chats()])

    def test_score_handles_a_multi_turn_prompt_with_a_prefilled_answer(self) -> None:
        write_program("other", sampling('talk, prefix: " a"'))
        run()
        samples = read_samples("run")
        self.assert_chats("other", [[*s["prompt"][:-1], assistant("well " + s["response"])] for s in samples])

    def test_score_accepts_another_prompt(self) -> None:
        write_program("other", sampling(scoring=', prompt: chat("judge " + question)'))
        run()
        self.assert_chats("other", [[user("judge " + a["content"]), b] for a, b in sampled_chats()])

    def test_episodes_end_with_the_last_turn_of_the_model(self) -> None:
        Path("echo.py").write_text(ECHO)
        env = 'env echo() = python("echo.py:Echo", turns: 3, timeout: 60, workers: 1)'
        write_program("other", sampling('chat(question), with: echo(), stop: ["a", "b"]'), env)
        run("--layout", "d2")
        chats = [sample["prompt"] + sample["messages"] for sample in read_samples("run")]
        self.assertGreater(max(map(len, chats)), 5)
        self.assert_chats("other", [chat[:-1] if chat[-1]["role"] == "user" else chat for chat in chats])

    def test_agents_are_scored_on_the_thread_of_their_last_turn(self) -> None:
        Path("app.py").write_text(AGENT)
        env = 'env app(question: text) = agent("app.py:run", turns: 3, timeout: 60, workers: 2)'
        write_program("other", sampling("with: app(question)"), env)
        run()
        samples = read_samples("run")
        self.assertEqual([message["thread"] for message in samples[0]["messages"]], [0, 1, 1, 0, 0])
        self.assert_chats("other", [[*s["prompt"], s["messages"][0], *s["messages"][3:]] for s in samples])

    def test_score_handles_answers_shared_with_the_policy(self) -> None:
        for column, messages in ("good", "messages"), ("messages", "messages"), ("turns", "turns"):
            write_program("other", answering(column) + "\nlp = logp(policy, gold)\nlog lp: mean(lp)")
            run()
            self.assert_chats("other", written_chats(messages))

    def test_score_handles_truncated_answers(self) -> None:
        write_program("same", answering("good", limit=6))
        run()
        self.assert_chats("same", [[user(question), assistant("a fine")] for question in QUESTIONS])

        write_program("same", answering("turns", limit=13))
        run()
        self.assert_texts("same", [render("same", chat).split("ase<end>")[0] for chat in written_chats("turns")])

    def test_training_and_scoring_read_the_same_tokens(self) -> None:
        for body, chats in (answering("good"), written_chats), (sampling(), sampled_chats):
            rollout, scoring = body.split("\n", 1)
            write_program(
                "other", f"{rollout}\ntrain judge {{\n{scoring}\nminimize mean(s)\n}}", options=", optim: adamw(1e-3)"
            )
            run("--layout", "d2")
            self.assert_chats("other", chats())

    def test_saved_models_score_at_the_position_used_in_training(self) -> None:
        body = "gold = answer(chat(question), good)[T: ..64]\ntrain judge { minimize mean(score(judge, gold)) }"
        write_program("policy", body, options=", optim: adamw(1e-3), lora: { rank: 2 }")
        run()
        shutil.copytree("run", "saved")

        for judge, file in ("saved/judge", "config.json"), ("saved/judge-adapter", "tokenizer_config.json"):
            write_program(judge, sampling())
            self.assertNotIn("0.3 or earlier", run())
            self.assert_chats("saved/judge", sampled_chats())

            remove_key(Path(judge, file), "rlhf_score_at")
            self.assertIn("0.3 or earlier", run())
            self.assert_texts("saved/judge", [render("same", chat).removesuffix("\n") for chat in sampled_chats()])

    def test_runs_of_earlier_releases_resume_at_the_end_token(self) -> None:
        body = answering("good") + "\ntrain actor { minimize -mean(logp(actor, gold)) }"
        write_program("same", body, 'model actor = causal("./policy", optim: adamw(1e-3))')
        run()

        job = Path("run/resume-state/job.json")
        remove_key(job, "renders_for_scores")
        index = json.loads(job.with_name("index.json").read_text())
        index["files"][job.name] = {"bytes": job.stat().st_size, "crc32": zlib.crc32(job.read_bytes())}
        job.with_name("index.json").write_text(json.dumps(index))

        done = call(RLHF, "run", "--resume", "run")
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assert_texts("same", [render("same", chat).removesuffix("\n") for chat in written_chats()])

    def test_another_tokenizer_is_refused_without_a_template_and_for_steps(self) -> None:
        steps = 'roll = generate(policy, question)[T: ..8]\nparts = split(roll, "a")[S: ..3]\ns = score(judge, parts)\nlog s: mean(s)'
        for judge, body in ("bare", sampling()), ("other", steps):
            write_program(judge, body)
            done = call(RLHF, "run", "p.rlhf")
            self.assertIn("M120", done.stdout + done.stderr)

    def test_untrained_head_is_refused_and_missing_template_warns(self) -> None:
        write_program("policy", sampling())
        self.assertIn("D315", call(RLHF, "run", "p.rlhf").stderr)
        write_program("base", sampling())
        self.assertIn("has no chat template", run())


if __name__ == "__main__":
    torch.manual_seed(0)
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as scratch:
        os.chdir(scratch)
        Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in ROWS))
        write_model("policy", CHATML)
        write_model("same", CHATML)
        write_model("rating", RATING)
        write_model("padded", RATING, padding="<end>")
        write_model("other", RATING, merges=["▁a", "er", "an", *("\n" + letter for letter in "abcdefgh")])
        write_model("base", None)
        write_model("bare", None, merges=["▁a"])
        unittest.main(argv=[sys.argv[0], *sys.argv[2:]])
