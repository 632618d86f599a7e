"""Holds the advantages of `gdpo` against TRL's trainer, and those of `ppo` against GAE in PyTorch: `score_parts.py RLHF`."""

import contextlib
import itertools
import json
import os
import random
import runpy
import string
import sys
import tempfile
from pathlib import Path

import torch
from datasets import Dataset
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM
from trl import GRPOConfig, GRPOTrainer

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "setup/python"), str(ROOT / "tests/combinations")]
os.environ["RLHF_EXECUTABLE"] = sys.argv[1]

import rlhf
from files import FIXTURES, write_checkpoint

BATCH = 6
GROUP = 4
WEIGHTS = [1.0, -0.5, 2.0]
TURN_REWARDS = [0.5, -1.0, 2.0]
LAMBDA = 0.9
GAME = f"""
class Game:
    def reset(self):
        self.left = {TURN_REWARDS}

    def step(self, text):
        return "again", self.left.pop(0), not self.left

def bonus(response):
    return 0.25
"""
# Each letter ends a turn.
TASK = f"""
data games = range(12) {{ n: int }}
env game() = python("game.py:Game", turns: 3, timeout: 100, otherwise: 0, workers: 1)
fn prompt() = chat("go " + text(n))
fn sampling() = {{ with: game(), stop: {json.dumps(list(string.ascii_lowercase))} }}
"""


def recorded_batch(program, ranks, params):
    sizes = {"base": "./model", "batch": BATCH, "group": GROUP, "steps": 1}
    options = {"threads": 1, "inspect": 1}
    return rlhf.run(program, ranks=ranks, quiet=True, options=options, **sizes, **params).wait().batches[0]


def write_rewards():
    """Three rewards of different units, which depend on a response's position alone. Response 5 has no score."""
    rng = random.Random(0)
    text = ""
    for name, unit in zip("abc", [1, 100, 0.1], strict=True):
        scores = [None if at == 5 or rng.random() < 0.2 else unit * rng.randrange(5) for at in range(BATCH * GROUP)]
        text += f"def {name}(completions, **kwargs):\n    return {scores}[:len(completions)]\n"
    Path("reward.py").write_text(text)


def trl_advantages(rows):
    tokenizer = AutoTokenizer.from_pretrained(os.environ["RLHF_SMOLLM2"], padding_side="left")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    config = GRPOConfig(
        "trl",
        per_device_train_batch_size=BATCH * GROUP,
        num_generations=GROUP,
        max_completion_length=2,
        max_steps=1,
        reward_weights=WEIGHTS,
        multi_objective_aggregation="normalize_then_sum",
        use_cpu=True,
        bf16=False,
        report_to=[],
        save_strategy="no",
    )
    trainer = GRPOTrainer(
        LlamaForCausalLM(LlamaConfig(vocab_size=len(tokenizer), **sizes)),
        reward_funcs=[runpy.run_path("reward.py")[name] for name in "abc"],
        args=config,
        train_dataset=Dataset.from_list(rows),
        processing_class=tokenizer,
    )
    trainer.train()
    return torch.tensor(list(trainer._logs["advantages"]))


def compare_gdpo():
    write_rewards()
    rows = [{"prompt": f"row {row}"} for row in range(BATCH)]
    expected = trl_advantages(rows)

    params = {"prompts": rows, "score": "reward.py:a,reward.py:b,reward.py:c", "weights": WEIGHTS}
    for ranks in [1, 3]:
        batch = recorded_batch("gdpo", ranks, params | {"brevity": 0, "limit": 4})
        error = (torch.tensor([row["adv"] for row in batch.responses]).nan_to_num() - expected).abs().max()
        print(f"gdpo, {ranks} ranks: {error:.1e} from TRL")
        # TRL adds 1e-4 to the deviation of the batch.
        assert error < 1e-4 * expected.abs().max()


def gae(tokens):
    """The advantages of one episode under `weights=2,1`, from its tokens' turns and the critic's values."""
    rewards = torch.zeros(len(tokens), dtype=torch.float64)
    turn_ends = [at for at, token in enumerate(tokens[:-1]) if token["turn"] != tokens[at + 1]["turn"]] + [-1]
    rewards[turn_ends] = 2 * torch.tensor(TURN_REWARDS, dtype=torch.float64)
    rewards[-1] += 0.25

    values = torch.tensor([token["v"] for token in tokens] + [0], dtype=torch.float64)
    advantages = rewards + values[1:] - values[:-1]
    for at in reversed(range(len(tokens) - 1)):
        advantages[at] += LAMBDA * advantages[at + 1]
    return advantages


def compare_ppo():
    Path("game.py").write_text(GAME)
    Path("game.rlhf").write_text(TASK)
    # The copy also records the turn of each token.
    program = (ROOT / "algorithms/ppo.rlhf").read_text()
    Path("mine.rlhf").write_text(
        program.replace("  log score:", "  turn = 1 + roll.turn\n  log turn: mean(turn), score:")
    )

    params = {"task": "game.rlhf", "score": "task,game.py:bonus", "weights": "2,1", "beta": 0, "lambda": LAMBDA}
    for ranks in [1, 3]:
        tokens = recorded_batch("mine.rlhf", ranks, params | {"limit": 64, "minibatch": BATCH}).tokens
        episodes = itertools.groupby(tokens, key=lambda token: (token["row"], token["sample"]))
        expected = torch.cat([gae(list(episode)) for _, episode in episodes])
        error = (torch.tensor([token["adv"] for token in tokens]) - expected).abs().max()
        print(f"ppo, {ranks} ranks: {error:.1e} from PyTorch, over {len(tokens)} tokens")
        assert error < 1e-5


with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
    write_checkpoint(FIXTURES / "llama-tied-gqa", Path("model"), {})
    compare_ppo()
    compare_gdpo()
