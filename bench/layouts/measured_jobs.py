"""The jobs that `bench/reallocation` runs on CPU ranks, and their inputs."""

import random
import shutil
import string
from dataclasses import dataclass, replace
from pathlib import Path

from tokenizers import Tokenizer, decoders, models

from bench.common.measuring import write_rows
from bench.common.tiny_model import Shape, write_tiny_model
from bench.distributed.scaling import END, write_inputs

PROMPT_TOKENS = 16


@dataclass(frozen=True)
class Job:
    """A program with its sizes. The reference and the reward model have the policy's shape."""

    algorithm: str
    responses: int
    length: int
    policy: Shape
    critic: Shape | None = None
    # Added to a rank's memory limit. A tiny model's state is smaller than what a running process needs.
    spare_bytes: int = 0

    def __str__(self) -> str:
        return f"{self.algorithm.upper()}, {self.responses} × {self.length}"

    @property
    def words(self) -> list[str]:
        return [f"{self.algorithm}.rlhf", f"responses={self.responses}", f"length={self.length}"]

    def write(self, folder: Path) -> None:
        """Writes the program, its random models and its prompts into a new folder."""
        (folder / "tokenizer").mkdir(parents=True)
        write_inputs(folder / "tokenizer", batch=0)
        character_tokenizer().save(str(folder / "tokenizer" / "tokenizer.json"))
        write_tiny_model(folder / "policy", folder / "tokenizer", self.policy)
        if self.critic:
            write_tiny_model(folder / "judge", folder / "tokenizer", replace(self.policy, has_score=True))
            write_tiny_model(folder / "critic", folder / "tokenizer", replace(self.critic, has_score=True))

        letters = random.Random(0)
        prompts = ("".join(letters.choices(string.ascii_letters, k=PROMPT_TOKENS)) for _ in range(30 * self.responses))
        write_rows(folder / "prompts.jsonl", ({"prompt": prompt} for prompt in prompts))
        shutil.copy(Path(__file__).with_name("programs") / self.words[0], folder)


def character_tokenizer() -> Tokenizer:
    """A token for each of 256 characters. Random bytes are no valid UTF-8, and would grow when a reward model reads their text."""
    characters = [*range(0x21, 0x7F), *range(0x100, 0x200)][:256]
    tokenizer = Tokenizer(models.BPE({chr(code): index for index, code in enumerate(characters)}, []))
    tokenizer.decoder = decoders.Fuse()
    tokenizer.add_special_tokens([END])
    return tokenizer


# These sizes were fixed before any plan was timed. Neither they nor the cost model may be tuned on the results.
# The weights exceed a CPU's caches, so that decoding a few responses is bound by memory bandwidth, as on a GPU.
POLICY = Shape(hidden=768, inner=2048, heads=12, kv_heads=12, layers=8, std=0.02)
GRPO = Job("grpo", 8, 64, POLICY)
# ReaL's first setting has four models of one size. The spare bytes lift the memory limit.
PPO = Job("ppo", 8, 32, replace(POLICY, layers=2), replace(POLICY, layers=2), spare_bytes=4_000_000_000)
LARGE_CRITIC = Job("ppo", 8, 32, replace(POLICY, layers=2), replace(POLICY, layers=4))

SMOKE = Job("grpo", 8, 2, Shape(), spare_bytes=500_000_000)
SMOKE_LARGE_CRITIC = Job("ppo", 8, 2, Shape(), Shape())
