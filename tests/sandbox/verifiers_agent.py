"""The scenarios of `std.verifiers`, from docs/guides/agents.md."""

import json
import os
import shutil
import subprocess
from pathlib import Path

from scene import CACHE, ROOT, assert_updated, edit
from scripted import call
from servers import Run

HARBOR_TASK = {
    "instruction.md": "Write the word hello into the file greeting.",
    "task.toml": 'version = "1.0"\n',
    "environment/README": "The task needs no image.",
    "tests/test.sh": "if grep -qx hello greeting; then echo 1; else echo 0; fi > /logs/verifier/reward.txt\n",
}


def prepare(scene):
    shutil.copy(Path(__file__).with_name("my_taskset.py"), ".")
    Path("index").mkdir()
    scene.variables |= {
        "UV_DEFAULT_INDEX": Path("index").absolute().as_uri(),
        "UV_FIND_LINKS": str(CACHE / "wheels"),
        "UV_PYTHON": str(CACHE / "programs/bin/python"),
        "UV_COMPILE_BYTECODE": "1",
        "HARBOR_TELEMETRY": "0",
        "LITELLM_LOCAL_MODEL_COST_MAP": "True",
    }


def verifiers(scene):
    prepare(scene)
    scene.policy.play(["5"], ["6"])
    run = scene.start("taskset.rlhf", "group=2", "solver.workers=2").wait()
    assert_updated(run, scene.policy, 1.0)
    assert [run.curve(f"solver/{name}") for name in ("correct", "answered", "position")] == [
        [0.5] * 2,
        [1] * 2,
        [0.5] * 2,
    ]
    assert "What is 2 + 3?" in scene.policy.seen() and "What is 1 + 4?" in scene.policy.seen()


def verifiers_errors(scene):
    prepare(scene)
    settings = ["batch=1", "group=2", "steps=1", "solver.otherwise=-3"]
    scene.policy.play(["5"], ["crash"])
    Path("broken").touch()
    run = scene.start("taskset.rlhf", *settings, f"solver.timeout={scene.limit(5)}").wait(
        1, "the task cannot be set up"
    )
    assert "R403" in run.said() and not scene.has_trained()

    Path("broken").unlink()
    run = scene.start("taskset.rlhf", *settings).wait(0, "the reward has crashed")
    assert (run.curve("reward"), run.curve("solver/failed")) == ([(1.5 - 3) / 2], [0.5]), run.said()


def verifiers_mistakes(scene):
    prepare(scene)
    scene.policy.play(["5"])
    edit("taskset.rlhf", "range(2)", "range(3)")
    scene.start("taskset.rlhf", "batch=3", "group=2").wait(1, "has no task at index 2")
    assert not scene.has_trained()

    shutil.rmtree("out", ignore_errors=True)
    edit("taskset.rlhf", "harness:", "harnes:")
    scene.start("taskset.rlhf", "group=2").wait(1, "verifiers refuses `env`")
    assert not scene.has_trained()


def start_harbor(scene, *settings):
    """Runs the manual's task on a local registry. Harbor grades in /tests and /logs, so the run gets a root folder of its own."""
    prepare(scene)
    for name, text in HARBOR_TASK.items():
        Path("tasks/greet", name).parent.mkdir(parents=True, exist_ok=True)
        Path("tasks/greet", name).write_text(text)
    # Harbor exports only the tasks that it fetches from a repository.
    commit = "git init -q && git add . && git -c user.name=test -c user.email=test@localhost commit -qm tasks"
    subprocess.run(commit, shell=True, cwd="tasks", check=True)
    tasks = [{"name": "greet", "git_url": (scene.folder / "tasks").as_uri(), "path": "greet"}]
    Path("registry.json").write_text(json.dumps([{"name": "local", "version": "1", "description": "", "tasks": tasks}]))
    edit("harbor.rlhf", '"harbor/hello-world"', f'"local", registry_path: "{scene.folder}/registry.json"')

    folders = [f"/{name}" for name in os.listdir("/") if name not in ("dev", "proc", "tmp", "tests", "logs")]
    mounts = [word for folder in folders for word in ("--ro-bind-try", folder, folder)]
    mounts += ["--dev", "/dev", "--proc", "/proc", "--tmpfs", "/tmp", "--ro-bind", ROOT, ROOT]
    mounts += ["--ro-bind", Path(os.environ["RLHF"]).parent, Path(os.environ["RLHF"]).parent]
    mounts += ["--bind", scene.folder.parent, scene.folder.parent]
    launcher = [CACHE / "programs/bin/bwrap", "--die-with-parent", "--unshare-pid", *mounts]
    arguments = ["run", "grpo", "task=harbor.rlhf", f"base={scene.policy.folder}", "batch=1", "steps=2", "limit=4096"]
    return Run(scene.folder, *arguments, *settings, "--out", "out", variables=scene.variables, launcher=launcher)


def harbor(scene):
    """One episode of three solves the task, one does not, and one uses up its turns."""
    edit("harbor.rlhf", '"docker" }, max_turns: 20', '"subprocess" }')
    scripts = [[call("bash", command=f"echo {word} > greeting"), "Done."] for word in ("hello", "bye")]
    scene.policy.play(*scripts, [call("bash", command="true")])
    run = start_harbor(scene, "group=3", "solver.workers=1", "solver.turns=3", "solver.otherwise=-1").wait()
    assert_updated(run, scene.policy, 0)
    assert sorted(sample["reward"] for sample in run.lines("samples")[:3]) == [-1, 0, 1]
    assert run.curve("solver/failed") == [0, 0] and HARBOR_TASK["instruction.md"] in scene.policy.seen()


def harbor_docker(scene):
    scene.policy.play(["Done."])
    run = start_harbor(scene, "group=2", f"solver.timeout={scene.limit(15)}").wait(1, "the engine is not reachable")
    assert "R403" in run.said() and not scene.has_trained()


SCENARIOS = [verifiers, verifiers_errors, verifiers_mistakes, harbor, harbor_docker]
