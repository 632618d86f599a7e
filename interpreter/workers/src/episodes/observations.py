"""Observations as text for a model, with their images in the form of `images.py`."""

import contextlib
import dataclasses
import json
from collections import deque
from collections.abc import Iterable, Mapping
from types import ModuleType
from typing import Any

from ..process.failures import InterfaceError
from ..process.images import IMAGE_START, image_text, is_frame, is_pillow_image

# Fields that would tell the model its reward.
HIDDEN = ("reward", "done", "truncated", "metadata")


class Transcript:
    """The observations of one episode. If a field holds the whole history, the model reads only its new lines."""

    def __init__(self, show: str | None) -> None:
        self.show = show
        self.last: dict[str, str] = {}

    def text(self, observation: Any) -> str:
        """Formats an observation: a string unchanged, several fields as `name: value` without the empty ones."""
        observation = plain(observation)
        if not isinstance(observation, dict):
            return as_text(observation)
        if self.show:
            observation = {self.show: field(observation, self.show)}

        texts = {name: as_text(value) for name, value in observation.items() if name not in HIDDEN or self.show}
        fields = without_copies({name: text for name, text in texts.items() if text.strip()})
        additions = {name: new_lines(self.last.get(name, ""), text) for name, text in fields.items()}
        self.last |= fields
        return "\n".join(text if len(additions) == 1 else f"{name}: {text}" for name, text in additions.items())


def as_text(value: Any) -> str:
    """Messages become their contents, one per line; other lists and objects become JSON."""
    if value is None or isinstance(value, list | dict) and not value:
        return ""
    if isinstance(value, list) and all(map(is_message, value)):
        return "\n".join(item["content"] for item in value)
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def is_message(item: Any) -> bool:
    """Whether an object has a text as its `content`, and no image beside it."""
    has_content = isinstance(item, dict) and isinstance(item.get("content"), str)
    return has_content and IMAGE_START not in json.dumps(item | {"content": None}, ensure_ascii=False)


def plain(value: Any, depth: int = 1000) -> Any:
    """Converts to JSON types: models, dataclasses and named tuples become dicts, arrays lists. RecursionError beyond `depth`."""
    if depth < 0:
        raise RecursionError
    if value is None or isinstance(value, str | int | float):
        return value

    # A part with a URL, such as a search result, stays data.
    with contextlib.suppress(InterfaceError):
        if (shown := with_images(value)) is not None:
            return shown

    for method in ("model_dump", "_asdict", "tolist"):
        if hasattr(value, method):
            return plain(getattr(value, method)(), depth - 1)
    if isinstance(value, Mapping):
        return {str(name): plain(item, depth - 1) for name, item in value.items()}
    if isinstance(value, list | tuple) or isinstance(value, deque) and contains_image(value):
        return [plain(item, depth - 1) for item in value]
    if (fields := attributes(value)) is not None:
        return {name: plain(item, depth - 1) for name, item in fields.items()}
    return str(value)


def with_images(value: Any) -> str | None:
    """The text for an image, or for a list of images, texts and text parts. None for any other value."""
    items = value if isinstance(value, list | tuple) else [value]
    texts = []
    for item in items:
        if isinstance(item, dict) and item.keys() == {"type", "text"} and item["type"] == "text":
            item = str(item["text"])
        try:
            text = item if isinstance(item, str) else image_text(item)
        except ValueError as error:
            raise InterfaceError(str(error)) from None
        if text is None:
            return None
        texts.append(text)
    return "".join(texts) if any(IMAGE_START in text for text in texts) else None


def contains_image(value: Any) -> bool:
    """Whether a Pillow image or a frame is anywhere in a value, which may have cycles."""
    pending = [value]
    # Holding the items keeps their ids from being reused.
    seen: dict[int, Any] = {}
    while pending:
        item = pending.pop()
        if isinstance(item, str | int | float) or id(item) in seen:
            continue
        seen[id(item)] = item
        if is_frame(item) or is_pillow_image(item):
            return True
        pending += children(item)
    return False


def children(value: Any) -> Iterable[Any]:
    if isinstance(value, type | ModuleType):
        return ()
    if isinstance(value, Mapping):
        return value.values()
    if isinstance(value, list | tuple | deque):
        return value
    if type(value).__name__ == "ndarray":
        return value.flat if value.dtype == object else ()
    if hasattr(type(value), "model_extra"):
        return dict(value).values()
    return (attributes(value) or {}).values()


def attributes(value: Any) -> dict[str, Any] | None:
    """A dataclass's fields or an object's public attributes. None for an object that only has its `str`."""
    if any("__str__" in vars(base) for base in type(value).__mro__[:-1]):
        return None
    if dataclasses.is_dataclass(value):
        return {member.name: getattr(value, member.name, None) for member in dataclasses.fields(value)}
    return {name: item for name, item in getattr(value, "__dict__", {}).items() if not name.startswith("_")} or None


def field(observation: dict[str, Any], path: str) -> Any:
    """The value at a path such as `messages.-1.content`; None below a value that is None or a list that is too short."""
    value: Any = observation
    for name in path.split("."):
        if isinstance(value, list) and name.removeprefix("-").isdecimal():
            value = value[int(name)] if -len(value) <= int(name) < len(value) else None
        elif isinstance(value, dict) and name in value:
            value = value[name]
        elif value is not None:
            has = f"; it has {', '.join(value)}" if isinstance(value, dict) else ""
            raise InterfaceError(f'`show: "{path}"`: the observation has no field `{name}`{has}')
    return value


def without_copies(fields: dict[str, str]) -> dict[str, str]:
    """Drops a multi-line field that a later one repeats."""
    texts = list(fields.values())
    return {
        name: text
        for at, (name, text) in enumerate(fields.items())
        if "\n" not in text.strip() or not any(text.strip() in later for later in texts[at + 1 :])
    }


def new_lines(before: str, text: str) -> str:
    """The lines that `text` adds to `before`; all of it if it is no continuation."""
    rest = text.removeprefix(before)
    continues = rest != text and rest.strip() and (before.endswith("\n") or rest.startswith("\n"))
    return rest.lstrip("\n") if continues else text
