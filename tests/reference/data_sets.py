"""Which rows of a data set `datasets` gives for each split, over small layouts and random ones.

Writes interpreter/data/tests/fixtures/layouts.json. Every file holds one row, its own path.

    python tests/reference/data_sets.py    (datasets installed)
"""

import json
import random
import tempfile
from pathlib import Path

import datasets

OUT = Path(__file__).parents[2] / "interpreter/data/tests/fixtures/layouts.json"

Layout = tuple[list[str], str | None, str | None]


def card(*lines: str) -> str:
    return "\n".join(["---", "language: en", *lines, "---", "# A data set", ""])


def of_splits(name: str, *more: str, **files: str) -> list[str]:
    """An item of `configs:` with a list of splits."""
    lines = [f"- config_name: {name}", *(f"  {line}" for line in more), "  data_files:"]
    for split, path in files.items():
        lines += [f"  - split: {split}", f"    path: {path}"]
    return lines


MATHS = ["main/train-00000-of-00001.jsonl", "main/test-00000-of-00001.jsonl", "other/train-00000-of-00001.jsonl"]
MMLU = [f"{part}/{split}-00000-of-00001.jsonl" for part in ("algebra", "law") for split in ("dev", "test", "validation")]

# Files, the card, the configuration that is asked for.
LAYOUTS: list[Layout] = [
    (["train.jsonl", "test.jsonl"], None, None),
    (["train.jsonl", "sample.jsonl"], None, None),
    (["train1.jsonl", "test1.jsonl"], None, None),
    (["train.jsonl", "test.jsonl", "all.jsonl"], None, None),
    (["data/train-00000-of-00001.jsonl", "raw.jsonl"], None, None),
    (["data/train-00000-of-00001.jsonl", "test.jsonl"], None, None),
    (["data/train-00000-of-00002.jsonl", "data/train-00001-of-00002.jsonl", "data/dev-00000-of-00001.jsonl"], None, None),
    (["data/dev-00000-of-00001.jsonl", "data/validation-00000-of-00001.jsonl"], None, None),
    (["data/train_sft-00000-of-00001-3f2a.jsonl", "data/test_sft-00000-of-00001-99.jsonl"], None, None),
    (["dev.jsonl", "validation.jsonl", "eval.jsonl", "test.jsonl"], None, None),
    (["train/eval_prompts.jsonl", "train/a.jsonl"], None, None),
    (["train/a.jsonl", "train/b.jsonl", "test/a.jsonl", "held.jsonl"], None, None),
    (["a/train/x.jsonl", "b/train/x.jsonl", "b/my-test_2/x.jsonl"], None, None),
    (["helpful-base/train.jsonl", "helpful-base/test.jsonl", "harmless-base/train.jsonl"], None, None),
    (["one.jsonl", "deep/er/two.jsonl"], None, None),
    (["trainer.jsonl", "latest.jsonl", "contest.jsonl"], None, None),
    (["my-training.jsonl", "x.evaluation.jsonl", "val 2.jsonl"], None, None),
    (["Train.jsonl", "test.jsonl"], None, None),
    (["rows.jsonl", ".hidden/train.jsonl", "__pycache__/train.jsonl", "dataset_infos.json"], None, None),
    (["a.csv", "b.csv", "c.jsonl"], None, None),
    (["a.csv", "b.jsonl"], None, None),
    (["a.json", "b.jsonl"], None, None),
    (["train.jsonl", "train.csv", "train_2.csv"], None, None),
    (["x.jsonl", "y.jsonl"], card("configs:", *of_splits("default", train="x.jsonl", test="y.jsonl")), None),
    (["x.jsonl", "y.jsonl", "z.jsonl"], card("configs:", "- config_name: all", '  data_files: "[xz].jsonl"'), None),
    (["x.jsonl", "y.jsonl"], card("configs:", "- config_name: all", "  data_files: [y.jsonl, x.jsonl]"), None),
    (["x.jsonl", "d/x.jsonl", "d/e/x.jsonl"], card("configs:", *of_splits("a", train='"**/x.jsonl"', test="d/*")), None),
    (["x.jsonl", "d/x.jsonl", "d/e/x.jsonl"], card("configs:", *of_splits("a", train='"**"', test="d/**")), None),
    (["a.jsonl", "d/x.jsonl", "d/y.jsonl"], card("configs:", *of_splits("a", train="a.jsonl"),
                                                 *of_splits("b", "data_dir: d", train="x.jsonl", test="./y.jsonl")), "b"),
    (["d/train.jsonl", "d/test.jsonl", "train.jsonl"], card("configs:", "- config_name: a", "  data_dir: d"), None),
    (MATHS, card("configs:", *of_splits("main", "default: true", train="main/train-*", test="main/test-*"),
                 *of_splits("other", train="other/train-*")), None),
    (MATHS, card("configs:", *of_splits("main", train="main/train-*", test="main/test-*"),
                 *of_splits("other", train="other/train-*")), "other"),
    (MATHS, card("configs:", *of_splits("main", train="main/train-*", test="main/test-*"),
                 *of_splits("other", train="other/train-*")), None),
    (MATHS, card("configs:", *of_splits("main", train="main/train-*", test="main/test-*"),
                 *of_splits("default", train="other/train-*")), None),
    (MATHS, None, None),
    (MMLU, card("configs:", *of_splits("law", dev="law/dev-*", validation="law/validation-*", test="law/test-*"),
                *of_splits("algebra", dev="algebra/dev-*", test="algebra/test-*")), "law"),
    (["a.jsonl", "b.jsonl"], card("dataset_info:", "  splits:", "  - name: train", "    num_examples: 2", "    num_bytes: 9"), None),
    (["a.jsonl", "b.jsonl"], card("dataset_info:", "  config_name: main", "  splits:", "  - name: train", "    num_examples: 2", "    num_bytes: 9"), None),
    (MATHS, card("configs:", *of_splits("main", train="main/train-*"), *of_splits("other", train="other/train-*"),
                 "dataset_info:", "  config_name: other", "  splits:", "  - name: train", "    num_examples: 1", "    num_bytes: 9"), None),
]

FOLDERS = ["", "", "", "data/", "data/", "train/", "test2/", "main/", "en/", "my-train/", "dev_1/", "raw/x/", "validation/"]
NAMES = [
    "train", "test", "test1", "train_2", "dev", "val", "sample", "all", "latest", "eval.v2", "train-test", "held-out",
    "train-00000-of-00001", "test-00000-of-00001", "extra-00000-of-00001", "validation-00000-of-00001",
]


def at_random(draw: random.Random) -> Layout:
    def path() -> str:
        return draw.choice(FOLDERS) + draw.choice(NAMES) + draw.choice([".jsonl"] * 5 + [".csv"])

    return sorted({path() for _ in range(draw.randint(1, 6))}), None, None


def write(root: Path, files: list[str], text: str | None) -> None:
    for name in files:
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        row = {} if name == "dataset_infos.json" else {"t": name}
        path.write_text(f"t\n{name}\n" if name.endswith(".csv") else json.dumps(row) + "\n")
    if text:
        (root / "README.md").write_text(text)


def rows(layout: Layout) -> dict[str, list[str]] | None:
    """The rows of every split; none where `datasets` refuses the set."""
    files, text, config = layout
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder, "set")
        write(root, files, text)
        try:
            splits = datasets.load_dataset(str(root), config, cache_dir=folder + "/cache")
        except Exception as error:
            print(files, config, type(error).__name__, str(error)[:200].replace("\n", " "))
            return None
        return {name: part["t"][:] for name, part in splits.items()}


def main() -> None:
    datasets.disable_progress_bars()
    draw = random.Random(7)
    layouts = LAYOUTS + [at_random(draw) for _ in range(200)]
    cases = [dict(files=layout[0], card=layout[1], config=layout[2], splits=rows(layout)) for layout in layouts]
    OUT.write_text("[\n" + ",\n".join(json.dumps(case) for case in cases) + "\n]\n")


if __name__ == "__main__":
    main()
