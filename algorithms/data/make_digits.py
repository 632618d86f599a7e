"""Writes the rows of `digits` beside this script. It needs scikit-learn and Pillow.

The images are from "Optical Recognition of Handwritten Digits" by E. Alpaydin and C. Kaynak (1998), UCI Machine Learning Repository,
https://doi.org/10.24432/C50P49, under CC BY 4.0. Their 8 × 8 counts become grey levels, dark on white.
"""

import base64
import gzip
import io
import json
import random
from importlib.metadata import distribution
from pathlib import Path

from PIL import Image

ROWS_PER_DIGIT = {"digits.jsonl": slice(0, 12), "digits.held.jsonl": slice(12, 27)}
MAX_COUNT = 16


def data_uri(counts: list[int]) -> str:
    image = Image.frombytes("L", (8, 8), bytes(255 - 255 * count // MAX_COUNT for count in counts))
    file = io.BytesIO()
    image.save(file, "PNG", optimize=True)
    return "data:image/png;base64," + base64.b64encode(file.getvalue()).decode()


def main() -> None:
    table = distribution("scikit-learn").locate_file("sklearn/datasets/data/digits.csv.gz")
    samples = [[int(cell) for cell in line.split(b",")] for line in gzip.decompress(table.read_bytes()).split()]
    random.Random(0).shuffle(samples)
    by_digit = [[sample for sample in samples if sample[-1] == digit] for digit in range(10)]
    for name, part in ROWS_PER_DIGIT.items():
        rows = [{"digit": sample[-1], "image": data_uri(sample[:-1])} for own in by_digit for sample in own[part]]
        Path(__file__).with_name(name).write_text("".join(json.dumps(row) + "\n" for row in rows))


if __name__ == "__main__":
    main()
