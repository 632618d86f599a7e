"""Compares an update on a mixture with transformers and PyTorch: `mixture_step.py RLHF FIXTURES`.

One task has a single turn and a system message, and the other has an environment. Only the rows and the sampled tokens are taken
from the run. The contexts, the rewards, the loss and its gradient are computed anew.
"""

import json
import sys
import tempfile
from contextlib import chdir
from pathlib import Path
from typing import Any

import torch
from executable import read_metrics, succeed
from transformers import AutoModelForCausalLM, AutoTokenizer

sys.path.append(str(Path(__file__).resolve().parents[1] / "combinations"))
from files import write_checkpoint

BETA = 0.3
GROUP = 4
ROWS = 5
LIMITS = {"letters": 10, "game": 90}
START_OF_TURN = 1
END_OF_TURN = 2
LETTERS = f"""
param limit: int = {LIMITS["letters"]}
param system: text = "be brief"
data rows = jsonl("letters.jsonl") {{ question: text, weight: float }}
reward checksum(response: text) -> float = python("scores.py:checksum", timeout: 100, workers: 1)
fn prompt() = chat(question + "?")
fn score(roll: rollout) = weight * checksum(roll.text)
"""
GAME = f"""
param limit: int = {LIMITS["game"]}
data rows = jsonl("game.jsonl") {{ word: text }}
env game(word: text) = python("scores.py:Game", turns: 3, timeout: 100, workers: 1)
fn prompt() = chat("say it")
fn sampling() = {{ with: game(word) }}
"""
CODE = """
def checksum(response):
    return len(response.split()) + response.count("e")

class Game:
    def reset(self, word):
        self.word = word

    def step(self, text):
        return "no " + self.word, 0.5 * checksum(text), False
"""


def checksum(tokenizer: Any, ids: list[int]) -> int:
    """A response's text keeps the special tokens that neither start nor end a turn."""
    text = tokenizer.decode([token for token in ids if token not in (START_OF_TURN, END_OF_TURN)])
    return len(text.split()) + text.count("e")


def rendered(tokenizer: Any, *messages: tuple[str, str]) -> list[int]:
    chat = [{"role": role, "content": content} for role, content in messages]
    return tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_dict=False)


def replay(tokenizer: Any, row: int, ids: list[int]) -> tuple[list[int], list[int], float]:
    """The whole sequence of a response, the positions of its own tokens there, and its reward."""
    if row < ROWS:
        assert len(ids) <= LIMITS["letters"]
        prompt = rendered(tokenizer, ("system", "be brief"), ("user", f"what is {row}?"))
        return prompt + ids, list(range(len(prompt), len(prompt) + len(ids))), (row + 1) * checksum(tokenizer, ids)

    sequence = rendered(tokenizer, ("user", "say it"))
    positions = []
    reward = 0.0
    turn = []
    for at, token in enumerate(ids):
        positions.append(len(sequence))
        sequence.append(token)
        turn.append(token)
        if token == END_OF_TURN or at == len(ids) - 1:
            reward += 0.5 * checksum(tokenizer, turn)
            sequence += rendered(tokenizer, ("user", f"no one{row - ROWS}"))
            turn = []
    return sequence, positions, reward


def token_logps(model: Any, sequence: list[int], positions: list[int]) -> torch.Tensor:
    logps = torch.log_softmax(model(torch.tensor([sequence])).logits[0], -1)
    return logps[[at - 1 for at in positions], [sequence[at] for at in positions]]


def write_files(fixtures: Path) -> None:
    write_checkpoint(fixtures / "llama-tied-gqa", Path("model"), {})
    Path("model/generation_config.json").write_text(json.dumps({"eos_token_id": END_OF_TURN}))
    config = json.loads(Path("model/config.json").read_text())
    Path("model/config.json").write_text(json.dumps(config | {"eos_token_id": END_OF_TURN}))

    for name, text in {"letters.rlhf": LETTERS, "game.rlhf": GAME, "scores.py": CODE}.items():
        Path(name).write_text(text)
    letters = [{"question": f"what is {row}", "weight": row + 1} for row in range(ROWS)]
    Path("letters.jsonl").write_text("".join(json.dumps(row) + "\n" for row in letters))
    Path("game.jsonl").write_text("".join(json.dumps({"word": f"one{row}"}) + "\n" for row in range(ROWS)))


def main(rlhf: Path, fixtures: Path) -> None:
    write_files(fixtures)
    # After one update the policy differs from its reference, so both terms of the loss have a gradient.
    run = ["run", "--quiet", "--threads=1"]
    settings = ["base=./model", "batch=4", "steps=3", "lr=1e-2", f"beta={BETA}", f"group={GROUP}"]
    succeed(rlhf, *run, "grpo", "task=letters.rlhf,game.rlhf", "mix=1,1", *settings, "--out=run", "--iterations=1")
    policy, reference = (
        AutoModelForCausalLM.from_pretrained(path, dtype=torch.float64) for path in ("run/policy", "model")
    )
    succeed(rlhf, *run, "--resume=run", "--iterations=2", "--inspect=2", "--ranks=3")

    responses = json.loads(Path("run/inspect-2-policy.json").read_text())["rollouts"][0]["responses"]
    assert sum(response["row"] < ROWS for response in responses) == len(responses) / 2 == 2 * GROUP
    assert any(response["replies"] for response in responses), "no episode has a second turn"
    tokenizer = AutoTokenizer.from_pretrained("model")
    replayed = [replay(tokenizer, response["row"], response["ids"]) for response in responses]

    rewards = torch.tensor([reward for *_, reward in replayed], dtype=torch.float64).view(-1, GROUP)
    advantages = (rewards - rewards.mean(1, keepdim=True)) / (rewards.std(1, keepdim=True) + 1e-4)
    losses = []
    for (sequence, positions, _), advantage in zip(replayed, advantages.flatten(), strict=True):
        logp = token_logps(policy, sequence, positions)
        gap = token_logps(reference, sequence, positions).detach() - logp
        losses.append((BETA * (gap.exp() - gap - 1) - (logp - logp.detach()).exp() * advantage).mean())
    loss = torch.stack(losses).mean()
    loss.backward()
    norm = torch.cat([weight.grad.flatten() for weight in policy.parameters()]).norm()

    metrics = read_metrics(Path("run"), "step")[-1]
    for name, expected in {"reward": rewards.mean(), "policy.loss": loss, "policy.grad_norm": norm}.items():
        print(f"{name}: {metrics[name]:.8f}, and {expected.item():.8f} in PyTorch")
        assert abs(metrics[name] - expected.item()) <= 1e-5 * max(1, abs(expected.item())), name


if __name__ == "__main__":
    executable, fixture_folder = (Path(argument).resolve() for argument in sys.argv[1:])
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        main(executable, fixture_folder)
