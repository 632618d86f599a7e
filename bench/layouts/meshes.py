"""The ranks and the layout of a call."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Mesh:
    """A layout on consecutive ranks from `first`, ordered tp (innermost), dp, pp."""

    dp: int = 1
    tp: int = 1
    pp: int = 1
    first: int = 0
    zero: int = 0

    @property
    def ranks(self) -> range:
        return range(self.first, self.first + self.dp * self.tp * self.pp)

    def line(self, call: str, *settings: str) -> str:
        """A call's line in a plan."""
        degrees = f"dp: {self.dp}, tp: {self.tp}, pp: {self.pp}, zero: {self.zero}"
        return f"{call} on gpus({self.first}, {self.ranks.stop}) {{ {', '.join([degrees, *settings])} }}"

    def __str__(self) -> str:
        return f"`d{self.dp}t{self.tp}p{self.pp}` on {self.first}–{self.ranks[-1]}"
