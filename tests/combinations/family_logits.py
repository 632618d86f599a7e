"""Writes family_logits.json: for each family, its fixture's sequence and the largest stored logit at each position.

The engine server checks its transformers against them. The fixtures' whole results are too large for a GPU's bundle.
"""

import json

from compare import read_tensors
from features import TEXT_FAMILIES
from files import FIXTURES, HERE

FILE = HERE / "family_logits.json"


def text() -> str:
    lines = []
    for family in TEXT_FAMILIES:
        sequence = json.loads((FIXTURES / family / "rows.json").read_text())["sequence"]
        logits = read_tensors(FIXTURES / family / "expected.safetensors")["logits"]
        width = len(logits) // len(sequence)
        largest = [round(max(logits[start : start + width]), 4) for start in range(0, len(logits), width)]
        lines.append(f'"{family}": {json.dumps({"sequence": sequence, "largest": largest})}')
    return "{\n" + ",\n".join(lines) + "\n}\n"


if __name__ == "__main__":
    FILE.write_text(text())
