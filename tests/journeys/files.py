"""Rows as the files that people have, written by the libraries that people use."""

import json
import random
from pathlib import Path
from typing import Any

import pandas
import pyarrow.parquet
from examples import Row, sentence

FORMATS = ["jsonl", "json", "csv", "parquet", "xlsx"]
EXTRA_COLUMNS = ["id", "source", "category", "topic", "notes"]


def untidy(rng: random.Random, rows: list[Row]) -> list[Row]:
    """The rows with extra columns and message fields, and with their headers in another order and letter case."""
    extras = rng.sample(EXTRA_COLUMNS, rng.randint(0, 2))
    rows = [row | {extra: sentence(rng) for extra in extras} for row in rows]
    if rng.random() < 0.3:
        rows = [{column: _annotated(cell) for column, cell in row.items()} for row in rows]

    columns = [column for column in rows[0] if rng.random() < 0.2 or any(row[column] is not None for row in rows)]
    rng.shuffle(columns)
    spell = rng.choice([str.lower, str.lower, str.capitalize, str.upper])
    return [{spell(column): row[column] for column in columns} for row in rows]


def write(rng: random.Random, rows: list[Row], path: Path) -> Path:
    """Writes the format of the path's extension, in one of its dialects."""
    if path.suffix in (".jsonl", ".json") and rng.random() < 0.5:
        rows = [{column: cell for column, cell in row.items() if cell is not None} for row in rows]

    match path.suffix:
        case ".jsonl":
            path.write_text("".join(json.dumps(row) + "\n" for row in rows))
        case ".json":
            path.write_text(json.dumps(rows, indent=2, ensure_ascii=False), encoding="utf-8")
        case ".parquet":
            pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path)
        case ".csv":
            # The header of a single column does not show a separator.
            separators = ",,;" if len(rows[0]) > 1 else ","
            _table(rng, rows).to_csv(
                path, index=False, sep=rng.choice(separators), encoding=rng.choice(["utf-8", "utf-8-sig"])
            )
        case ".xlsx":
            _table(rng, rows).to_excel(path, index=False)
    return path


def _annotated(cell: Any) -> Any:
    if not isinstance(cell, list):
        return cell
    return [item | {"language": "en"} if "role" in item or "from" in item else item for item in cell]


def _table(rng: random.Random, rows: list[Row]) -> pandas.DataFrame:
    """Nested cells become JSON, or Python literals as pandas writes them."""
    show = json.dumps if rng.random() < 0.5 else repr
    return pandas.DataFrame(rows).map(lambda cell: show(cell) if isinstance(cell, list | dict) else cell)
