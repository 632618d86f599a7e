"""Execs a program under a guard.

Arguments: the interpreter's pid, its LC_CTYPE, and the words of the command.
"""

import os
import sys

from ..process.guard import guard

guard(int(sys.argv[1]))
# Python sets it for itself in the C locale.
if sys.argv[2]:
    os.environ["LC_CTYPE"] = sys.argv[2]
else:
    os.environ.pop("LC_CTYPE", None)
try:
    os.execvp(sys.argv[3], sys.argv[3:])
except OSError as error:
    print(f"`{sys.argv[3]}` cannot be started: {error.strerror}", file=sys.stderr, flush=True)
    os._exit(127)
