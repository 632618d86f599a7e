"""Conversations of gpt-oss by openai-harmony, with the model's real vocabulary.

python tests/reference/harmony.py write TEMPLATE FOLDER    a tokenizer, and the turns that a model would sample
python tests/reference/harmony.py check FOLDER             holds the tokens in `prompts.json` against the library's
"""

import json
import re
import shutil
import sys
from pathlib import Path

import openai_harmony as harmony
from conversation_cases import find
from openai_harmony import Author, Message, Role
from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers
from transformers.convert_slow_tokenizer import bytes_to_unicode
from transformers.utils import get_json_schema

ENCODING = harmony.load_harmony_encoding(harmony.HarmonyEncodingName.HARMONY_GPT_OSS)
ORDINARY, TOKENS = 199_998, 200_013
# The pre-tokenizer of o200k.
UPPER, LOWER, LEAD = r"[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]", r"[\p{Ll}\p{Lm}\p{Lo}\p{M}]", r"[^\r\n\p{L}\p{N}]?"
WORDS = [f"{LEAD}{UPPER}{a}{LOWER}{b}(?i:'s|'t|'re|'ve|'m|'ll|'d)?" for a, b in ("*+", "+*")]
PIECES = "|".join([*WORDS, r"\p{N}{1,3}", r" ?[^\s\p{L}\p{N}]+[\r\n/]*", r"\s*[\r\n]+", r"\s+(?!\S)", r"\s+"])
QUESTION = "Where is the atlas of 明日?"
RESULTS = ["Not on that shelf.", 'Found: "Atlas", 2nd edition.']


def assistant(channel, text):
    return Message.from_role_and_content(Role.ASSISTANT, text).with_channel(channel)


def call(shelf):
    arguments = json.dumps({"shelf": shelf, "number": 10**22 + 1})
    return assistant("commentary", arguments).with_recipient("functions.find").with_content_type("<|constrain|>json")


TURNS = [
    [assistant("analysis", "I'll try shelf A."), call("A")],
    [assistant("analysis", "Then B."), assistant("commentary", "Still looking."), call("B")],
    [assistant("analysis", "That's it."), assistant("final", "On shelf B.")],
]


def tokenizer():
    letters = bytes_to_unicode()
    vocab = {"".join(letters[byte] for byte in ENCODING._inner.decode_bytes([rank])): rank for rank in range(ORDINARY)}
    halves = ((token[:at], token[at:]) for token in vocab for at in range(1, len(token)))
    made = Tokenizer(models.BPE(vocab, [(a, b) for a, b in halves if a in vocab and b in vocab], ignore_merges=True))
    by_bytes = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    made.pre_tokenizer = pre_tokenizers.Sequence([pre_tokenizers.Split(Regex(PIECES), "isolated"), by_bytes])
    made.decoder = decoders.ByteLevel()
    made.add_special_tokens([ENCODING.decode([rank]) for rank in range(ORDINARY, TOKENS)])
    return made


def write(template, folder):
    tokenizer().save(f"{folder}/tokenizer.json")
    shutil.copy(template, f"{folder}/chat_template.jinja")
    turns = [
        "".join(ENCODING.decode(ENCODING.render(message)) for message in turn).removeprefix("<|start|>assistant")
        for turn in TURNS
    ]
    turns[-1] = turns[-1].removesuffix("<|end|>") + "<|return|>"
    messages = [{"role": "user", "content": QUESTION}, {"role": "assistant"}]
    for result in RESULTS:
        messages += [{"role": "tool", "content": result}, {"role": "assistant"}]
    files = {
        "tokenizer_config.json": {"eos_token": "<|return|>"},
        "generation_config.json": {"eos_token_id": ENCODING.stop_tokens_for_assistant_actions()},
        "turns.json": turns,
        "rows.jsonl": {
            "prompt": messages[:1],
            "messages": messages,
            "thread": messages,
            "schemas": [get_json_schema(find)],
        },
    }
    for name, content in files.items():
        Path(folder, name).write_text(json.dumps(content))


def check(folder):
    prompts = json.loads(Path(folder, "prompts.json").read_text())
    date = re.search(r"Current date: (.*)", ENCODING.decode(prompts[0]))[1]
    tool = harmony.ToolDescription.new(**get_json_schema(find)["function"])
    opening = [
        Message.from_role_and_content(Role.SYSTEM, harmony.SystemContent.new().with_conversation_start_date(date)),
        Message.from_role_and_content(Role.DEVELOPER, harmony.DeveloperContent.new().with_function_tools([tool])),
    ]
    for number, prompt in enumerate(prompts):
        meant = [Message.from_role_and_content(Role.USER, QUESTION)]
        for turn, result in zip(TURNS[: number % len(TURNS)], RESULTS, strict=False):
            # The published template writes a tool's result as JSON.
            reply = Message.from_author_and_content(Author.new(Role.TOOL, "functions.find"), json.dumps(result))
            meant += [*turn, reply.with_channel("commentary").with_recipient("assistant")]
        expected = ENCODING.render_conversation_for_completion(
            harmony.Conversation.from_messages(opening + meant), Role.ASSISTANT
        )
        assert prompt == expected, f"{ENCODING.decode(prompt)}\n{ENCODING.decode(expected)}"
        parsed = ENCODING.parse_messages_from_completion_tokens(prompt[:-2], None)[len(opening) :]
        assert parsed == meant, f"{parsed}\n{meant}"


if __name__ == "__main__":
    {"write": write, "check": check}[sys.argv[1]](*sys.argv[2:])
