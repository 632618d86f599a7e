"""A tiny model that answers every request with a tool call, whose command is random words.

It is a Markov chain. The embedding of a token marks its place in the call, and the head maps each place to the tokens that
may follow. The random layers between them run as usual, but are too weak to change that choice.
"""

import json
import math
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file, save_file
from tokenizers import Tokenizer
from transformers import AutoTokenizer

from bench.common.tiny_model import Shape, write_tiny_model

# With this spacing no token occurs twice in a call, so each has one successor.
CALL_START = '<tool_call>{"name":"bash","arguments": {"command" : "'
CALL_END = '"} }</tool_call>'
WORDS = 500
MEAN_WORDS = 30
# The logit of a token that may follow. All others have about 0.
LOGIT = 40
POSITIONS = 32768
SHAPE = Shape(heads=1, kv_heads=1, layers=1, std=0.01)


def write_calling_model(into: Path, smollm2: Path) -> None:
    """Writes the model with SmolLM2's tokenizer, to which it adds Qwen's two tokens for tool calls."""
    write_tiny_model(into, smollm2, SHAPE)
    with_tools = AutoTokenizer.from_pretrained(smollm2, model_max_length=POSITIONS)
    with_tools.add_tokens(["<tool_call>", "</tool_call>"])
    with_tools.save_pretrained(into)

    tokenizer = Tokenizer.from_file(str(into / "tokenizer.json"))
    size = tokenizer.get_vocab_size()
    config = json.loads((into / "config.json").read_text())
    config |= {"vocab_size": size, "tie_word_embeddings": False, "max_position_embeddings": POSITIONS}
    (into / "config.json").write_text(json.dumps(config))

    # A prompt ends with a line break. Each place of the chain is a list of the tokens that can stand there.
    start = [[token] for token in tokenizer.encode("\n" + CALL_START).ids]
    end = [[token] for token in tokenizer.encode(CALL_END + "<|im_end|>").ids]
    long_words = [token for token in range(size) if is_long_word(tokenizer, token)][:WORDS]
    places = [*start, long_words, *end]

    embedding = np.random.default_rng(0).normal(0, 1, (size, SHAPE.hidden)).astype(np.float32)
    head = np.zeros_like(embedding)
    for place, tokens in enumerate(places[:-1]):
        embedding[tokens] = math.sqrt(SHAPE.hidden) * np.eye(SHAPE.hidden)[place]
        head[places[place + 1], place] = LOGIT
    head[long_words, len(start)] = LOGIT + math.log((MEAN_WORDS - 1) / WORDS)

    # The final norm leaves a marked embedding as it is.
    tensors = {"model.embed_tokens.weight": embedding, "lm_head.weight": head / np.float32(math.sqrt(SHAPE.hidden))}
    weights = into / "model.safetensors"
    save_file(load_file(weights) | tensors, weights, metadata={"format": "pt"})


def is_long_word(tokenizer: Tokenizer, token: int) -> bool:
    """Whether a token is a space and a word, and is also what that text is encoded as."""
    text = tokenizer.decode([token])
    return len(text) > 5 and text[0] == " " and text[1:].isalpha() and tokenizer.encode(text).ids == [token]
