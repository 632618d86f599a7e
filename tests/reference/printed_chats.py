"""Conversations as Python and numpy print them, which is what pandas writes into a csv file.

Writes interpreter/data/tests/fixtures/printed_chats.json: the texts, and the messages they stand for.
"""

import json
import pathlib

import numpy

FIXTURES = pathlib.Path(__file__).parents[2] / "interpreter/data/tests/fixtures"

SAID = ["What is 2 + 3?", "It's 5.", 'She said "5".', "It's \"5\".", "a\nb\tc\\d\r", "\u00e9 \U0001f600 \u200b \x00 \x7f", "",
        "[{'role': 'user'}] {} ]", "# no comment, 5 % of it"]


def main() -> None:
    chats = [[{"role": "user", "content": text}, {"content": SAID[i - 1], "role": "assistant"}] for i, text in enumerate(SAID)]
    call = {"function": {"name": "add", "arguments": {"x": 2, "y": -1.5e-7, "all": [True, False, None, []]}}}
    chats.append([{"role": "assistant", "content": None, "weight": 1, "tool_calls": [call, call]}])
    printed = [{"text": str(chat), "messages": chat} for chat in chats]
    # A column of a parquet file holds arrays.
    printed += [{"text": str(numpy.array(chat, dtype=object)), "messages": chat} for chat in chats]
    nested = {"role": "assistant", "content": None, "tool_calls": numpy.array([call, call], dtype=object)}
    printed.append({"text": str([nested]), "messages": [{**nested, "tool_calls": [call, call]}]})
    (FIXTURES / "printed_chats.json").write_text(json.dumps(printed, indent=1) + "\n")


main()
