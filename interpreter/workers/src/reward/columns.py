"""The arguments that a reward with `columns: true` takes from the row, by the names of its parameters."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Any

# The usual names of the parameter that takes the response.
RESPONSE_NAMES = ("response", "completion", "completions", "solution_str", "solution_strs")
# The parameters that take the response without its thought, and with all of it.
TEXT_FORMS = ("final_response", "full_response")
# The columns that may supply verl's `ground_truth`. Its own datasets nest it in `reward_model`.
TRUTH_COLUMNS = ("ground_truth", "reward_model", "answer", "gold", "target", "label")


@dataclass
class ColumnArguments:
    """The parameters that columns supply. The rank compares these fields with the dataset."""

    # The parameters that `functools.partial` or `args:` have given a value.
    bound: list[str]
    # For each required parameter, the columns that can supply it.
    needed: dict[str, list[str]] = field(default_factory=dict)
    # The parameter that gets the response only by its position, and so must not name a column.
    response: str | None = None
    # Other parameters that were matched by position, or that would get the response twice. A column of their name comes first.
    positional: list[str] = field(default_factory=list)
    # The parameters that get a column if there is one.
    optional: list[str] = field(default_factory=list)
    # The parameters; None if the function takes any keyword.
    accepted: list[str] | None = None
    # The parameter that gets the response, which one of `TEXT_FORMS` has too, unless a column has its name.
    repeated: str | None = None

    def match(self, declared: list[str], keywords: list[str], names: list[str], reserved: Collection[str]) -> list[str]:
        """Finds parameters for the declared arguments whose `keywords` are none of the function's `names`."""
        keywords = list(keywords)
        response = next((at for at, name in enumerate(declared) if name in RESPONSE_NAMES), 0)
        for at in sorted(range(len(declared)), key=lambda at: at != response):
            if keywords[at] in names or not names:
                continue

            unmatched = [
                name for name in names if name not in keywords and name not in reserved and name not in self.bound
            ]
            response_names = [name for name in unmatched if name in RESPONSE_NAMES]
            text_forms = [name for name in names if name in TEXT_FORMS and name in reserved]
            if at == response and text_forms and not response_names:
                self.response = text_forms[0]
            elif at == response and unmatched:
                # By preference: a usual name, the next parameter from this position on, or any.
                keywords[at] = [*response_names, *(name for name in names[at:] if name in unmatched), *unmatched][0]
                self.response = None if response_names else keywords[at]
            elif at < len(names) and names[at] in unmatched:
                keywords[at] = names[at]
                self.positional.append(names[at])

        if keywords and keywords[response] in names and set(TEXT_FORMS) & set(names) & set(reserved):
            # The function has the response already, and many datasets call their answers `response` or `completion`.
            self.repeated = keywords[response]
            self.positional.append(self.repeated)
        return keywords

    def require(self, lacking: list[str], unmatched: list[str], accepted: list[str] | None) -> None:
        self.needed = {
            name: list(TRUTH_COLUMNS) if name in ("ground_truth", "ground_truths") else [name] for name in lacking
        }
        self.accepted = accepted
        self.optional = [name for name in unmatched + self.positional if name not in lacking + self.bound]

    def values(self, rows: list[dict[str, Any]], taken: Collection[str], style: str) -> dict[str, Any]:
        """The cells for the parameters that are not `taken`; lists of them in the style `batch`."""
        present = rows[0] if rows else {}
        wanted = [name for name in present if name in self.positional or name not in taken and name not in self.bound]
        sources = {name: name for name in wanted if self.accepted is None or name in self.accepted}
        sources |= {name: next(filter(present.__contains__, columns), name) for name, columns in self.needed.items()}

        cells = {name: [column_cell(row, name, source) for row in rows] for name, source in sources.items()}
        return cells if style == "batch" else {name: column[0] for name, column in cells.items()}

    @staticmethod
    def with_messages(
        calls: list[list[Any]], rows: list[dict[str, Any]], declared: list[str], keywords: Sequence[str | None]
    ) -> list[list[Any]]:
        """As in TRL, `completions` are messages where the prompt is, unless the program declares their type."""
        if "completions" not in keywords or "completions" in declared:
            return calls

        at = keywords.index("completions")
        calls = [list(call) for call in calls]
        for call, row in zip(calls, rows):
            if isinstance(row.get("prompt"), list) and isinstance(call[at], str):
                call[at] = [{"role": "assistant", "content": call[at]}]
        return calls


def column_cell(row: dict[str, Any], parameter: str, source: str) -> Any:
    cell = row.get(source)
    return cell["ground_truth"] if source != parameter and source == "reward_model" and isinstance(cell, dict) else cell
