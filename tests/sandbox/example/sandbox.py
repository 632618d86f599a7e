"""Runs each command in a new bubblewrap sandbox, which has no network, no home folder and none of your variables.

The system's programs and the repository are mounted read-only. Only `src/` is writable, and each episode has its own
copy of it. The sandbox runs the repository's tests with the system's `python3`.
"""

import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

ISOLATION = """
    --unshare-all --cap-drop ALL --die-with-parent --new-session
    --ro-bind /usr /usr --ro-bind /bin /bin --ro-bind /lib /lib --ro-bind-try /lib64 /lib64
    --ro-bind-try /etc/alternatives /etc/alternatives --proc /proc --dev /dev --tmpfs /tmp
""".split()  # noqa: SIM905
VARIABLES = {"PATH": "/usr/bin:/bin", "HOME": "/tmp", "PYTHONDONTWRITEBYTECODE": "1"}
MAX_OUTPUT = 1_000_000


@contextmanager
def workspace(repo):
    """Yields the command that starts a sandbox with this episode's files."""
    repo = Path(__file__).parent / repo
    with tempfile.TemporaryDirectory() as folder:
        source = shutil.copytree(repo / "src", f"{folder}/src")
        mounts = ["--ro-bind", repo, "/repo", "--bind", source, "/repo/src", "--chdir", "/repo"]
        yield [shutil.which("bwrap") or "bwrap", *ISOLATION, *mounts]


def run(sandbox, command, variables=VARIABLES):
    """Returns the exit status and the output of a command."""
    # The first line is printed before the command runs, so the model cannot fake a failed start.
    announce = ["sh", "-c", 'echo started; exec "$@"', "sh"]
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen([*sandbox, *announce, *command], env=variables, **streams) as process:
        output = process.stdout.read(MAX_OUTPUT).decode(errors="replace")

    if not output.startswith("started\n"):
        raise ConnectionError(f"the sandbox did not start: {output.strip()}")
    return process.returncode, output.removeprefix("started\n")


def shell(sandbox, script):
    return run(sandbox, ["timeout", "--signal=KILL", "30", "bash", "-c", script])


def tests_pass(sandbox):
    status, output = shell(sandbox, "python3 -m unittest")
    return status == 0 and output.endswith("\nOK\n")
