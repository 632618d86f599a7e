"""Renders five conversations through chat templates with transformers, with thinking on, off and unset.

    python tests/reference/template_cases.py FOLDER-OF-JINJA-FILES OUT

OUT gets a folder per template of a supported family, with a tokenizer of bytes, `cases.json`, and random calls of a tool as
the template writes them in `calls.json`.
"""

import json
import re
import sys
from pathlib import Path

import random_calls
from jinja2 import TemplateError
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

FAMILIES = r"^own|^gemma3?\.|llama3|m(in)?istral|phi|qwen|smollm|seed|mimo|deepseek_r1|glm4|olmo|granite"
SPECIAL = r"<\|\w+\|>|<｜.+?｜>|<\w+_of_turn>|<seed:[be]os>|\[/?[A-Z_]{4,}\]"
ENDS = ["<|im_end|>", "<|eot_id|>", "<end_of_turn>", "<|end|>", "<seed:eos>", "<｜end▁of▁sentence｜>", "<|end_of_text|>"]
# The end tokens of GLM, whose templates write nothing behind an answer.
ROLE_ENDS = ["<|user|>", "<|observation|>"]
ARGUMENTS = {"city": {"type": "string", "description": "Its name."}, "days": {"type": "integer", "description": "How many."}}
PARAMETERS = {"type": "object", "properties": ARGUMENTS, "required": ["city"]}
TOOLS = [{"type": "function", "function": {"name": "weather", "description": "A forecast.", "parameters": PARAMETERS}}]
CALL = {"id": "call00000", "type": "function", "function": {"name": "weather", "arguments": {"city": "Zürich", "days": 2}}}


def say(role, content, **more):
    return {"role": role, "content": content} | more


ASKED = say("user", "Will it rain in <Zürich>?")
CALLED = [say("assistant", "", tool_calls=[CALL]), say("tool", "Dry.", name="weather", tool_call_id=CALL["id"])]
CONVERSATIONS = [
    ([ASKED], {}),
    ([say("system", " Be brief.\n"), ASKED], {}),
    ([ASKED, say("assistant", "<think>\nClouds?\n</think>\n\nNo. "), say("user", "And 明日?")], {}),
    ([ASKED], {"tools": TOOLS}),
    ([say("system", "Be brief."), ASKED, *CALLED], {"tools": TOOLS}),
]
THINKING = [{}, {"enable_thinking": True, "thinking_budget": 512}, {"enable_thinking": False, "thinking_budget": 0}]


def tokenizer_for(template):
    letters = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({letter: i for i, letter in enumerate(letters)}, []))
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    tokenizer.add_special_tokens(sorted(set(re.findall(SPECIAL, template))))
    tokenizer.add_tokens(["<think>", "</think>"])
    end = next((end for end in ENDS if end in template), "</s>")
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, bos_token="<s>", eos_token=end, chat_template=template)


def case(tokenizer, messages, variables):
    try:
        text = tokenizer.apply_chat_template(messages, add_generation_prompt=True, tokenize=False, **variables)
    except (TemplateError, TypeError):
        text = None
    return {"messages": messages, "variables": variables, "text": text}


def written_calls(tokenizer):
    """The prompt, the turn and the calls in it, for each random turn that the template writes."""

    def render(messages, **more):
        return tokenizer.apply_chat_template(messages, tools=random_calls.TOOLS, tokenize=False, **more)

    for calls in random_calls.turns(100):
        listed = [{"id": f"call0000{i}", "type": "function", "function": call} for i, call in enumerate(calls)]
        try:
            asked, whole = render([ASKED], add_generation_prompt=True), render([ASKED, say("assistant", "", tool_calls=listed)])
        except (TemplateError, TypeError):
            continue  # Llama 3's templates write one call per turn.
        if not whole.startswith(asked):
            asked = whole[: whole.index(ASKED["content"])]
        yield asked, whole.removeprefix(asked).rstrip(), json.dumps(calls)


def main(templates, out):
    for file in Path(templates).glob("*.jinja"):
        if re.search(FAMILIES, file.name.lower()) and "training" not in file.name:
            tokenizer = tokenizer_for(file.read_text())
            tokenizer.save_pretrained(Path(out, file.stem))
            if all(end in file.read_text() for end in ROLE_ENDS):
                ends = {"eos_token_id": tokenizer.convert_tokens_to_ids(["</s>", *ROLE_ENDS])}
                Path(out, file.stem, "generation_config.json").write_text(json.dumps(ends))
            Path(out, file.stem, "calls.json").write_text(json.dumps([random_calls.TOOLS, list(written_calls(tokenizer))]))
            cases = [case(tokenizer, messages, given | thinking) for messages, given in CONVERSATIONS for thinking in THINKING]
            Path(out, file.stem, "cases.json").write_text(json.dumps(cases))


if __name__ == "__main__":
    main(*sys.argv[1:])
