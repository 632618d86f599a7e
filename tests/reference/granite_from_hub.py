"""Runs ibm-granite/granite-4.0-350m by its id, and compares it with transformers.

Compared are the log-probabilities of answers, greedy text, and a tool episode in the model's own template. In bf16,
the distance from transformers' f32 may be at most twice that of transformers' own bf16. It downloads 700 MB once.

    python tests/reference/granite_from_hub.py RLHF
"""

import inspect
import json
import sys
import tempfile
from pathlib import Path

import torch
from executable import read_metrics, read_samples, succeed
from transformers import AutoModelForCausalLM, AutoTokenizer

MODEL = "ibm-granite/granite-4.0-350m"
ROWS = [
    ("What is the capital of Australia?", "The capital of Australia is Canberra, not Sydney."),
    ("Write one line of Python that reverses s.", "You can slice it with a negative step: `s[::-1]`."),
    ("Why is the sky blue?", "Air scatters short wavelengths of sunlight more than long ones."),
]
GREEDY_TOKENS = 16
SCORING = """
data rows = jsonl("rows.jsonl") { question: text, answer: text }
model policy = causal("MODEL", dtype: DTYPE)
step over rows[B: 1], iterations: 3, shuffle: false {
  gold = answer(chat(question), answer)[W: ..64]
  lp = logp(policy, gold)
  best = generate(policy, chat(question), temperature: 0)[T: ..TOKENS]
  drawn = generate(policy, chat(question))[U: ..TOKENS]
  again = logp(policy, drawn)
  log total: sum(lp), length: mean(len(best, T)), drift: max(abs(again - drawn.logp))
}
"""
QUESTION = "What is 1234 times 5678? Use the tool."
EPISODE = """
data rows = jsonl("task.jsonl") { question: text }
env calculator() = python("tools.py:multiply", turns: 2, timeout: 60)
model policy = causal("MODEL")
step over rows[B: 1], iterations: 1 {
  play = generate(policy, chat(question), temperature: 0, with: calculator())[T: ..96]
  log turns: mean(play.turns), total: sum(play.logp)
}
"""


def multiply(a: int, b: int) -> int:
    """Multiplies two integers.

    Args:
        a: The first factor.
        b: The second factor.
    """
    return a * b


def run(rlhf, folder, name, program):
    """The metrics of each iteration, and the samples."""
    (folder / f"{name}.rlhf").write_text(program.replace("MODEL", MODEL).replace("TOKENS", str(GREEDY_TOKENS)))
    succeed(rlhf, "run", f"{name}.rlhf", "--out", name, "--threads", str(torch.get_num_threads()), cwd=folder)
    return read_metrics(folder / name), read_samples(folder / name)


class Reference:
    """The model in transformers."""

    def __init__(self, dtype):
        self.tokenizer = AutoTokenizer.from_pretrained(MODEL)
        self.model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=dtype).eval()

    def prompt(self, messages, tools=None):
        return self.tokenizer.apply_chat_template(messages, tools=tools, add_generation_prompt=True)["input_ids"]

    def logp(self, prompt, response):
        logits = self.model(torch.tensor([prompt + response]), use_cache=False).logits[0, len(prompt) - 1 : -1]
        return logits.float().log_softmax(-1).gather(1, torch.tensor(response)[:, None])[:, 0]

    def answers(self):
        """The log-probability of each token of each answer."""
        end = [self.tokenizer.eos_token_id]
        return [self.logp(self.prompt([user(q)]), self.tokenizer.encode(a) + end) for q, a in ROWS]

    def greedy(self, prompt, count):
        tokens = self.model.generate(torch.tensor([prompt]), max_new_tokens=count, do_sample=False)[0, len(prompt) :]
        return self.tokenizer.decode(tokens[tokens != self.tokenizer.eos_token_id])


def user(text):
    return {"role": "user", "content": text}


def largest_gap(totals, exact):
    return max(abs(total - logp.sum().item()) for total, logp in zip(totals, exact, strict=True))


def compare_f32(rlhf, folder, reference, exact):
    metrics, samples = run(rlhf, folder, "f32", SCORING.replace("DTYPE", "f32"))
    gap = largest_gap([line["total"] for line in metrics], exact)
    ours = [sample["response"] for sample in samples if sample["call"] == "best"]
    theirs = [reference.greedy(reference.prompt([user(question)]), GREEDY_TOKENS) for question, _ in ROWS]
    print(f"f32: sums of log-probabilities differ by {gap:.1e}; greedy text {ours}")
    assert gap < 2e-3 and ours == theirs, theirs


def compare_episode(rlhf, folder, reference):
    [metrics], [sample] = run(rlhf, folder, "episode", EPISODE)
    print("episode:", json.dumps(sample["messages"]))
    call = {"type": "function", "function": {"name": "multiply", "arguments": {"a": 1234, "b": 5678}}}
    result = {"role": "tool", "content": str(1234 * 5678)}
    messages = [user(QUESTION), {"role": "assistant", "content": "", "tool_calls": [call]}, result]
    assert metrics["turns"] == 2
    assert [message["content"] for message in sample["messages"] if message["role"] == "tool"] == [result["content"]]
    assert sample["response"] == reference.greedy(reference.prompt(messages, [multiply]), 64)


def compare_bf16(rlhf, folder, exact):
    metrics, _ = run(rlhf, folder, "bf16", SCORING.replace("DTYPE", "bf16"))
    rounded = Reference(torch.bfloat16).answers()
    ours = largest_gap([line["total"] for line in metrics], exact)
    theirs = largest_gap([logp.sum().item() for logp in rounded], exact)
    token = (torch.cat(rounded) - torch.cat(exact)).abs().max().item()
    drift = max(line["drift"] for line in metrics)
    print(f"bf16: sums are {ours:.2f} from f32, and {theirs:.2f} in transformers, where one token is {token:.2f} off;")
    print(f"      sampling and scoring differ by {drift:.2f} at most")
    assert ours < 2 * theirs


def main(rlhf):
    with tempfile.TemporaryDirectory() as name, torch.no_grad():
        folder = Path(name)
        (folder / "rows.jsonl").write_text("\n".join(json.dumps({"question": q, "answer": a}) for q, a in ROWS))
        (folder / "task.jsonl").write_text(json.dumps({"question": QUESTION}))
        (folder / "tools.py").write_text(inspect.getsource(multiply))
        reference = Reference(torch.float32)
        exact = reference.answers()
        compare_f32(rlhf, folder, reference, exact)
        compare_episode(rlhf, folder, reference)
        compare_bf16(rlhf, folder, exact)


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
