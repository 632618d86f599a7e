"""Writes interpreter/data/tests/fixtures/forms: one table in the forms in which pandas and pyarrow save it, and in
`cells.json` the values that it has.

    python tests/reference/table_forms.py    (pyarrow and pandas installed)
"""

import json
from pathlib import Path

import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq

OUT: Path = Path(__file__).parents[2] / "interpreter/data/tests/fixtures/forms"

ROWS: list[dict[str, object]] = [
    {"question": "2 + 3 =", "level": 1, "weight": 0.5, "good": True},
    {"question": 'é; "so", he said | then\tleft', "level": None, "weight": 1.25, "good": False},
    {"question": "two\nlines", "level": 3, "weight": None, "good": True},
    {"question": "0012", "level": 4, "weight": -2e-5, "good": False},
]

TABLES: dict[str, dict[str, object]] = {
    "index.csv": {},
    "semicolons.csv": {"sep": ";", "decimal": ",", "index": False},
    "tabs.tsv": {"sep": "\t", "index": False},
    "bars.csv": {"sep": "|", "index": False, "na_rep": "NaN"},
    "utf16.csv": {"sep": "\t", "index": False, "encoding": "utf-16"},
    "mark.csv": {"index": False, "encoding": "utf-8-sig", "lineterminator": "\r\n"},
    "gzip.csv": {"index": False, "compression": "gzip"},
    "bz2.csv": {"index": False, "compression": "bz2"},
    "xz.csv": {"index": False, "compression": "xz"},
    "zip.csv": {"index": False, "compression": {"method": "zip", "archive_name": "rows.csv"}},
}


def nested(row: dict[str, object], number: int) -> dict[str, object]:
    return {
        "question": row["question"],
        "reward_model": {"style": "rule", "ground_truth": f"{number}.50"},
        "answers": {"text": [str(number)] * number, "start": [0] * number},
        "id": 9007199254740993 + number,
    }


def main() -> None:
    OUT.mkdir(parents=True, exist_ok=True)
    frame = pd.DataFrame(ROWS)
    for name, options in TABLES.items():
        frame.to_csv(OUT / name, **options)
    with pa.CompressedOutputStream(str(OUT / "zstd.csv"), "zstd") as packed:
        packed.write(frame.to_csv(index=False).encode())
    for orient in ["records", "columns", "index", "split", "table"]:
        frame.to_json(OUT / f"{orient}.json", orient=orient, force_ascii=False)
    frame.to_json(OUT / "lines.jsonl", orient="records", lines=True)
    # Python's own json writes NaN for what pandas holds where there is no number.
    (OUT / "nan.json").write_text(json.dumps(frame.to_dict("records"), indent=1))
    (OUT / "nan.jsonl").write_text(
        "".join(json.dumps(row) + "\n" for row in frame.to_dict("records"))
    )
    table = pa.Table.from_pylist([nested(row, i) for i, row in enumerate(ROWS)])
    for codec in ["snappy", "gzip", "brotli", "lz4", "zstd"]:
        pq.write_table(table, OUT / f"{codec}.parquet", compression=codec)
    flat = table.flatten()
    cells = {
        "rows": ROWS,
        "nested": [dict(zip(flat.column_names, row)) for row in zip(*map(pa.ChunkedArray.to_pylist, flat.columns))],
    }
    (OUT / "cells.json").write_text(json.dumps(cells, indent=1, ensure_ascii=False) + "\n")


main()
