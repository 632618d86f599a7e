"""Fails unless two runs in bf16 have the same responses, and metrics within its rounding: agree.py RUN REFERENCE"""

import json
import sys
from pathlib import Path


def both(name):
    runs = (map(json.loads, Path(run, name).read_text().splitlines()) for run in sys.argv[1:])
    return list(zip(*runs, strict=True))


assert all(a["response"] == b["response"] for a, b in both("samples.jsonl")), "other responses"
metrics = [(name, a["metrics"][name], x) for a, b in both("metrics.jsonl") for name, x in b["metrics"].items()]
assert any(x > 0 for name, _, x in metrics if name == "policy.grad_norm"), "nothing was learnt"
off, name = max((abs(ours - theirs) / max(1, abs(theirs)), name) for name, ours, theirs in metrics)
print(f"the responses of one rank; metrics differ by at most {off:.1e}, in {name}")
assert off < 2**-7
