"""Random checkpoints with the properties that the cases need, and text for their tokenizer."""

import json
import math
import random
from collections.abc import Iterable
from copy import deepcopy
from pathlib import Path

import torch
from bench.dry_card.models import VACANT_IDS
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import AutoConfig, AutoModelForCausalLM

from .trial import Json, Trial

FOLDER = Path("model")
END = 2

# Two layers of Qwen2.5-0.5B.
DEFAULT_CONFIG: Json = {
    "model_type": "qwen2",
    "num_hidden_layers": 2,
    "vocab_size": 151_936,
    "hidden_size": 896,
    "intermediate_size": 4864,
    "num_attention_heads": 14,
    "num_key_value_heads": 2,
    "max_position_embeddings": 131_072,
    "rope_parameters": {"rope_type": "default", "rope_theta": 1e6},
    "tie_word_embeddings": False,
    "bos_token_id": 1,
    "eos_token_id": END,
    "pad_token_id": None,
}
TINY_CONFIG: Json = {
    "vocab_size": 1024,
    "hidden_size": 128,
    "intermediate_size": 128,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
}


class RandomModel:
    """A model of transformers, which a case edits and then saves for rlhf."""

    def __init__(self, trial: Trial, config: Json, tiny_config: Json | None = None) -> None:
        # transformers edits the nested `rope_parameters`.
        config = deepcopy(DEFAULT_CONFIG) | config | trial.sized({}, TINY_CONFIG | (tiny_config or {}))
        self.token_count: int = config["vocab_size"] - VACANT_IDS
        self.random = random.Random(0)

        torch.manual_seed(0)
        with torch.device(trial.torch_device):
            self.network = AutoModelForCausalLM.from_config(
                AutoConfig.for_model(**config), attn_implementation="eager", experts_implementation="eager"
            )
        self.network.eval().requires_grad_(False)
        self.embedding = self.network.model.embed_tokens.weight
        self.head = self.network.lm_head.weight
        self.layers = self.network.model.layers

        # With these scales each block adds as much to the residual as the embedding, so a fault in any of them shows.
        for name, matrix in self.network.named_parameters():
            if matrix is self.embedding:
                matrix.normal_()
            elif matrix.dim() > 1:
                sharpness = 2 if matrix is self.head or "q_proj" in name else 1
                matrix.normal_(std=sharpness / math.sqrt(matrix.shape[-1]))

    def tokens(self, count: int) -> list[int]:
        """Random tokens, none of which is special."""
        return self.random.choices(range(END + 1, self.token_count), k=count)

    def end_responses_after(self, mean_tokens: int) -> None:
        """Gives the end token a probability of about 1 / `mean_tokens`, through a feature that all tokens have."""
        self.embedding[:, -1] = 16
        self.head[:, -1] = 0
        self.head[END] = 0

        ids = torch.tensor([self.tokens(64)], device=self.head.device)
        hidden = self.network.model(ids, use_cache=False).last_hidden_state
        end_logit = (hidden @ self.head.T).logsumexp(-1).mean() - math.log(mean_tokens)
        self.head[END, -1] = end_logit / hidden[..., -1].mean()

    def fix_routes(self) -> int:
        """Divides the experts into teams, and routes token t to team t modulo their number, which it returns.

        The margins are so wide that rounding cannot change a route.
        """
        team_size: int = self.network.config.num_experts_per_tok
        teams: int = self.network.config.num_experts // team_size
        one_hot = torch.eye(teams, device=self.head.device)
        self.embedding[:, :teams] = 24 * one_hot[torch.arange(len(self.embedding), device=one_hot.device) % teams]
        for layer in self.layers:
            layer.mlp.gate.weight[:, :teams] = 2 * one_hot.repeat_interleave(team_size, dim=0)
        return teams

    def save(self) -> None:
        """Writes the checkpoint in bf16, with a token for each word. The weights are freed."""
        self.network.bfloat16().save_pretrained(FOLDER)
        del self.network, self.embedding, self.head, self.layers

        tokenizer = Tokenizer(models.WordLevel({word(token): token for token in range(self.token_count)}, word(0)))
        tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
        tokenizer.save(str(FOLDER / "tokenizer.json"), pretty=False)
        settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": word(END)}
        (FOLDER / "tokenizer_config.json").write_text(json.dumps(settings))


def word(token: int) -> str:
    return f"w{token:06}"


def text_of(tokens: Iterable[int]) -> str:
    """Each word follows a space, so that a prompt and its completion can be joined."""
    return "".join(" " + word(token) for token in tokens)
