"""Renders seeded conversations through chat templates with transformers: whole, and turn by turn.

    python tests/reference/conversation_cases.py FOLDER-OF-JINJA-FILES OUT

OUT gets a folder per template, with a tokenizer and `conversations.json`. Each text begins and ends with a word of its own, such
as `user1234`, so that it can be found in any rendering.
"""

import json
import random
import re
import sys
from itertools import compress
from os.path import commonprefix
from pathlib import Path

from template_cases import listed_calls, render, save_tokenizer, say
from transformers.utils import get_json_schema

# One letter per message: system, user, answer, answer with a thought, call, call with a thought, two calls. Results follow calls.
SHAPES = ["ua", "ut", "suauaua", "utututu", "sutuaut", "ukkt", "sucaukt", "udaua", "uasua"]
THINKING = [{}, {"enable_thinking": True, "thinking": True}, {"enable_thinking": False}]
FILLERS = [" ", " é明🙂 ", '\n"q" ', "\n\n", " <b> ", " \\ "]
WORD = re.compile(r"(?:system|user|answer|thought|argument|result)\d{4}")
EMPTY_THOUGHT = re.compile(r"^(\s*</?think>\s*)*")


def find(shelf: str, number: int):
    """Finds a book.

    Args:
        shelf: Its shelf.
        number: Its number.
    """


def conversation(tokenizer, shape, rng):
    numbers = iter(rng.sample(range(1000, 10000), 99))

    def text(kind, fillers=FILLERS):
        return f"{kind}{next(numbers)}{rng.choice(fillers)}{kind}{next(numbers)}"

    messages = []
    for letter in shape:
        thought = {"reasoning_content": text("thought", " \n")} if letter in "tk" else {}
        if role := {"s": "system", "u": "user"}.get(letter):
            messages.append(say(role, text(role)))
        elif letter in "at":
            messages.append(say("assistant", text("answer"), **thought))
        else:
            arguments = [
                {"shelf": text("argument", " "), "number": rng.randrange(10**20, 10 ** rng.choice([21, 45]))}
                for _ in range(1 + (letter == "d"))
            ]
            calls = listed_calls(tokenizer, [{"name": "find", "arguments": own} for own in arguments])
            messages.append(say("assistant", "", tool_calls=calls, **thought))
            for call in calls:
                result = (
                    [{"title": text("result", " ")}, [10**45], text("result", " ")] if letter == "c" else text("result")
                )
                messages.append(say("tool", result, name="find", tool_call_id=call["id"]))
    return messages


def in_rendered_form(tokenizer, messages, variables):
    """The messages with lists as JSON text, or with texts as parts, if only then the template renders them."""
    as_text = [m | {"content": json.dumps(m["content"])} if isinstance(m["content"], list) else m for m in messages]
    in_parts = [m | {"content": [{"type": "text", "text": m["content"]}]} for m in as_text]
    return max(
        [messages, as_text, in_parts],
        key=lambda form: len(set(WORD.findall(render(tokenizer, form, **variables) or ""))),
    )


def sampled_turn(tokenizer, ends, messages, variables):
    """The prompt of the last message, and what a model would write after it for that message."""
    *earlier, message = messages
    prompt = render(tokenizer, earlier, add_generation_prompt=True, **variables)
    without_thought = {key: value for key, value in message.items() if key != "reasoning_content"}
    texts = [
        prompt,
        render(tokenizer, messages, **variables),
        render(tokenizer, [*earlier, without_thought], **variables),
    ]
    if None in texts:
        return None
    opened, closed, plain = (text.rpartition(WORD.findall(str(earlier[-1]))[-1])[2] for text in texts)
    turn = closed.removeprefix(opened)
    if not closed.startswith(opened):
        turn = EMPTY_THOUGHT.sub("", plain[len(commonprefix([re.split(r"</?think>|<\|channel>", opened)[0], plain])) :])
    for opening, closing in [("<think>", "</think>"), ("<|channel>thought", "<channel|>")]:
        if opened.rstrip().endswith(opening) and closing not in turn:
            turn = message.get("reasoning_content", "") + closing + turn
    # GLM's templates write nothing after an answer.
    turn += ends[-1] if "tool_calls" in message else ends[:2][-1]
    return {
        "index": len(earlier),
        "prompt": prompt,
        "text": turn[: re.search("|".join(map(re.escape, [*ends, "<|call|>", "<|im_end|>"])), turn).end()],
    }


def trained_text(tokenizer, messages, variables):
    """The text of the assistant mask; None if the template has no markers for one."""
    found = "endgeneration" in tokenizer.chat_template and render(
        tokenizer, messages, tokenize=True, return_assistant_tokens_mask=True, **variables
    )
    return tokenizer.decode(list(compress(found["input_ids"], found["assistant_masks"]))) if found else None


def case(tokenizer, ends, shape, seed):
    messages = conversation(tokenizer, shape, random.Random(f"{shape} {seed}"))
    variables = THINKING[seed] | ({"tools": [get_json_schema(find)]} if set(shape) & set("ckd") else {})
    given = in_rendered_form(tokenizer, messages, variables)
    answers = [at for at, message in enumerate(messages) if message["role"] == "assistant"]
    return {
        "shape": shape,
        "messages": messages,
        "variables": variables,
        "whole": render(tokenizer, given, **variables),
        "trained": trained_text(tokenizer, given, variables),
        "continued": render(tokenizer, given, continue_final_message=True, **variables) if shape[-1] in "at" else None,
        "turns": [sampled_turn(tokenizer, ends, given[: at + 1], variables) for at in answers],
    }


def main(templates, out):
    for file in Path(templates).glob("*.jinja"):
        tokenizer, ends = save_tokenizer(file, out)
        seeds = range(len(THINKING) if "thinking" in tokenizer.chat_template else 1)
        cases = [case(tokenizer, ends, shape, seed) for seed in seeds for shape in SHAPES]
        Path(out, file.stem, "conversations.json").write_text(json.dumps(cases))


if __name__ == "__main__":
    main(*sys.argv[1:])
