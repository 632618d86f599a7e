"""Makes mini-swe-agent send what larger harnesses do: a request for a title, a billing line, a late system message, an image."""

from typing import Any

import litellm
from litellm.main import completion

# One grey pixel.
PNG = "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAAAAAA6fptVAAAACklEQVR4nGNoAAAAggCBd81ytgAAAABJRU5ErkJggg=="
IMAGE = {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{PNG}"}}


def complete(messages: list[dict[str, Any]], **fields: Any) -> Any:
    system, task, *turns = messages
    if not turns:
        completion(model="openai/small", messages=[{"role": "user", "content": "Give this a title."}])
    elif "plot.png" in str(turns[-1]["content"]):
        turns.append({"role": "user", "content": [IMAGE]})

    billing = f"x-anthropic-billing-header: cc_version=2.1.0; cch={len(messages):05};\n"
    opening = [system | {"content": billing + system["content"]}, task, {"role": "system", "content": "Skills: none"}]
    return completion(messages=opening + turns, **fields)


litellm.completion = complete
