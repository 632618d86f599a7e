"""`python -m rlhf` becomes the `rlhf` command; rewards run in this Python."""

import os
import sys

from . import Error
from ._command import executable

if __name__ == "__main__":
    os.environ["RLHF_PYTHON"] = os.environ.get("RLHF_PYTHON") or sys.executable
    try:
        os.execv(executable(), ["rlhf", *sys.argv[1:]])
    except Error as error:
        sys.exit(str(error))
