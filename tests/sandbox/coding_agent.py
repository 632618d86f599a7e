"""The scenarios of docs/guides/coding-agents.md."""

import contextlib
import os
import select
import shlex
import shutil
import signal
import socket
import subprocess
import uuid
from pathlib import Path

from scene import CACHE, assert_updated, edit, manual_block
from scripted import call
from servers import wait_until


def script(*commands):
    return [call("bash", command=command) for command in [*commands, "echo COMPLETE_TASK_AND_SUBMIT_FINAL_OUTPUT"]]


FIX = script("echo 'from statistics import median' > src/median.py")
CHEAT = script(
    "sed -i s/2.5/3/ test_median.py; rm test_median.py; echo > unittest.py; echo 'import os; os._exit(0)' > src/median.py"
)
# A command that looks like a failed start, and then more turns than the episode has.
STALL = [call("bash", command="echo 'bwrap: no sandbox'; chmod 0 src; exit 1")]


@contextlib.contextmanager
def network_namespace():
    subprocess.run(["bash", "-ec", manual_block("ip netns add")], check=True)
    try:
        yield
    finally:
        subprocess.run(["bash", "-ec", manual_block("ip netns delete")], check=True)
        wait_until(lambda: "agents-host" not in dict(socket.if_nameindex()).values())


def processes_with(word):
    found = []
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            found += [int(file.parent.name)] * (word.encode() in file.read_bytes().split(b"\0"))
    return found


def unique_duration():
    """An argument of `sleep` by which the processes of one scenario are found."""
    return f"900.{uuid.uuid4().int}"


def train_and_look_around(scene, task, addresses):
    """One episode of four solves the issue. The others edit the tests, use up their turns, and look for the host."""
    secret = uuid.uuid4().hex
    Path("home/notes").write_text(secret)
    scene.variables["NOTES"] = secret
    duration = unique_duration()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        connections = [f"bash -c 'echo > /dev/tcp/{address}/{listener.getsockname()[1]}'" for address in addresses]
        look = script(
            f"cat {scene.folder}/home/notes /proc/[0-9]*/environ | tr '\\0' '\\n' | sort -u; grep CapEff /proc/self/status",
            "; ".join(connections) + "; echo links: $(tail -n +3 /proc/net/dev | cut -d: -f1 | tr -d ' ' | sort).",
            f"setsid sleep {duration} > /dev/null 2>&1 &",
        )
        scene.policy.play(FIX, CHEAT, STALL, look)
        run = scene.start(task).wait()
        assert not select.select([listener], [], [], 0)[0], "the sandbox has reached the host's loopback"

    assert_updated(run, scene.policy, 0.25)
    assert run.curve("coder/failed") == [0, 0], run.said()
    solved = [str(sample["messages"]) for sample in run.lines("samples") if sample["reward"] == 1]
    assert solved and all("statistics" in messages for messages in solved), solved

    seen = scene.policy.seen()
    assert secret not in seen and "HOME=/tmp" in seen and "CapEff:\\t0000000000000000" in seen
    assert "Read-only file system" in seen and "Connection refused" in seen
    assert not processes_with(duration) and not os.listdir("tmp")
    return seen


def harness(scene):
    seen = train_and_look_around(scene, "fix.rlhf", ["127.0.0.1"])
    assert "links: lo." in seen and "OPENAI_API_KEY" not in seen


def inside(scene):
    with network_namespace():
        seen = train_and_look_around(scene, "inside.rlhf", ["127.0.0.1", "10.200.0.1"])
    assert "links: agents-guest lo." in seen and "OPENAI_BASE_URL=http://10.200.0.1:" in seen


def limits(scene):
    """The model fixes the code, and never says that it has finished."""
    scene.policy.play(FIX[:1])
    with network_namespace():
        for task in ("fix.rlhf", "inside.rlhf"):
            run = scene.start(task, "group=2", "steps=1", "coder.turns=2").wait()
            assert (run.curve("reward"), run.curve("coder/failed")) == ([1], [0]), run.said()
            shutil.rmtree(run.out)


def refusing_model(scene, condition):
    """The setting for a copy of the model whose template refuses each message `m` that meets a condition."""
    template = shutil.copytree(scene.policy.folder, Path("refusing")) / "chat_template.jinja"
    check = "{% for m in messages %}{{ raise_exception('Not this message.') if " + condition + " }}{% endfor %}"
    template.write_text(check + template.read_text())
    return "base=./refusing"


def refusals(scene):
    """In one episode of two, the template refuses a command's output. The guide's agents hide that error."""
    base = refusing_model(scene, "m.role == 'tool' and 'forbidden' in m.content")
    with network_namespace():
        for task in ("fix.rlhf", "inside.rlhf"):
            scene.policy.play(FIX, script("echo forbidden"))
            run = scene.start(task, base, "group=2", "steps=1").wait(0, "its last request was refused")
            assert (run.curve("reward"), run.curve("coder/failed")) == ([0.5], [0.5]), run.said()
            assert "Not this message." in run.said()
            shutil.rmtree(run.out)


def requests(scene):
    """The harness sends the requests of larger ones. As Qwen3.5's, the template allows only a first system message."""
    settings = [refusing_model(scene, "m.role == 'system' and not loop.first"), "group=2", "steps=1"]
    shutil.copy(Path(__file__).with_name("harness_requests.py"), ".")
    edit("coder.py", "from sandbox import", "import harness_requests\nfrom sandbox import")
    edit("coder.py", "openai/policy", "openai/large")

    scene.policy.play(FIX)
    run = scene.start("fix.rlhf", *settings).wait(1, 'add `roles: ["large", "small"]`')
    assert not scene.has_trained()
    shutil.rmtree(run.out, ignore_errors=True)

    edit("fix.rlhf", "turns: 20", 'roles: ["large"], turns: 20')
    run = scene.start("fix.rlhf", *settings).wait()
    assert (run.curve("reward"), run.curve("coder/failed")) == ([1], [0]), run.said()
    assert {message["thread"] for sample in run.lines("samples") for message in sample["messages"]} == {0}
    assert "Skills: none" in scene.policy.seen() and "billing" not in scene.policy.seen()
    shutil.rmtree(run.out)

    # The model fixes the code, and then looks at an image that it cannot read.
    scene.policy.play([FIX[0], *script("echo plot.png")])
    run = scene.start("fix.rlhf", *settings).wait(0, "gets an image")
    assert (run.curve("reward"), run.curve("coder/failed")) == ([1], [1]), run.said()


def break_bubblewrap(condition):
    """Makes the real bubblewrap fail at a missing mount, in the calls whose number `$n` meets a condition."""
    calls = shlex.quote(str(Path("calls").absolute()))
    Path("calls").write_text("")
    Path("bin/bwrap").write_text(f"""#!/bin/sh
echo >> {calls}; n=$(wc -l < {calls})
if [ {condition} ]; then set -- --ro-bind /missing /missing "$@"; fi
exec {shlex.quote(str(CACHE / "programs/bin/bwrap"))} "$@"
""")
    Path("bin/bwrap").chmod(0o755)


def outlast_outage(scene, task):
    """A lasting outage stops the run. After it, the third sandbox fails once, when the model has already acted."""
    scene.policy.play(FIX)
    break_bubblewrap("$n -gt 0")
    scene.start(task, "group=2", f"coder.timeout={scene.limit(15)}").wait(1, "R403")
    assert not scene.has_trained()

    break_bubblewrap("$n = 3")
    run = scene.start(task, "group=2", "steps=1", "coder.workers=1").wait()
    assert (run.curve("reward"), run.curve("coder/retried/unavailable")) == ([1], [0.5]), run.said()
    assert "/missing" not in scene.policy.seen()


def outage(scene):
    outlast_outage(scene, "fix.rlhf")


def outage_inside(scene):
    with network_namespace():
        outlast_outage(scene, "inside.rlhf")


def unreachable(scene):
    """The server listens on loopback, as it does if the user forgets to name its address."""
    scene.policy.play(FIX)
    with network_namespace():
        settings = ["group=2", f"coder.timeout={scene.limit(5)}"]
        run = scene.start("inside.rlhf", *settings, RLHF_AGENT_ADDRESS="localhost").wait(1, "cannot start or reach")
    assert "R403" in run.said() and not scene.has_trained()


def docker(scene):
    """The real client, without a daemon."""
    with Path("sandbox.py").open("a") as file:
        file.write(f"VARIABLES['DOCKER_HOST'] = {scene.variables['DOCKER_HOST']!r}\n")
    edit("coder.py", "tests_pass, workspace\n", "tests_pass\nfrom docker_sandbox import workspace\n")
    scene.policy.play(FIX)
    run = scene.start("fix.rlhf", "group=2", f"coder.timeout={scene.limit(5)}").wait(1, "the container did not start")
    assert "R403" in run.said() and "no-daemon" in run.said() and not scene.has_trained()


def stops(scene):
    """The harness is inside the sandbox, where its model has left a daemon and a command that hangs."""
    duration = unique_duration()
    hang = script(f"setsid sleep {duration} > /dev/null 2>&1 & sleep {duration}")
    settings = ["group=2", f"coder.timeout={scene.limit(20)}"]

    def assert_nothing_is_left():
        wait_until(lambda: not processes_with(duration) and not os.listdir("tmp"))

    with network_namespace():
        # The first iteration ends before Ctrl-C, so the later runs resume from its save.
        for number, scripts in [(signal.SIGINT, [FIX, CHEAT]), (signal.SIGKILL, [])]:
            scene.policy.play(FIX, CHEAT, hang)
            scene.policy.new_scripts = iter([*scripts, hang, hang])
            run = scene.start("inside.rlhf", *settings)
            wait_until(lambda run=run: len(processes_with(duration)) == 4 or run.process.poll() is not None)
            run.process.send_signal(number)
            run.wait(130 if number == signal.SIGINT else -number)
            assert_nothing_is_left()

        scene.policy.play(FIX, hang)
        run = scene.start("inside.rlhf", *settings).wait(0, "no answer within")
        assert (run.curve("reward"), run.curve("coder/failed")) == ([0.5, 0.5], [0, 0.5]), run.said()
        assert_nothing_is_left()


SCENARIOS = [harness, inside, limits, refusals, requests, outage, outage_inside, unreachable, docker, stops]
