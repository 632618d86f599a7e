"""Training runs of the agents in user/. Each scenario returns what it measured."""

import itertools
import json
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
from pathlib import Path
from statistics import mean

from files import FIXTURES, TOKENS, add_tool_calls, data_sets, write_checkpoint
from servers import Run, wait_until

HERE = Path(__file__).resolve().parent
ALGORITHMS = HERE.parents[1] / "algorithms"
SMOLLM2 = os.environ["RLHF_SMOLLM2"]
PROGRAM = """
use std.grpo {{ group_relative }}
use std.ppo {{ clipped }}
data sums = jsonl("{rows}") {{ question: text, answer: text }}
env solver({params}) = agent({agent}, turns: {turns}, timeout: {timeout})
model policy = causal("{model}", dtype: f32, optim: adamw({lr}))
step over sums[B: {batch}], iterations: {iterations} {{
  play = generate(policy, with: solver({columns}), {options})[G: {group}, T: ..{limit}]
  train policy {{
    lp = logp(policy, play)
    minimize -mean(clipped(exp(lp - play.logp), {advantage}))
    log apart: max(abs(lp - play.logp))
  }}
  log reward: mean(play.reward), turns: max(play.turns), threads: max(play.threads)
  {after}
}}
{evaluation}
"""
# A run saves when it evaluates.
EVALUATION = """data held = jsonl("data/sums.held.jsonl") { answer: text }
eval every 2 over held[H: 1] {
  best = generate(policy, answer, temperature: 0)[T: ..1]
  log sure: mean(best.logp)
}"""
DEFAULTS = {
    "rows": "sums.jsonl",
    "params": "question: text",
    "columns": "question",
    "agent": '"agent.py:summarise"',
    "turns": 6,
    "timeout": 900,
    "model": "./model",
    "lr": 3e-3,
    "batch": 2,
    "iterations": 2,
    "options": "temperature: 1",
    "group": 2,
    "limit": 60,
    "advantage": "group_relative(play.reward, G)",
    "after": "",
    "evaluation": "",
}
ALONE = {"batch": 1, "group": 1, "iterations": 1, "advantage": "play.reward"}
TOOLS = {"model": "./caller", "options": "temperature: 1.5", "group": 4, "iterations": 1, "limit": 200}


def start(name, *flags, text=None, **parts):
    Path(f"{name}.rlhf").write_text(text or PROGRAM.format(**DEFAULTS | parts))
    variables = {"RLHF_PYTHON": os.environ["AGENT_PYTHON"], "PYTHONPATH": "", "HF_HUB_OFFLINE": "1"}
    # LiteLLM would download its prices, and mini-swe-agent write into the home folder.
    variables |= {"LITELLM_LOCAL_MODEL_COST_MAP": "True", "MSWEA_GLOBAL_CONFIG_DIR": str(Path.cwd())}
    return Run(Path.cwd(), "run", f"{name}.rlhf", "--out", name, "--continue", *flags, variables=variables)


def outcome(run):
    """The responses, rewards and final weights. Removes the run's directory, which is 2 GB for SmolLM2."""
    results = (
        [sample["response"] for sample in run.wait().lines("samples")],
        run.curve("reward"),
        (run.out / "policy/model.safetensors").read_bytes(),
    )
    shutil.rmtree(run.out)
    return results


def guess():
    """`guess` as one text on SmolLM2, with its class and with a loop over the client."""
    shipped = (HERE.parent / "stored/programs/guess.rlhf").read_text().partition("eval every")[0]
    looped = shipped.replace('python("envs/secret.py:Secret"', 'agent("agent.py:guess"').replace(
        'chat("Answer with one word. "), ', ""
    )
    flags = [f"base={SMOLLM2}", "batch=2", "group=6", "--iterations", "2", "--dtype", "f32"]
    ours, theirs = (outcome(start(name, *flags, text=text)) for name, text in (("loop", looped), ("class", shipped)))
    assert ours[:2] == theirs[:2] and 0 < mean(ours[1]) < 1, (ours[:2], theirs[:2])
    assert ours[2] == theirs[2], "the weights differ"
    return f"rewards {ours[1]}"


def summaries():
    """transformers scores each turn on the messages that the agent sent."""
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    logs = "\n".join(f"log at_{t}: sum(if index(T) == {t} then play.logp else 0)" for t in range(24))
    model, tokenizer, gaps = (
        AutoModelForCausalLM.from_pretrained("letters"),
        AutoTokenizer.from_pretrained("letters"),
        [],
    )
    for seed, layout in enumerate(["d1", "t2", "p2"]):
        parts = ALONE | {
            "agent": '"agent.py:summarise", roles: ["policy", "adviser"], args: { record: true }',
            "model": "./letters",
            "after": logs,
        }
        run = start(f"summaries-{layout}", "--layout", layout, "--seed", str(seed), **parts).wait()
        expected = []
        for turn in json.loads(Path("turns.jsonl").read_text().splitlines()[-1]):
            prompt = tokenizer.apply_chat_template(turn["messages"], add_generation_prompt=True)["input_ids"]
            said = tokenizer.encode(turn["text"]) + [tokenizer.eos_token_id] * turn["finished"]
            expected += (
                model(torch.tensor([prompt + said]))
                .logits[0, len(prompt) - 1 :]
                .log_softmax(-1)[range(len(said)), said]
                .tolist()
            )
        assert run.curve("threads") == [4] and len(expected) > 6
        gaps += [
            abs(run.curve(f"at_{t}")[0] - x) for t, x in itertools.zip_longest(range(24), expected, fillvalue=0)
        ] + run.curve("apart")
    assert max(gaps) < 1e-5, gaps
    return f"{max(gaps):.1e}"


def command():
    shell = 'command: "cd . && UNUSED=1 $RLHF_PYTHON agent.py"'
    assert outcome(start("command", agent=shell, batch=1, iterations=1)) == outcome(
        start("function", batch=1, iterations=1)
    )


def protocol():
    run = start("protocol", **ALONE, agent='"agent.py:protocol"', options="top_k: 1").wait(0, "sets `temperature`")
    assert (run.curve("reward"), run.curve("turns")) == ([1], [6])


def responses():
    run = start("responses", **ALONE, agent='"agent.py:responses"', options="top_k: 1").wait()
    assert (run.curve("reward"), run.curve("turns"), run.curve("threads")) == ([1], [4], [3])


def frameworks():
    from framework_runs import play_all

    return play_all(start)


def proportional_bytes(pid):
    """The memory of a process and its descendants. A page that several share is divided among them; page tables count too."""
    parents = dict(
        map(int, line.split()) for line in subprocess.check_output(["ps", "-eo", "pid=,ppid="], text=True).splitlines()
    )
    tree = [pid]
    for known in tree:
        tree.extend(child for child, parent in parents.items() if parent == known)
    text = "".join(Path(f"/proc/{own}/{name}").read_text() for own in tree for name in ("smaps_rollup", "status"))
    return 1024 * sum(map(int, re.findall(r"^(?:Pss|VmPTE):\s+(\d+)", text, re.MULTILINE)))


def crowd():
    """256 episodes are open at once."""
    run = start("crowd", agent='"agent.py:crowd", workers: 256', group=128, iterations=1, limit=8)
    arrived = Path("arrived")
    wait_until(lambda: arrived.exists() and arrived.stat().st_size == 256 or run.process.poll() is not None)
    assert run.process.poll() is None, run.said()
    used = proportional_bytes(run.process.pid) / 1e9
    Path("measured").touch()
    forecast = float(re.search(r"needs about ([\d.]+) GB", run.wait().said())[1])
    assert run.curve("reward") == [1] and abs(forecast / used - 1) < 0.3, (used, forecast)
    return f"{used:.1f} GB, forecast {forecast} GB"


def failures():
    """Of eleven agents one hangs, one dies, one uses the key of another, and one raises."""
    run = start(
        "failures", **ALONE | {"batch": 11}, agent='"agent.py:unreliable", otherwise: 0, workers: 3', timeout=8
    ).wait()
    assert round(run.curve("reward")[0] * 11) == 7, run.said()


def limits():
    """A bug after a limit is a failure, and a run without turns is warned of."""
    start("bug", **ALONE, agent='"agent.py:careless"', turns=1).wait(1, "ZeroDivisionError")
    start("no-turn", **ALONE, agent='"agent.py:summarise", tokens: 5').wait(0, "nothing to train on")


def uses_tools(run):
    assert min(run.wait().curve("reward")) > 0 and run.curve("turns") > [1] and run.curve("threads") == [1], run.said()
    assert max(run.curve("apart")) < 1e-5
    return outcome(run)


def sdk():
    found = []
    for api, streamed in itertools.product(["chat_completions", "responses"], ["false", "true"]):
        agent = f'"sdk.py:run", args: {{ api: "{api}", streamed: {streamed} }}'
        found.append(uses_tools(start(f"sdk-{api}-{streamed}", **TOOLS, agent=agent)))
    assert found == found[:1] * 4


def messages():
    """Anthropic's client, with and without streaming, trains as OpenAI's does."""
    found = []
    # Sums that are weighted by position tell whether the same tokens are trained.
    logs = "log tokens: sum(len(play, T)), weighted: sum(play.logp * index(T))"
    for client in ("openai", "whole", "streamed"):
        agent = f'"anthropic_client.py:count", args: {{ client: "{client}" }}'
        run = start(f"messages-{client}", **TOOLS | {"iterations": 2}, agent=agent, after=logs).wait()
        curves = {name: run.curve(name) for name in ("policy.loss", "policy.grad_norm", "tokens", "weighted")}
        chats = [[sample["prompt"], sample["messages"]] for sample in run.lines("samples")]
        assert min(curves["policy.grad_norm"]) > 0 and max(run.curve("turns")) > 1 and run.curve("threads") == [1, 1]
        found.append((curves, chats, outcome(run)))
    assert found == found[:1] * 3, [curves for curves, *_ in found]
    return str(found[0][0])


def messages_protocol():
    from messages_runs import play_protocol

    play_protocol(start)


def harness():
    """A title, late system messages and billing lines, through each API, train as a plain conversation does."""

    def play(name, api, arguments="", roles=', roles: ["large"]', **parts):
        agent = f'"harness.py:run", args: {{ api: "{api}"{arguments} }}{roles}'
        return start(f"harness-{name}-{api}", agent=agent, model="./strict", **parts)

    expected = outcome(play("plain", "chat", ", is_plain: true"))
    for api in ("chat", "responses", "messages"):
        run = play("whole", api).wait(0, "sends system messages where")
        assert (run.curve("turns"), run.curve("threads")) == ([3, 3], [1, 1]), run.said()
        assert min(run.curve("policy.grad_norm")) > 0 and outcome(run) == expected, api

        # Of eleven agents, one shows the text model an image, and hides the error.
        run = play("image", api, ", shows_image: true", **ALONE | {"batch": 11}).wait(0, "gets an image")
        assert round(run.curve("solver/failed")[0] * 11) == 1, run.said()

        run = play("unnamed", api, roles="").wait(1, 'add `roles: ["large", "small"]`')
        assert not (run.out / "policy").exists()


def verifiers():
    uses_tools(start("rubric", **TOOLS, agent='"rubrics.py:run", args: { name: "tools" }'))
    start("broken", **TOOLS, agent='"rubrics.py:run", args: { name: "broken" }').wait(1, "the environment is broken")


def learning():
    """SmolLM2 in an environment of `verifiers` that rewards a sum's right equation, and nothing else."""
    parts = {
        "rows": "data/sums.jsonl",
        "params": "question: text, answer: text",
        "columns": "question, answer",
        "model": SMOLLM2,
    }
    sizes = {"lr": 1e-5, "batch": 3, "group": 6, "iterations": 12, "limit": 16}
    reward = (
        start("learning", "--no-save", agent='"rubrics.py:run", args: { name: "sums" }', **parts, **sizes)
        .wait()
        .curve("reward")
    )
    assert mean(reward[-4:]) > 2 * mean(reward[:4]), reward
    return f"reward {mean(reward[:4]):.2f} to {mean(reward[-4:]):.2f}"


def cards():
    """In the shipped `spiral`, each thread has one player, and is told one card that no other thread is told."""
    run = start(
        "cards",
        f"base={SMOLLM2}",
        "--iterations",
        "1",
        "--no-save",
        text=(ALGORITHMS / "spiral.rlhf").read_text().partition("eval every")[0],
    )
    played = [
        sample for sample in run.wait().lines("samples") if any(message["thread"] for message in sample["messages"])
    ]
    for sample in played:
        told, roles = [json.dumps(sample["prompt"]), ""], [set(), set()]
        for message in sample["messages"]:
            if message["role"] == "assistant":
                roles[message["thread"]].add(message["model"])
            else:
                told[message["thread"]] += message["content"]
        first, second = (set(re.findall("jack|queen|king", text)) for text in told)
        assert len(first) == len(second) == 1 and first != second and roles == [{"first"}, {"second"}], sample
    assert played
    return f"{len(played)} games"


def kills(count=20):
    """SIGKILL at seeded moments, with episodes that stay open between iterations."""
    parts, chance = (
        {"options": "stale: 0..2", "limit": 24, "iterations": 3 * count, "batch": 1, "evaluation": EVALUATION},
        random.Random(0),
    )
    expected, metrics = outcome(start("unbroken", **parts)), Path("killed/metrics.jsonl")
    for done in range(1, 2 * count, 2):
        run = start("killed", **parts)
        wait_until(lambda done=done: metrics.exists() and metrics.read_text().count('"step"') > done)
        time.sleep(chance.random() / 3)
        run.process.kill()
        run.wait(-9)
    assert json.loads(Path("killed/resume-state/state.json").read_text())["iteration"] > count
    assert outcome(start("killed", **parts)) == expected


SCENARIOS = [
    guess,
    summaries,
    command,
    protocol,
    responses,
    frameworks,
    crowd,
    failures,
    limits,
    sdk,
    messages,
    messages_protocol,
    harness,
    verifiers,
    cards,
    learning,
    kills,
]


def write_files():
    shutil.copytree(HERE / "user", ".", dirs_exist_ok=True)
    shutil.copy(ALGORITHMS / "envs/secret.py", ".")
    for name in ("data", "envs"):
        shutil.copytree(ALGORITHMS / name, name)
    Path("sums.jsonl").write_text("".join(json.dumps(row) + "\n" for row in data_sets({})["sums"]))
    for name in ("model", "caller", "letters", "strict"):
        write_checkpoint(FIXTURES / "llama-tied-gqa", Path(name), {})
    add_tool_calls(Path("caller"))
    # As Qwen3.5's, the template of `strict` allows a system message only at the start.
    check = "{%- for m in messages[1:] if m.role == 'system' %}{{ raise_exception('It must be first.') }}{%- endfor %}"
    template = json.loads(Path("strict/tokenizer_config.json").read_text())["chat_template"]
    Path("strict/chat_template.jinja").write_text(check + template)
    # In `letters` a text determines its tokens: all are single characters or plain added tokens, and only one ends a turn.
    tokenizer = json.loads(Path("letters/tokenizer.json").read_text())
    tokenizer["model"]["vocab"] = {
        token[0] if token in TOKENS else token: i for token, i in tokenizer["model"]["vocab"].items()
    }
    for token in tokenizer["added_tokens"]:
        token["special"] = token["id"] == 2
    Path("letters/tokenizer.json").write_text(json.dumps(tokenizer))
    Path("letters/generation_config.json").write_text('{"eos_token_id": 2}')


def main(*names):
    known, failed = {scenario.__name__: scenario for scenario in SCENARIOS}, []
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        write_files()
        for name in names or known:
            try:
                print(f"{name}: {known[name]() or 'ok'}", flush=True)
            except AssertionError:
                failed.append(name)
                traceback.print_exc()
    assert not failed, failed


if __name__ == "__main__":
    main(*sys.argv[1:])
