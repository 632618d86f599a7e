"""Renders five conversations through chat templates with transformers, with thinking on, off and unset.

    python tests/reference/template_cases.py FOLDER-OF-JINJA-FILES OUT

OUT gets a folder per template of a supported family, with a tokenizer of bytes, `cases.json`, and random calls of a tool as
the template writes them in `calls.json`.
"""

import contextlib
import copy
import json
import re
import sys
from pathlib import Path

import random_calls
from jinja2 import TemplateError
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

FAMILIES = r"^(own|gemma3?\.|gemma4|llama3|mistral|phi|qwen|smollm|deepseek(_r1|v3)|glm4|olmo|gptoss)"
SPECIAL = r'<\|\w+\|?>|<\w+\|>|<｜[^｜]+｜>|<\w+_of_\w+>|<seed:[be]os>|\[/?[A-Z_]{4,}\]|</?assistant>|<\|"\|>'
# The EOS tokens of a template are the first of these groups that it has. gpt-oss's `<|call|>` is missing, as in its first release.
ENDS = [
    ["<|return|>"],
    ["<|user|>", "<|observation|>"],
    ["<turn|>", "<|tool_response>"],
    *(
        [end]
        for end in [
            "<|im_end|>",
            "<|eot_id|>",
            "<end_of_turn>",
            "<|end|>",
            "<seed:eos>",
            "<｜end▁of▁sentence｜>",
            "<|end_of_text|>",
        ]
    ),
    *(
        [end]
        for end in [
            "<|END_OF_TURN_TOKEN|>",
            "<end_of_utterance>",
            "<|content_model_end_sampling|>",
            "</assistant>",
            "<|eot|>",
            "<|separator|>",
        ]
    ),
]
ARGUMENTS = {
    "city": {"type": "string", "description": "Its name."},
    "days": {"type": "integer", "description": "How many."},
}
PARAMETERS = {"type": "object", "properties": ARGUMENTS, "required": ["city"]}
TOOLS = [{"type": "function", "function": {"name": "weather", "description": "A forecast.", "parameters": PARAMETERS}}]
CALL = {
    "id": "call00000",
    "type": "function",
    "function": {"name": "weather", "arguments": {"city": "Zürich", "days": 2}},
}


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


def save_tokenizer(file, out):
    """Writes a tokenizer of bytes with a template's special tokens into a folder of `out`. Returns it and its EOS tokens."""
    template = file.read_text()
    letters = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({letter: i for i, letter in enumerate(letters)}, []))
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    tokenizer.add_special_tokens(sorted(set(re.findall(SPECIAL, template))))
    tokenizer.add_tokens(["<think>", "</think>"])
    # OLMo's base models do not stop at the end of an earlier turn.
    ends = [
        "</s>",
        *next((group for group in ENDS if all(end in template for end in group) and "olmo" not in file.name), []),
    ]
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, bos_token="<s>", eos_token="</s>", chat_template=template
    )
    tokenizer.save_pretrained(Path(out, file.stem))
    Path(out, file.stem, "generation_config.json").write_text(
        json.dumps({"eos_token_id": tokenizer.convert_tokens_to_ids(ends)})
    )
    return tokenizer, ends


def render(tokenizer, messages, tokenize=False, **options):
    """The text of `apply_chat_template`, or None if the template refuses. DeepSeek's templates take arguments only as JSON text."""
    as_text = copy.deepcopy(messages)
    for call in (call["function"] for message in as_text for call in message.get("tool_calls", [])):
        call["arguments"] = json.dumps(call["arguments"], ensure_ascii=False)
    for form in [messages, as_text] if "<｜tool▁sep｜>" in tokenizer.chat_template else [messages]:
        with contextlib.suppress(TemplateError, TypeError, ValueError):
            return tokenizer.apply_chat_template(form, tokenize=tokenize, **options)
    return None


def listed_calls(tokenizer, calls, first=0):
    """The `tool_calls` of a message. Kimi's ids hold the name."""
    form = (
        "functions.{name}:{number}" if "<|tool_call_argument_begin|>" in tokenizer.chat_template else "call{number:05}"
    )
    return [
        {"id": form.format(name=call["name"], number=i), "type": "function", "function": call}
        for i, call in enumerate(calls, first)
    ]


def case(tokenizer, messages, variables):
    text = render(tokenizer, messages, add_generation_prompt=True, **variables)
    return {"messages": messages, "variables": variables, "text": text}


def written_calls(tokenizer):
    """The prompt, the turn and the calls in it, for each random turn that the template writes."""
    # gpt-oss's template writes only the first call.
    for calls in random_calls.turns(100):
        calls = calls[:1] if "<|call|>" in tokenizer.chat_template else calls
        asked = render(tokenizer, [ASKED], tools=random_calls.TOOLS, add_generation_prompt=True)
        whole = render(
            tokenizer,
            [ASKED, say("assistant", "", tool_calls=listed_calls(tokenizer, calls))],
            tools=random_calls.TOOLS,
        )
        if whole is None:
            continue  # Llama 3's templates write one call per turn.
        if not whole.startswith(asked):
            asked = whole[: whole.index(ASKED["content"])]
        yield asked, whole.removeprefix(asked).rstrip(), json.dumps(calls)


def main(templates, out):
    for file in Path(templates).glob("*.jinja"):
        if re.search(FAMILIES, file.name.lower()) and "training" not in file.name:
            tokenizer, _ = save_tokenizer(file, out)
            Path(out, file.stem, "calls.json").write_text(
                json.dumps([random_calls.TOOLS, list(written_calls(tokenizer))])
            )
            cases = [
                case(tokenizer, messages, given | thinking)
                for messages, given in CONVERSATIONS
                for thinking in THINKING
            ]
            Path(out, file.stem, "cases.json").write_text(json.dumps(cases))


if __name__ == "__main__":
    main(*sys.argv[1:])
