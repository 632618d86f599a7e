"""Prompts and answers as token ids, where transformers tokenises the whole text at once.

Writes two small tokenizers that put a space before every text, one of which also ends it, to
interpreter/text/tests/fixtures/{spaces,ends}/, and fixtures/answers.json.
"""

import json
import pathlib
from typing import Any

from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers, processors, trainers
from transformers import AutoTokenizer, PreTrainedTokenizerBase, PreTrainedTokenizerFast

FIXTURES = pathlib.Path(__file__).parents[2] / "interpreter/text/tests/fixtures"
CORPUS = ["What is 12 plus 7? The sum of twelve and seven is nineteen.", "red green and blue [INST] [/INST]",
          "You are a helpful assistant. Answer with a number."]

Chat = list[dict[str, Any]]

# The first writes a space before an answer, the second a line break.
INST = """{{ bos_token }}{% for m in messages %}{% if m.role == 'assistant' %}
{%- generation %}{{ ' ' + m.content + eos_token }}{% endgeneration %}
{%- else %}{{ '[INST] ' + m.content + ' [/INST]' }}{% endif %}{% endfor %}"""
LINES = """{%- for m in messages %}{% if m.role == 'assistant' %}
{{- '<|assistant|>\\n' }}{% generation %}{{ m.content + eos_token }}{% endgeneration %}{{ '\\n' }}
{%- else %}{{ '<|' + m.role + '|>\\n' + m.content + eos_token + '\\n' }}{% endif %}{% endfor %}
{%- if add_generation_prompt %}{{ '<|assistant|>\\n' }}{% endif %}"""

# Everything that a row may give a template.
ALL = """{%- if tools %}{{ '<|start|>tools' + tools | tojson + '<|end|>' }}{% endif %}
{%- for m in messages %}{{ '<|start|>' + m.role + (' ' + m.name if m.name else '') + '\\n' }}
{%- if m.role == 'assistant' %}{% generation %}
{%- if m.reasoning_content and thoughts %}{{ '(' + m.reasoning_content + ')' }}{% endif %}
{%- if m.content %}{{ m.content }}{% endif %}
{%- for c in m.tool_calls or [] %}{{ c.function | tojson }}{% endfor %}{{ '<|end|>' }}{% endgeneration %}
{%- else %}{{ m.content + '<|end|>' }}{% endif %}{{ '\\n' }}{% endfor %}
{%- if add_generation_prompt %}{{ '<|start|>assistant\\n' }}{% endif %}"""

# Leaves the thoughts out of answers before the last question; its twin keeps them.
THINK = """{%- set ns = namespace(last=0) %}
{%- for m in messages %}{% if m.role == 'user' %}{% set ns.last = loop.index0 %}{% endif %}{% endfor %}
{%- for m in messages %}{{ '<|start|>' + m.role + '\\n' }}{% if m.role == 'assistant' %}{% generation %}
{%- if KEEP %}{{ '(' + (m.reasoning_content or '') + ')' }}{% endif %}
{{- m.content + '<|end|>' }}{% endgeneration %}
{%- else %}{{ m.content + '<|end|>' }}{% endif %}{{ '\\n' }}{% endfor %}
{%- if add_generation_prompt %}{{ '<|start|>assistant\\n' }}{% endif %}"""

TEMPLATES = {
    "inst": INST,
    "lines": LINES,
    "all": ALL,
    "think": THINK.replace("KEEP", "loop.index0 > ns.last"),
    "think_always": THINK.replace("KEEP", "true"),
}


def say(*turns: tuple[str, str]) -> Chat:
    return [{"role": role, "content": content} for role, content in turns]


ONE = say(("user", "a colour"), ("assistant", "red"))
TWO = say(("user", "a colour"), ("assistant", "red and blue"), ("user", "12 plus 7?"), ("assistant", "19"))
WEATHER = {"type": "function", "function": {"name": "weather", "arguments": {"city": "Oslo", "at": 12}}}
CALLS: Chat = [
    {"role": "user", "name": "Ann", "content": "Weather in Oslo?"},
    {"role": "assistant", "content": None, "tool_calls": [WEATHER]},
    {"role": "tool", "tool_call_id": "1", "content": "18"},
    {"role": "assistant", "content": "18 C", "thinking": "It is warm."},
]
THOUGHTS: Chat = [dict(m) for m in TWO]
THOUGHTS[1]["reasoning_content"], THOUGHTS[3]["reasoning_content"] = "A warm one.", "12 and 7"
TOOLS = [{"type": "function", "function": {"name": "weather", "parameters": {"type": "object"}}}]

# Tokenizer, template, the template whose text is right, messages, those of the prompt, what the row gives besides. Where a
# template marks the answers, they are learnt as they stand in it; without marks, as the model is asked for each.
CHATS: list[tuple[str, str, str, Chat, int, dict[str, Any]]] = [
    ("spaces", "inst", "inst", ONE, 1, {}),
    ("spaces", "inst", "inst", TWO, 1, {}),
    ("spaces", "lines", "lines", TWO, 1, {}),
    ("ends", "inst", "inst", ONE, 1, {}),
    ("ends", "lines", "lines", TWO, 3, {}),
    ("tokenizer", "all", "all", CALLS, 1, {"tools": TOOLS, "thoughts": True}),
    ("tokenizer", "all", "all", CALLS, 1, {"thoughts": False}),
    ("tokenizer", "think", "think", THOUGHTS[:2], 1, {}),
    ("tokenizer", "think", "think", THOUGHTS, 1, {}),
    ("tokenizer", "think", "think_always", THOUGHTS, 1, {}),
]

TEXTS = [("a colour:", " red"), ("What is 12 plus 7?\n", "19"), ("", "The sum of twelve")]


def spaced(folder: str, ends: bool) -> None:
    tokenizer = Tokenizer(models.BPE(unk_token="<unk>"))
    if ends:
        tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first")
        tokenizer.decoder = decoders.Metaspace(prepend_scheme="first")
    else:
        tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
        tokenizer.decoder = decoders.Sequence(
            [decoders.Replace("▁", " "), decoders.Fuse(), decoders.Strip(" ", 1, 0)])
    alphabet = [chr(c) for c in range(33, 127)] + ["\n", "▁"]
    trainer = trainers.BpeTrainer(vocab_size=160, special_tokens=["<unk>", "<s>", "</s>"], show_progress=False,
                                  initial_alphabet=alphabet)
    tokenizer.train_from_iterator(CORPUS, trainer)
    around = [("<s>", 1), ("</s>", 2)] if ends else [("<s>", 1)]
    tokenizer.post_processor = processors.TemplateProcessing(
        single="<s> $A </s>" if ends else "<s> $A", special_tokens=around)
    fast = PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, bos_token="<s>", eos_token="</s>", unk_token="<unk>")
    fast.save_pretrained(FIXTURES / folder)


def chat_case(tokenizers: dict[str, PreTrainedTokenizerBase], case: tuple[str, str, str, Chat, int, dict[str, Any]]) -> dict[str, Any]:
    name, template, right, messages, opening, given = case
    tokenizer = tokenizers[name]

    def ids(chat: Chat, template: str, **more: Any) -> dict[str, list[int]]:
        return tokenizer.apply_chat_template(
            chat, chat_template=TEMPLATES[template], return_dict=True, **given, **more)

    prompt = ids(messages[:opening], template, add_generation_prompt=True)["input_ids"]
    whole = ids(messages, right, return_assistant_tokens_mask=True)
    assert whole["input_ids"][: len(prompt)] == prompt
    return {
        "tokenizer": name, "template": template, "right": right, "messages": messages, "opening": opening, "given": given,
        "prompt": prompt, "response": whole["input_ids"][len(prompt):], "mask": whole["assistant_masks"][len(prompt):],
    }


def text_case(name: str, tokenizer: PreTrainedTokenizerBase, prompt: str, answer: str) -> dict[str, Any]:
    first = [tokenizer.bos_token_id]
    assert tokenizer.encode("a")[:1] == first

    def ids(text: str) -> list[int]:
        """With what the tokenizer puts before a text, and without what it puts behind one."""
        return first + tokenizer.encode(text, add_special_tokens=False)

    before, whole = ids(prompt), ids(prompt + answer + tokenizer.eos_token)
    assert whole[: len(before)] == before
    return {"tokenizer": name, "asked": prompt, "answer": answer, "prompt": before, "response": whole[len(before):]}


def main() -> None:
    spaced("spaces", ends=False)
    spaced("ends", ends=True)
    tokenizers = {name: AutoTokenizer.from_pretrained(FIXTURES / name) for name in ("tokenizer", "spaces", "ends")}
    out = {
        "templates": TEMPLATES,
        "chats": [chat_case(tokenizers, case) for case in CHATS],
        "texts": [text_case(name, tokenizer, *text) for name, tokenizer in tokenizers.items() for text in TEXTS],
    }
    (FIXTURES / "answers.json").write_text(json.dumps(out, indent=1, ensure_ascii=False) + "\n")


main()
