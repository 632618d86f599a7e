"""The measurements of a case, and their limits."""

from collections.abc import Iterable
from typing import NamedTuple

from torch import Tensor

# The allowed ratio of rlhf's error to that of transformers in bf16. The reported faults are far above it.
BF16_FACTOR = 2.5


class Figure(NamedTuple):
    name: str
    value: float
    # The largest correct value. A figure without one is only for information.
    limit: float | None = None

    @property
    def is_within_limit(self) -> bool:
        """False for NaN."""
        return self.limit is None or self.value <= self.limit

    def __str__(self) -> str:
        if self.limit is None:
            return f"{self.name} {round(self.value, 2)}"
        return f"{self.name} {self.value:.2g} {'≤' if self.is_within_limit else 'IS ABOVE'} {self.limit:.2g}"


def logp_errors(name: str, found: Tensor, exact: Tensor, rounded: Tensor) -> list[Figure]:
    """The mean and the largest error of `found`. `rounded` has the log-probabilities of transformers in the run's dtype."""
    errors = (found - exact).abs()
    usual = (rounded - exact).abs()
    return [
        Figure(f"{name} mean error", errors.mean().item(), BF16_FACTOR * usual.mean().item() + 0.002),
        Figure("largest", errors.max().item(), 2 * BF16_FACTOR * usual.max().item() + 0.02),
    ]


def non_finite_weights(weights: Iterable[Tensor]) -> Figure:
    return Figure("non-finite weights", sum(int(tensor.isfinite().logical_not().sum()) for tensor in weights), 0)


def relative_error(found: Tensor, exact: Tensor) -> float:
    return float((found - exact).norm()) / max(float(exact.norm()), 1e-30)
