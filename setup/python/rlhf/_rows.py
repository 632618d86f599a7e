"""Rows in memory as JSON Lines. No library of tables is imported: each is recognized by its methods."""

import base64
import datetime
import decimal
import importlib
import io
import json
import os
import re
import uuid
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sized
from typing import Any

from ._records import Code, refusal

FORMS = "give a DataFrame, a `Dataset`, a list of dicts, a dict of columns, or paths of existing files"
IMAGE_SIGNATURES = {b"\x89PNG": "png", b"\xff\xd8\xff": "jpeg", b"(?s)RIFF....WEBP": "webp"}
IMAGE_SIGNATURES |= {b"GIF8[79]a": "gif", b"II[*+]\0|MM\0[*+]": "tiff", b"(?s)BM.{13}\0\0\0": "bmp"}
PNG_MODES = ("1", "L", "LA", "P", "RGB", "RGBA")


def lines_of(name: str, table: object) -> Iterator[str]:
    """One line for each row of the dataset `name`."""
    for number, row in enumerate(_rows(name, table), 1):
        if not isinstance(row, Mapping):
            raise refusal(Code.UNREADABLE_DATA, f"row {number} of `{name}` is {row!r:.60}, not a dict", FORMS)

        cells = []
        for column, cell in row.items():
            try:
                cells.append(f"{json.dumps(str(column))}: {json.dumps(cell, ensure_ascii=False, default=_plain)}")
            except (TypeError, ValueError, RecursionError) as error:
                advice = "drop the column, or convert it to text, numbers, lists or dicts"
                raise refusal(
                    Code.WRONG_COLUMN_TYPE, f"row {number} of `{name}`: `{column}` cannot be stored: {error}", advice
                ) from None
        yield "{" + ", ".join(cells) + "}\n"


def _rows(name: str, table: Any) -> Iterable[object]:
    if hasattr(table, "itertuples"):  # pandas
        if repeated := list(table.columns[table.columns.duplicated()]):
            raise refusal(
                Code.UNREADABLE_DATA, f"`{name}` has several columns `{repeated[0]}`", "give them different names"
            )
        return (dict(zip(table.columns, row)) for row in table.itertuples(index=False, name=None))
    if hasattr(table, "iter_rows"):  # Polars
        return (row for row in table.iter_rows(named=True))
    if hasattr(table, "to_batches"):  # Arrow
        return (row for batch in table.to_batches(1024) for row in batch.to_pylist())
    if isinstance(table, Mapping):
        return _rows_of_columns(name, table)
    if isinstance(table, Sized) and isinstance(table, Iterable):
        return table

    # A stream may never end.
    advice = (
        "take its rows first, as in `list(itertools.islice(rows, 10_000))`" if isinstance(table, Iterable) else FORMS
    )
    raise refusal(Code.UNREADABLE_DATA, f"`{name}` is a {type(table).__name__}, not a table of known length", advice)


def _rows_of_columns(name: str, columns: Mapping[str, Any]) -> Iterable[object]:
    if any(hasattr(split, "column_names") for split in columns.values()):
        advice = f"choose one, as in `dataset[{next(iter(columns))!r}]`"
        raise refusal(Code.UNREADABLE_DATA, f"`{name}` has the splits {', '.join(columns)}", advice)

    for column, cells in columns.items():
        is_list = isinstance(cells, Sized) and not isinstance(cells, str | bytes | Mapping)
        if not is_list or len(cells) != len(next(iter(columns.values()))):
            raise refusal(
                Code.UNREADABLE_DATA, f"the column `{column}` of `{name}` is not a list with one value per row", FORMS
            )
    return (dict(zip(columns, row)) for row in zip(*columns.values()))


def _plain(cell: Any) -> object:
    """Converts what `json` cannot write."""
    if type(cell).__name__ in ("NAType", "NaTType"):
        return None
    if isinstance(cell, datetime.date | datetime.time):
        return cell.isoformat()
    if isinstance(cell, decimal.Decimal | uuid.UUID | os.PathLike):
        return str(cell)
    if hasattr(cell, "tolist"):
        return cell.tolist()

    if hasattr(cell, "getexif"):  # Pillow
        if getattr(cell, "is_animated", False) and cell.format != "MPO":
            warnings.warn("an image has several frames, and the model sees only the current one", stacklevel=1)
        cell = importlib.import_module("PIL.ImageOps").exif_transpose(cell)
        file = io.BytesIO()
        (cell if cell.mode in PNG_MODES else cell.convert("RGBA")).save(file, "PNG", compress_level=1)
        return file.getvalue()
    for signature, kind in IMAGE_SIGNATURES.items():
        if isinstance(cell, bytes) and re.match(signature, cell):
            return f"data:image/{kind};base64,{base64.b64encode(cell).decode()}"
    raise TypeError(f"JSON has no {type(cell).__name__}")
