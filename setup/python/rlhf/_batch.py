"""A recorded batch as tables."""

import json
import math
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import groupby
from pathlib import Path
from typing import Any

Row = dict[str, Any]


@dataclass(frozen=True)
class Batch:
    """A batch that `--inspect` or a failure has recorded."""

    path: Path

    @cached_property
    def record(self) -> Row:
        """The file: `iteration`, `model`, `failure`, the loss's `terms`, and so on."""
        return dict(json.loads(Path(self.path).read_bytes()))

    @property
    def values(self) -> Row:
        """Every value by its name, as nested lists."""
        return {value["name"]: _decoded(value["value"], value["type"]) for value in self.record["values"]}

    @property
    def responses(self) -> list[Row]:
        """A row per response. Values per token are averaged, and pushes are summed."""
        rows = []
        for rollout, response, key in self._responses():
            row = key | {name: response[name] for name in ("context", "length", "finished")}
            row["text"] = "".join(response["tokens"])

            for value in self._values_of(rollout):
                nested = value.get("per_response", value["value"])
                row[_column_name(value, row)] = _select(nested, value, rollout, response)
            rows.append(row)
        return rows

    @property
    def tokens(self) -> list[Row]:
        """A row per token. The values of a response are repeated at each of its tokens."""
        rows = []
        for rollout, response, key in self._responses():
            tokens = [
                key | {"position": position, "token": text, "id": response["ids"][position]}
                for position, text in enumerate(response["tokens"])
            ]
            for value in self._values_of(rollout):
                selected = _select(value["value"], value, rollout, response)
                is_per_token = value["axes"][-1] == rollout["token_axis"]
                for position, row in enumerate(tokens):
                    row[_column_name(value, row)] = selected[position] if is_per_token else selected
            rows += tokens
        return rows

    def _responses(self) -> Iterator[tuple[Row, Row, Row]]:
        """Each response with its rollout, and the columns that identify it."""
        for rollout in self.record["rollouts"]:
            for _, group in groupby(rollout["responses"], key=lambda response: response["group"]):
                for sample, response in enumerate(group):
                    yield rollout, response, {"rollout": rollout["name"], "row": response["row"], "sample": sample}

    def _values_of(self, rollout: Row) -> list[Row]:
        return [value for value in self.record["values"] if rollout["name"] in value["rollouts"]]


def _column_name(value: Row, row: Row) -> str:
    name: str = value["name"]
    if value["kind"] == "push":
        return name.rpartition(".")[2]
    return f"values/{name}" if name in row or name.partition("_")[0] == "push" else name


def _select(nested: Any, value: Row, rollout: Row, response: Row) -> Any:
    """The element or the sequence that a value has for one response."""
    for axis in value["axes"]:
        if axis in rollout["axes"]:
            nested = nested[response["index"][rollout["axes"].index(axis)]]
    return _decoded(nested, value["type"])


def _decoded(nested: Any, element_type: str) -> Any:
    """Restores the NaNs and infinities that JSON lacks."""
    if element_type not in ("float", "int"):
        return nested
    if isinstance(nested, list):
        return [_decoded(element, element_type) for element in nested]
    if nested is None:
        return math.nan
    return float(nested) if isinstance(nested, str) else nested
