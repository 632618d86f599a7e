"""The manual's list of TRL's options, against TRL's configuration classes."""

import dataclasses
import re
from pathlib import Path

from trl_trainers import TRAINERS

PAGE = Path(__file__).resolve().parents[2] / "docs/reference/trl-options.md"


def check_options() -> int:
    """Each option is in a section that applies to its trainer, and no other name is. Returns their number."""
    options = {
        program: {field.name for field in dataclasses.fields(config) if field.init}
        for program, (_, config) in TRAINERS.items()
    }
    listed: dict[str, set[str]] = {program: set() for program in options}

    for section in PAGE.read_text().split("\n## "):
        if "| option | in rlhf |" not in section:
            continue
        title = section.partition("\n")[0]
        programs = [program for program, (_, config) in TRAINERS.items() if config.__name__ in title] or list(options)
        names = set(re.findall(r"`(\w+)`", " ".join(re.findall(r"^\| (.+?) \| \S.* \|$", section, re.MULTILINE))))

        unknown = names.difference(*(options[program] for program in programs))
        assert not unknown, f"{PAGE.name}, {title}: TRL has no {sorted(unknown)}"
        for program in programs:
            listed[program] |= names

    for program, names in options.items():
        assert names <= listed[program], f"{PAGE.name} lacks {sorted(names - listed[program])} of {program}"
    return len(set().union(*options.values()))


def program_with_margins() -> str:
    return PAGE.read_text().partition("\n### Margins\n")[2].split("```rlhf\n")[1].partition("```")[0]
