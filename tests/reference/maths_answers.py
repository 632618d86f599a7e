"""`std.maths:equal` on real answers: each equals itself in a box, differs from the next, and none raises.

    python tests/reference/maths_answers.py [--module maths.py] FILE…

Each file is JSONL with a column `answer`, such as MATH-500 or CollegeMath. Neighbours with the same text are skipped.
Others that are judged equal are listed to be read, since they may really be equal; they do not fail the run.
"""

import argparse
import json
import runpy
import sys
from collections.abc import Callable
from pathlib import Path

MODULE = Path(__file__).parents[2] / "stdlib/std/maths.py"


def measure(file: Path, equal: Callable[[str, str], bool]) -> bool:
    """Prints the counts and the exceptions of one file. True if every answer equals itself and none raises."""
    answers = [str(json.loads(line)["answer"]) for line in file.read_text().split("\n") if line.strip()]
    exceptions: dict[str, list[str]] = {"raise": [], "differ from themselves": [], "equal their neighbour": []}
    for answer, neighbour in zip(answers, answers[1:] + answers[:1], strict=True):
        try:
            if not equal(rf"\boxed{{{answer}}}", answer):
                exceptions["differ from themselves"].append(repr(answer))
            if neighbour != answer and equal(rf"\boxed{{{neighbour}}}", answer):
                exceptions["equal their neighbour"].append(f"{answer!r} and {neighbour!r}")
        except Exception as error:  # noqa: BLE001 - Errors of every kind are counted.
            exceptions["raise"].append(f"{answer!r}: {type(error).__name__}")
    print(f"{file.name}: {len(answers)} answers;", ", ".join(f"{len(v)} {k}" for k, v in exceptions.items()))
    for kind, cases in exceptions.items():
        for case in cases:
            print(f"  {kind}: {case}")
    return not exceptions["raise"] and not exceptions["differ from themselves"]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("files", nargs="+", type=Path, metavar="FILE")
    parser.add_argument("--module", type=Path, default=MODULE, help="another version of maths.py, for comparison")
    arguments = parser.parse_args()
    reward = runpy.run_path(str(arguments.module))["equal"]
    passed = [measure(file, reward) for file in arguments.files]
    sys.exit(not all(passed))
