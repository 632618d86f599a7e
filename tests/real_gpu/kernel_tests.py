"""Runs the unit tests of rlhf-kernels, except the slow ones, on the device that RLHF_TEST_DEVICE names.

Each module has its own process, because a kernel that faults makes every later CUDA call of its process fail.
"""

import argparse
import os
import re
import subprocess
import sys
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

THREADS = 2


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("executable", type=Path)
    parser.add_argument("filters", nargs="*", metavar="NAME", help="run only the tests whose path contains a NAME")
    options = parser.parse_args()

    listing = [options.executable, "--list", "--format=terse", "--skip=slow_", *options.filters]
    tests = re.findall(r"^(\S+): test$", subprocess.check_output(listing, text=True), re.MULTILINE)
    modules = defaultdict(list)
    for test in tests:
        modules[test.partition("::")[0]].append(test)

    # Half of the cores, since another stage runs at the same time.
    jobs = max(1, len(os.sched_getaffinity(0)) // (2 * THREADS))
    with ThreadPoolExecutor(jobs) as pool:
        largest_first = sorted(modules.values(), key=len, reverse=True)
        failed = [test for tests in pool.map(partial(run_tests, options.executable), largest_first) for test in tests]

    names = f"; these did not: {', '.join(failed)}" if failed else ""
    print(f"{len(tests) - len(failed)} of {len(tests)} tests passed{names}")
    return int(bool(failed) or not tests)


def run_tests(executable: Path, tests: list[str]) -> list[str]:
    """Returns those that did not pass."""
    command = [str(executable), "--exact", f"--test-threads={THREADS}", *tests]
    environment = os.environ | {"OMP_NUM_THREADS": "1", "RAYON_NUM_THREADS": str(THREADS)}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, errors="replace", check=False)
    print(done.stdout + done.stderr, flush=True)
    if done.returncode == 0:
        return []

    passed = re.findall(r"^test (\S+).* \.\.\. ok$", done.stdout, re.MULTILINE)
    # A process can also crash after its last test.
    return [test for test in tests if test not in passed] or tests


if __name__ == "__main__":
    sys.exit(main())
