"""Made-up data for the jobs. Each public function writes the files that a program reads, relative to a folder."""

import json
import random
import shutil
from collections.abc import Iterable
from pathlib import Path

from PIL import Image

# Each is one token in the tokenizers of English models.
WORDS = (
    "the",
    "of",
    "and",
    "to",
    "in",
    "is",
    "that",
    "for",
    "it",
    "as",
    "with",
    "on",
    "by",
    "at",
    "from",
    "this",
    "we",
    "have",
    "so",
    "then",
    "if",
    "each",
    "more",
    "than",
    "total",
    "number",
    "sum",
    "half",
    "twice",
    "times",
    "left",
    "first",
    "second",
    "next",
    "step",
    "now",
    "let",
    "find",
    "value",
    "cost",
    "price",
    "day",
    "week",
    "hour",
    "money",
    "book",
    "water",
)

# The answers of all questions. Responses end in one of them at random, so a quarter are right and most groups of eight
# have rewards that differ.
ANSWERS = (1, 2, 3, 4)

GSM8K = "openai/gsm8k/main"
GSM8K_ROWS = {"train": 7473, "test": 1319}


def questions(folder: Path) -> None:
    """Questions of 30 to 200 tokens, in the place of the shipped sums."""
    write_questions(folder / "data/sums.jsonl", 1024, range(30, 200))
    write_questions(folder / "data/sums.held.jsonl", 16, range(30, 200))


def long_questions(folder: Path, tokens: int = 4096) -> None:
    """Questions that have about so many tokens with the chat template."""
    write_questions(folder / "data/sums.jsonl", 32, range(tokens - 30, tokens - 29))


def episodes(folder: Path) -> None:
    """Questions, and the environment that replies to the turns."""
    questions(folder)
    shutil.copy(Path(__file__).parent / "programs/reader.py", folder)


def diagrams(folder: Path) -> None:
    """Questions with an image of 300 to 1,000 pixels a side."""
    generator = random.Random(0)

    def row(index: int) -> dict[str, str]:
        size = (generator.randrange(300, 1000), generator.randrange(300, 1000))
        Image.new("L", size, index).save(folder / f"data/{index}.png")
        return {
            "question": text(generator, generator.randrange(30, 200)),
            "image": f"{index}.png",
            "answer": str(generator.choice(ANSWERS)),
        }

    write_rows(folder / "data/sums.jsonl", map(row, range(128)))


def pairs(folder: Path) -> None:
    """Preference pairs whose responses have log-normal lengths with a median of 400 tokens."""
    generator = random.Random(0)

    def response() -> str:
        return text(generator, 1 + min(4000, int(generator.lognormvariate(6, 1))))

    rows = (
        {"prompt": text(generator, generator.randrange(30, 200)), "chosen": response(), "rejected": response()}
        for _ in range(256)
    )
    write_rows(folder / "data/pairs.jsonl", rows)


def demonstrations(folder: Path, longest_prompt: int = 200) -> None:
    """64 prompts of up to 200 tokens with completions of up to 900. The last prompt is the longest."""
    generator = random.Random(0)
    prompts = [*(generator.randrange(30, 200) for _ in range(63)), longest_prompt]
    rows = (
        {"prompt": text(generator, tokens), "completion": text(generator, generator.randrange(100, 900))}
        for tokens in prompts
    )
    write_rows(folder / "data/rows.jsonl", rows)


def gsm8k(folder: Path) -> None:
    """Rows of GSM8K's number, form and length, where `hf("openai/gsm8k", config: "main")` finds them."""
    for split, count in GSM8K_ROWS.items():
        write_questions(folder / GSM8K / f"{split}.jsonl", count, range(20, 120), "So it is this.\n#### ")


def two_tasks(folder: Path) -> None:
    """The rows of the tasks `sums` and `gsm8k`."""
    questions(folder)
    gsm8k(folder)


def real_gsm8k(source: Path, folder: Path) -> None:
    """The files of the repository openai/grade-school-math, from the directory `source`."""
    (folder / GSM8K).mkdir(parents=True)
    for split in GSM8K_ROWS:
        shutil.copy(source / f"{split}.jsonl", folder / GSM8K)


def write_questions(path: Path, count: int, lengths: range, working: str = "") -> None:
    generator = random.Random(path.name)
    rows = (
        {"question": text(generator, generator.choice(lengths)), "answer": f"{working}{generator.choice(ANSWERS)}"}
        for _ in range(count)
    )
    write_rows(path, rows)


def text(generator: random.Random, tokens: int) -> str:
    return " ".join(generator.choices(WORDS, k=tokens))


def write_rows(path: Path, rows: Iterable[dict[str, str]]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
