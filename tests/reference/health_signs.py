"""Holds the signs of health against transformers and PyTorch, on the same batch."""

import contextlib
import tempfile
import unittest
from pathlib import Path

import rlhf
import torch
from files import FIXTURES, write_checkpoint
from transformers import AutoModelForCausalLM, AutoTokenizer

GROUP = 3
# A user's own algorithm, without the library's functions. `used` are the responses in its loss.
PROGRAM = """
param passes: int = 1
data rows = range(6) {{ n: int }}
model policy = causal("./model", optim: adamw(3e-3))

step over rows[B: 6], iterations: 1 {{
  roll = generate(policy, "row " + text(n), temperature: 0.8, stop: ["a"])[G: 3, T: ..6]
  r = if n < 2 then 1 else chars(roll.text) % 3
  adv = r - mean(r, G)
  used = ({used}) and index(G) >= 0
  {selection}
  train policy, epochs: passes {{
    lp = logp(policy, roll)
    ratio = exp(lp - roll.logp)
    near = clamp(ratio, 0.9, 1.2)
    minimize {loss}
  }}
  log reward: mean(r), used: mean(used)
}}
"""
SURROGATE = "max(-adv * ratio, -adv * near)"


def train(program, ranks=1, **params):
    return rlhf.run(program, ranks=ranks, quiet=True, options={"threads": 1, "inspect": 1}, **params).wait()


@torch.no_grad()
def log_probabilities(folder, batch):
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    tokenizer = AutoTokenizer.from_pretrained("model")
    ids = torch.tensor([token["id"] for token in batch.tokens]).split([row["length"] for row in batch.responses])
    parts = []
    for response, tokens in zip(batch.responses, ids, strict=True):
        prompt = torch.tensor(tokenizer(f"row {response['row']}").input_ids)
        logits = model(torch.cat([prompt, tokens])[None]).logits[0, len(prompt) - 1 : -1]
        parts.append((logits / 0.8).log_softmax(-1).gather(1, tokens[:, None])[:, 0])
    return torch.cat(parts)


def column(rows, name):
    return torch.tensor([row[name] for row in rows], dtype=torch.float64)


class Signs(unittest.TestCase):
    def setUp(self):
        self.enterContext(contextlib.chdir(self.enterContext(tempfile.TemporaryDirectory())))
        write_checkpoint(FIXTURES / "llama-tied-gqa", Path("model"), {})

    def check_policy(self, loss, used="n >= 0", selection="", ranks=1, has_weight=lambda row: True):
        program = PROGRAM.format(loss=loss, used=used, selection=selection)
        # The second pass of one run begins with the weights that the other has saved.
        once = train(program)
        (logged,) = train(program, ranks, passes=2).metrics
        batch = once.batches[0]
        old = log_probabilities("model", batch)
        ratio = (log_probabilities(once.checkpoints["policy"], batch) - old).exp()

        adv = column(batch.tokens, "adv")
        is_clipped = (ratio < 0.9) | (ratio > 1.2)
        if SURROGATE in loss:
            is_clipped = (ratio < 0.9) & (adv < 0) | (ratio > 1.2) & (adv > 0)
        is_clipped &= torch.tensor([has_weight(token["row"]) for token in batch.tokens])
        is_counted = (column(batch.tokens, "used") > 0) & ((adv != 0) | (SURROGATE in loss))
        expected = {
            "policy.clipped": is_clipped[is_counted].double().mean() / 2,
            "roll.entropy": -old.mean(),
            "roll.truncated": 1 - column(batch.responses, "finished").mean(),
            "roll.tied_groups": (column(batch.responses, "r").view(-1, GROUP).std(1) == 0).double().mean(),
        }
        # The record of a selection lacks the other responses.
        for name, value in list(expected.items())[: 1 if selection else None]:
            self.assertNotIn(value.item(), (0, 1), name)
            self.assertAlmostEqual(logged[name], value.item(), places=5, msg=name)

    def test_surrogate_on_three_ranks(self):
        self.check_policy(f"mean(mean({SURROGATE}, T))", ranks=3)

    def test_selected_rows_and_masked_responses(self):
        loss = f"mean(if index(G) > 0 then {SURROGATE} else 0, [D, G, T])"
        self.check_policy(loss, "n > 2 and index(G) > 0", "rows D = B where n > 2", ranks=2)

    def test_surrogate_with_weights_of_zero(self):
        # The share is the same whether those responses are left out, or computed for a `log`.
        for reader in ("", "\n    log all: mean(lp)"):
            self.check_policy(f"mean(n % 2 * {SURROGATE}, [B, G, T]){reader}", has_weight=lambda row: row % 2 == 1)

    def test_clipped_weight_of_cispo(self):
        self.check_policy("-mean(stop(near) * adv * lp)")

    def test_explained_variance_of_ppo(self):
        Path("reward.py").write_text("def score(response):\n    return len(response) % 3\n")
        sizes = {"batch": 4, "minibatch": 4, "group": GROUP, "passes": 1, "steps": 1, "limit": 6, "top_k": 20}
        rows = [{"prompt": f"row {row}"} for row in range(4)]
        run = train("ppo", 2, base="./model", prompts=rows, score="reward.py:score", **sizes)

        returns, values = (column(run.batches[0].tokens, name) for name in ("ret", "v"))
        expected = 1 - (returns - values).var() / returns.var()
        self.assertAlmostEqual(run.metrics[0]["critic.explained_variance"], expected.item(), places=5)
        self.assertEqual({"roll.entropy", "roll.surprisal"} & run.metrics[0].keys(), {"roll.surprisal"})


if __name__ == "__main__":
    unittest.main()
