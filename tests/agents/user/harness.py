"""An agent that sends what a coding harness does, over the official client of each API."""

import zlib
from typing import Any

import anthropic
import openai

# One grey pixel.
PNG = "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAAAAAA6fptVAAAACklEQVR4nGNoAAAAggCBd81ytgAAAABJRU5ErkJggg=="
IMAGES = {
    "chat": {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{PNG}"}},
    "responses": {"type": "input_image", "image_url": f"data:image/png;base64,{PNG}"},
    "messages": {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": PNG}},
}


def ask(api: str, model: str, system: list[str], messages: list[Any]) -> str:
    blocks = [{"type": "text", "text": text} for text in system]
    if api == "messages":
        reply = anthropic.Anthropic().messages.create(model=model, system=blocks, messages=messages, max_tokens=4)
        return "".join(block.text for block in reply.content)

    client = openai.OpenAI()
    if api == "responses":
        instructions = "\n".join(system)
        return client.responses.create(
            model=model, instructions=instructions, input=messages, max_output_tokens=4
        ).output_text
    messages = [{"role": "system", "content": blocks}, *messages]
    return client.chat.completions.create(model=model, messages=messages, max_tokens=4).choices[0].message.content


def inputs(text: str, note: str, is_plain: bool) -> list[dict[str, str]]:
    if is_plain:
        return [{"role": "user", "content": f"{text}\n\n{note}"}]
    return [{"role": "user", "content": text}, {"role": "system", "content": note}]


def run(question: str, api: str, is_plain: bool = False, shows_image: bool = False) -> float:
    """A title, then three turns. A plain agent sends no billing line, and puts its notes into the user's messages."""
    ask(api, "small", ["title"], [{"role": "user", "content": question}])

    messages: list[Any] = inputs(question, "skills", is_plain)
    answers = []
    try:
        for turn in range(3):
            billing = [] if is_plain else [f"x-anthropic-billing-header: cc_version=2.1.0; cch=0000{turn};"]
            answers.append(ask(api, "large", [*billing, "fix"], messages))
            messages += [{"role": "assistant", "content": answers[-1]}, *inputs("go on", "hurry", is_plain)]
            if shows_image and question.startswith("1+"):
                messages.append({"role": "user", "content": [IMAGES[api]]})
    except (openai.BadRequestError, anthropic.BadRequestError) as error:
        print(error)
    return zlib.crc32(str(answers).encode()) % 100 / 100
