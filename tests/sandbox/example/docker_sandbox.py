"""A replacement for `workspace` of sandbox.py that runs all commands of an episode in one Docker container.

A container is a child of the Docker daemon, so rlhf cannot kill it. The agent removes it and waits for that to finish.
The container also has a time limit, in case the agent is killed before it can clean up.
"""

import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

from sandbox import VARIABLES


@contextmanager
def workspace(repo):
    repo = Path(__file__).parent / repo
    with tempfile.TemporaryDirectory() as folder:
        source = shutil.copytree(repo / "src", f"{folder}/src")
        docker = shutil.which("docker") or "docker"
        name = f"episode-{Path(folder).name}"
        options = f"""
            --detach --rm --init --name {name} --user {Path(folder).stat().st_uid} --workdir /repo
            --network none --cap-drop ALL --read-only --tmpfs /tmp --memory 1g --pids-limit 256
            --env HOME=/tmp --env PYTHONDONTWRITEBYTECODE=1
        """.split()
        mounts = ["--volume", f"{repo}:/repo:ro", "--volume", f"{source}:/repo/src"]
        try:
            start = [docker, "run", *options, *mounts, "python:3.12", "sleep", "7200"]
            started = subprocess.run(start, env=VARIABLES, capture_output=True, text=True, check=False)
            if started.returncode != 0:
                raise ConnectionError(f"the container did not start: {started.stderr.strip()}")
            yield [docker, "exec", name]
        finally:
            subprocess.run([docker, "rm", "--force", name], env=VARIABLES, capture_output=True, check=False)
