"""The JSON objects that both rewards and environments exchange with a rank."""

from typing import Any, TypedDict

# An object whose keys are not ours to choose: a schema, a tool's arguments, a body of OpenAI's API.
Json = dict[str, Any]


class CodeTarget(TypedDict):
    """A function or class of the user's. `code.rs` writes it."""

    # An absolute path, or the name of a module.
    file: str
    name: str
    # The program's folder.
    folder: str
    is_shipped: bool
    needs_pillow: bool
    args: Json | None


class FailureDetails(TypedDict, total=False):
    line: int | None
    max_sessions: int | None
    returned: str | None
    # Whether an agent has raised the error response of its episode's server.
    is_refusal: bool


class Failure(FailureDetails):
    """The `Failure` of `failure.rs`."""

    what: str
    trace: str
    cause: str
