"""Becomes the `rlhf` that was installed with this package; rewards run in this Python."""

import os
import sys
from importlib.metadata import files


def main() -> None:
    # The installer's record knows where scripts went: an environment, the user's folder, a prefix.
    installed = (str(file.locate()) for file in files("rlhf-lang") or [] if file.name == "rlhf")
    executable = next(filter(os.path.isfile, installed), None)
    if executable is None:
        sys.exit("the executable `rlhf` is missing: install rlhf-lang again")
    os.environ["RLHF_PYTHON"] = os.environ.get("RLHF_PYTHON") or sys.executable
    os.execv(executable, ["rlhf", *sys.argv[1:]])


if __name__ == "__main__":
    main()
