"""Text for the rows of a job, made with the tokenizer of its model."""

import json
from pathlib import Path


def one_token_words(model: Path) -> list[str]:
    """Common words that are one token after a space."""
    tokens = vocabulary_of(model)
    return [token[1:] for token in tokens if token[0] == "Ġ" and token[1:].isascii() and token[1:].isalpha()][:5000]


def vocabulary_of(model: Path) -> dict[str, int]:
    return dict(json.loads((model / "tokenizer.json").read_text())["model"]["vocab"])


def templated(question: str, model: Path) -> str:
    from transformers import AutoTokenizer

    messages = [{"role": "user", "content": question}]
    return str(
        AutoTokenizer.from_pretrained(model).apply_chat_template(messages, tokenize=False, add_generation_prompt=True)
    )
