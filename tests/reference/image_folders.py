"""Writes image folders into the working directory, and to `rows.json` what `datasets` reads, with each image as its width.

It also writes Parquet files, whose names say whether they have media.
"""

import json
from pathlib import Path

import datasets
import pandas as pd
from PIL import Image

SINGLE = [{"file_name": "sub/b c.gif", "text": "b"}, {"file_name": "a.png", "text": "a"}]
IMAGES = ["train/a.png", "train/sub/b c.gif", "train/unused.png"]
# The images of each folder, and the rows of its tables.
FOLDERS = {
    **{kind: (IMAGES, {f"train/metadata.{kind}": SINGLE}) for kind in ("jsonl", "csv", "parquet")},
    "stray": (IMAGES, {"train/metadata.jsonl": SINGLE, "train/labels.csv": [{"name": "x"}]}),
    "named": (IMAGES, {"train/metadata.jsonl": [{"before_file_name": "a.png", "after_file_name": "sub\\b c.gif"}]}),
    "lists": (IMAGES, {"train/metadata.parquet": [{"file_names": ["sub/b c.gif", "a.png"]}]}),
    "pages": (IMAGES, {"train/metadata.jsonl": [{"pages_file_names": ["a.png", "a.png"]}]}),
    "classes": (["train/dog/2.png", "train/dog/10.JPG", "train/cat/1.bmp", "test/dog/3.tiff", "test/ant/4.png"], {}),
    "unsplit": (["dog/1.png", "cat/1.png", ".hidden/1.png"], {}),
    "uneven": (["dog/1.png", "cat/old/1.png"], {}),
    "flat": (["2.png", "1.png"], {}),
}


def write_folder(folder: Path, images: list[str], tables: dict[str, list]) -> None:
    for width, name in enumerate(images, 1):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (width, 1)).save(folder / name)

    for name, rows in tables.items():
        table = pd.DataFrame(rows)
        if name.endswith(".jsonl"):
            table.to_json(folder / name, orient="records", lines=True)
        else:
            (table.to_csv if name.endswith(".csv") else table.to_parquet)(folder / name, index=False)


def main() -> None:
    splits = []
    for name, (images, tables) in FOLDERS.items():
        write_folder(Path("sets", name), images, tables)
        loaded = datasets.load_dataset(f"sets/{name}", cache_dir="cache")
        splits += [[f"sets/{name}", split, list(rows)] for split, rows in loaded.items()]
    Path("rows.json").write_text(json.dumps(splits, default=lambda image: {"width": image.width}))

    dark = Image.open("sets/classes/train/cat/1.bmp").copy()
    cells = {
        "feature": dark,
        "list": [dark],
        "path": "a.jpg",
        "bytes": Path("sets/classes/train/cat/1.bmp").read_bytes(),
    }
    for name, cell in cells.items():
        datasets.Dataset.from_list([{"question": "?", "photo": cell}]).to_parquet(f"media-{name}.parquet")
    datasets.Dataset.from_list([{"question": "?", "image": "python:3.11", "images": 0}]).to_parquet("text.parquet")


if __name__ == "__main__":
    main()
