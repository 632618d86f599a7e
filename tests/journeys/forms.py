"""An example as a row of each named form."""

import json
from collections.abc import Callable
from typing import NamedTuple

from examples import Example, Message, Row, Trait


class Form(NamedTuple):
    encode: Callable[[Example], Row]
    # The traits that it cannot express.
    lacks: Trait = Trait.NONE
    # Whether a response lacks what the template writes after its end token, which all losses but SFT's cover.
    stops_at_end_token: bool = False

    @property
    def name(self) -> str:
        return self.encode.__name__


def forms_of(source: str, traits: Trait) -> list[Form]:
    """The forms for `demos`, `pairs`, `labels` or `prompts` that express these traits. TRL's is the first."""
    return [form for form in FORMS[source] if not form.lacks & traits]


# Demonstrations, in which every answer is trained.


def trl_messages(example: Example) -> Row:
    return {"messages": [*example.prompt, example.chosen], "tools": example.tools}


def messages_with_system_column(example: Example) -> Row:
    return {"system": example.system, "messages": [*example.turns, example.chosen], "tools": example.tools}


def trl_completion(example: Example) -> Row:
    opening = example.prompt[: 2 if example.system else 1]
    return {"prompt": opening, "completion": [*example.turns[1:], example.chosen], "tools": example.tools}


def text_completion(example: Example) -> Row:
    return _text_prompt(example, "prompt") | {"completion": _text(example.chosen)}


def question_answer(example: Example) -> Row:
    return _text_prompt(example, "question") | {"answer": _text(example.chosen)}


def openai(example: Example) -> Row:
    return {"messages": _openai_messages([*example.prompt, example.chosen]), "tools": example.tools}


def alpaca(example: Example) -> Row:
    return _alpaca_prompt(example) | {"output": _text(example.chosen)}


def sharegpt(example: Example) -> Row:
    return _sharegpt(example, [*example.turns, example.chosen])


# Preference pairs.


def trl_pair(example: Example) -> Row:
    return {
        "prompt": example.prompt,
        "chosen": [example.chosen],
        "rejected": [example.rejected],
        "tools": example.tools,
    }


def trl_implicit_pair(example: Example) -> Row:
    chosen, rejected = ([*example.prompt, answer] for answer in (example.chosen, example.rejected))
    return {"chosen": chosen, "rejected": rejected, "tools": example.tools}


def ultrafeedback_pair(example: Example) -> Row:
    return {"prompt": example.turns[0]["content"]} | trl_implicit_pair(example)


def text_pair(example: Example) -> Row:
    return _text_prompt(example, "prompt") | _text_answers(example)


def question_pair(example: Example) -> Row:
    return _text_prompt(example, "question") | _text_answers(example)


def openai_pair(example: Example) -> Row:
    tools = {"tools": example.tools} if example.tools else {}
    return {
        "input": {"messages": _openai_messages(example.prompt)} | tools,
        "preferred_output": _openai_messages([example.chosen]),
        "non_preferred_output": _openai_messages([example.rejected]),
    }


def alpaca_pair(example: Example) -> Row:
    return _alpaca_prompt(example) | _text_answers(example)


def sharegpt_pair(example: Example) -> Row:
    answers = {"chosen": _sharegpt_turn(example.chosen), "rejected": _sharegpt_turn(example.rejected)}
    return _sharegpt(example, example.turns) | answers


# Labels, which judge the last answer.


def trl_label(example: Example) -> Row:
    return {"prompt": example.prompt, "completion": [example.chosen], "label": example.label, "tools": example.tools}


def text_label(example: Example) -> Row:
    return text_completion(example) | {"label": example.label}


def messages_label(example: Example) -> Row:
    return trl_messages(example) | {"label": example.label}


def alpaca_label(example: Example) -> Row:
    return alpaca(example) | {"kto_tag": example.label}


def sharegpt_label(example: Example) -> Row:
    return sharegpt(example) | {"kto_tag": example.label}


# Prompts, with a solution for the reward.


def trl_prompt(example: Example) -> Row:
    return {"prompt": example.prompt, "answer": example.solution, "tools": example.tools}


def text_prompt(example: Example) -> Row:
    return _text_prompt(example, "prompt") | {"answer": example.solution}


def question_prompt(example: Example) -> Row:
    return _text_prompt(example, "question") | {"answer": example.solution}


def verl(example: Example) -> Row:
    return {
        "data_source": "journeys",
        "prompt": example.prompt,
        "ability": "talk",
        "reward_model": {"style": "rule", "ground_truth": example.solution},
        "extra_info": {"split": "train"},
    }


# TRL's standard forms, which get no chat template.


def plain_completion(example: Example) -> Row:
    return {"prompt": example.turns[0]["content"], "completion": " " + _text(example.chosen)}


def plain_document(example: Example) -> Row:
    return {"text": "".join(plain_completion(example).values())}


def plain_pair(example: Example) -> Row:
    return {"prompt": example.turns[0]["content"]} | {side: " " + text for side, text in _text_answers(example).items()}


def plain_label(example: Example) -> Row:
    return plain_completion(example) | {"label": example.label}


def plain_prompt(example: Example) -> Row:
    return {"prompt": example.turns[0]["content"], "answer": example.solution}


def _text(turn: Message) -> str:
    thought = f"<think>\n{turn['reasoning_content']}\n</think>\n\n" if "reasoning_content" in turn else ""
    return f"{thought}{turn['content']}"


def _text_prompt(example: Example, column: str) -> Row:
    return {"system": example.system, column: example.turns[0]["content"]}


def _text_answers(example: Example) -> Row:
    return {"chosen": _text(example.chosen), "rejected": _text(example.rejected)}


def _alpaca_prompt(example: Example) -> Row:
    *earlier, last = (turn["content"] for turn in example.turns)
    instruction, _, rest = last.partition("\n")
    history = [earlier[start : start + 2] for start in range(0, len(earlier), 2)]
    return {"instruction": instruction, "input": rest, "system": example.system, "history": history or None}


def _openai_messages(turns: list[Message]) -> list[Message]:
    converted = []
    for index, turn in enumerate(turns):
        if "tool_calls" in turn:
            function = turn["tool_calls"][0]["function"]
            quoted = function | {"arguments": json.dumps(function["arguments"])}
            call = {"id": f"call_{index}", "type": "function", "function": quoted}
            converted.append(turn | {"content": None, "tool_calls": [call]})
        elif turn["role"] == "tool":
            converted.append(turn | {"tool_call_id": f"call_{index - 1}"})
        else:
            converted.append(turn)
    return converted


def _sharegpt(example: Example, turns: list[Message]) -> Row:
    tools = example.tools and json.dumps([tool["function"] for tool in example.tools])
    return {"conversations": [_sharegpt_turn(turn) for turn in turns], "system": example.system, "tools": tools}


def _sharegpt_turn(turn: Message) -> Row:
    if "tool_calls" in turn:
        return {"from": "function_call", "value": json.dumps(turn["tool_calls"][0]["function"])}
    return {"from": {"user": "human", "assistant": "gpt", "tool": "observation"}[turn["role"]], "value": _text(turn)}


MULTI_TURN = Trait.TURNS | Trait.TOOLS
FORMS = {
    "demos": [
        Form(trl_messages),
        Form(messages_with_system_column),
        Form(trl_completion),
        Form(text_completion, MULTI_TURN),
        Form(question_answer, MULTI_TURN),
        Form(openai),
        Form(alpaca, Trait.TOOLS),
        Form(sharegpt),
    ],
    "pairs": [
        Form(trl_pair),
        Form(trl_implicit_pair),
        Form(ultrafeedback_pair),
        Form(text_pair, MULTI_TURN, stops_at_end_token=True),
        Form(question_pair, MULTI_TURN),
        Form(openai_pair),
        Form(alpaca_pair, Trait.TOOLS),
        Form(sharegpt_pair),
    ],
    "labels": [
        Form(trl_label),
        Form(text_label, MULTI_TURN, stops_at_end_token=True),
        Form(messages_label),
        Form(alpaca_label, Trait.TOOLS),
        Form(sharegpt_label),
    ],
    "prompts": [
        Form(trl_prompt),
        Form(text_prompt, MULTI_TURN),
        Form(question_prompt, MULTI_TURN),
        Form(verl, Trait.TOOLS),
    ],
}
PLAIN_FORMS = {
    "demos": [Form(plain_completion), Form(plain_document)],
    "pairs": [Form(plain_pair)],
    "labels": [Form(plain_label)],
    "prompts": [Form(plain_prompt)],
}
