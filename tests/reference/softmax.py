"""Values and gradients of the prelude's softmax functions and of broadcast sums, against PyTorch.

Usage: softmax.py RLHF
"""

import json
import sys
from collections.abc import Callable

import torch
from executable import succeed

Rows = list[list[float]]

# Values that overflow `exp`, ties, masks, and a row of one element.
GROUPS: Rows = [[1000.0, 1001.5, 999.0], [-2000.0, -2000.0, -2003.0], [0.3, -800.0, 0.1], [-1e30, -1e30, -1e30]]
TOKENS: Rows = [[900.0, 900.0, 898.0], [-5.0], [], [-1200.0, -1201.0]]


def positions(row: torch.Tensor) -> torch.Tensor:
    return torch.arange(len(row), dtype=torch.float64)


# Each gives one number per row. `w` is the position, since the sum of a softmax has no gradient.
FUNCTIONS: dict[str, Callable[[torch.Tensor], torch.Tensor]] = {
    "sum(w * softmax(x, A), A)": lambda row: positions(row) @ row.softmax(0),
    "sum(w * log_softmax(x, A), A)": lambda row: positions(row) @ row.log_softmax(0),
    "logsumexp(x, A)": lambda row: row.logsumexp(0) if len(row) else row.sum(),
}


def compare(expression: str, reference: Callable[[torch.Tensor], torch.Tensor], rows: Rows) -> None:
    leaves = [torch.tensor(row, dtype=torch.float64, requires_grad=True) for row in rows]
    expected = torch.stack([reference(row) for row in leaves]).sum()
    gradients = torch.autograd.grad(expected, leaves)

    weights = [positions(row).tolist() for row in leaves]
    inputs = ["--let", f"x[B,A]={rows}", "--let", f"w[B,A]={weights}", "--grad", "x"]
    answer = json.loads(succeed(sys.argv[1], "eval", f"sum({expression})", *inputs).stdout)

    torch.testing.assert_close(answer["value"], expected.item(), rtol=1e-12, atol=1e-12)
    torch.testing.assert_close(answer["grad"], [row.tolist() for row in gradients], rtol=1e-12, atol=1e-12)


def main() -> None:
    for expression, reference in FUNCTIONS.items():
        # The masked row would hide all others in the sum of `logsumexp`.
        compare(expression, reference, GROUPS if "softmax" in expression else GROUPS[:-1])
        compare(expression, reference, TOKENS)

    compare("x * suffix_sum(1, A)", lambda row: row @ torch.ones_like(row).cumsum(0).flip(0), TOKENS)
    compare("prefix_sum(sum(x, A), A)", lambda row: row.sum().expand(len(row)).cumsum(0).sum(), TOKENS)
    compare("x * shift(2, A) / sum(1, A)", lambda row: (2 * row[1:] / len(row)).sum(), GROUPS[:-1])


if __name__ == "__main__":
    main()
