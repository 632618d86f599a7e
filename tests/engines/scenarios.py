"""Training runs through a real engine. Each scenario returns the largest difference that it saw between the log-probability of a token
in sampling and in training, or nothing if it compares none."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import mean

import numpy
from files import FIXTURES, add_tool_calls, data_sets, write_checkpoint
from safetensors.numpy import load_file, save_file
from served_teacher import teacher
from servers import CONTEXT, CONTEXT_OPTION, ENVIRONMENTS, HERE, Run, Server, free_url, wait_until

TOLERANCE = 1e-5
PROGRAM = """
use std.grpo {{ group_relative }}
use std.ppo {{ clipped }}
data sums = jsonl("sums.jsonl") {{ question: text }}
model policy = causal({model}, dtype: {dtype}, optim: adamw({lr}))
{items}
step over sums[B: 4], iterations: {iterations} {{
  roll = generate(policy, {prompt}{options}, engine: {engine})[G: 4, T: ..{limit}]
  r = {reward}
  {before}
  train policy {{
    lp = logp(policy, roll)
    minimize -mean(clipped(exp(lp - roll.logp), group_relative(r, G)))
    log apart: max(abs(lp - roll.logp))
  }}
  {after}
  log reward: mean(r), shortest: min(len(roll, T))
}}
"""
DEFAULTS = {
    "model": '"./model"',
    "dtype": "f32",
    "lr": 3e-3,
    "iterations": 2,
    "prompt": "chat(question), ",
    "options": "temperature: 0.8",
    "limit": 8,
    "reward": 'if matches(roll.text, "^[a-m]") then 1 else 0',
    "items": "",
    "before": "",
    "after": "",
}
LORA = '"./model", lora: { rank: 4, alpha: 16 }'
TOOLS = {
    "model": '"./caller"',
    "items": 'env counter() = python("tools.py:Counter", turns: 3, timeout: 900, otherwise: 0)',
    "options": "temperature: 1.5, with: counter()",
    "limit": 40,
    "reward": "roll.reward",
    "after": "log turns: max(roll.turns)",
}


def widen_mlps(checkpoint, width=64):
    """Adds units that are zero. On a CPU SGLang pads MLPs to such a width, but not their adapters."""
    config, tensors = json.loads((checkpoint / "config.json").read_text()), load_file(checkpoint / "model.safetensors")
    for name, tensor in tensors.items():
        padding = [(0, width - size if size == config["intermediate_size"] else 0) for size in tensor.shape]
        tensors[name] = numpy.pad(tensor, padding)
    save_file(tensors, checkpoint / "model.safetensors", {"format": "pt"})
    (checkpoint / "config.json").write_text(json.dumps(config | {"intermediate_size": width}))


class Scene:
    """A folder with three checkpoints of the same weights, and a server for them."""

    def __init__(self, kind, folder):
        self.kind, self.folder, self.url = kind, folder, free_url()
        shutil.copy(HERE / "tools.py", folder)
        (folder / "sums.jsonl").write_text("".join(json.dumps(row) + "\n" for row in data_sets({})["sums"]))
        for name in ("model", "padded", "caller"):
            write_checkpoint(FIXTURES / "llama-tied-gqa", folder / name, {})
            widen_mlps(folder / name)
        # `padded` lacks the last four tokens, and in `caller` they are tool calls.
        tokenizer = json.loads((folder / "model/tokenizer.json").read_text())
        tokenizer["model"]["vocab"] = dict(list(tokenizer["model"]["vocab"].items())[:44])
        (folder / "padded/tokenizer.json").write_text(json.dumps(tokenizer))
        add_tool_calls(folder / "caller")
        # Every special token ends a response. The server also gets end tokens that the other checkpoints lack.
        (folder / "padded/generation_config.json").write_text(json.dumps({"eos_token_id": [2, 0, 1, 3, 4, 20]}))
        self.server = self.new_server(self.url)

    def engine(self, *urls, more=""):
        admin = ', admin: "ENGINE_ADMIN_KEY"' if self.kind == "sglang" else ""
        return f'{self.kind}({json.dumps(urls or [self.url])}, token: "ENGINE_KEY"{admin}{more})'

    def write(self, name, **parts):
        (self.folder / f"{name}.rlhf").write_text(PROGRAM.format(**DEFAULTS | {"engine": self.engine()} | parts))
        return self.folder / f"{name}.rlhf"

    def new_server(self, url, variables=None, **parts):
        program = self.write("server", **{"model": LORA.replace("model", "padded"), "engine": self.engine(url)} | parts)
        return Server(self.kind, program, CONTEXT_OPTION[self.kind], variables)

    def run(self, name, *flags, variables=None, **parts):
        arguments = ["run", self.write(name, **parts).name, "--out", name, "--continue", "--threads", "1", *flags]
        return Run(self.folder, *arguments, variables=variables)


def apart(run):
    assert "R404" not in run.wait().said() and "merged weights" not in run.said(), run.said()
    return max(run.curve("apart"))


def responses(run):
    return [sample["response"] for sample in run.lines("samples")]


def grpo(scene):
    """The first scenario, so that the run starts before the server listens."""
    run = scene.run("grpo", iterations=18, limit=3, lr=1e-2)
    wait_until(scene.server.is_up)
    reward = run.wait().curve("reward")
    assert mean(reward[-5:]) > mean(reward[:3]) + 0.3, reward
    probed = [line["iteration"] for line in run.lines("metrics") if line["seconds"]["roll/probe"] > 0]
    assert probed == [1, 2], probed
    return apart(run)


def adapters(scene):
    runs = []
    for name, model, layout in [("lora", LORA, "t2"), ("qlora", LORA.replace("rank:", "bits: 4, rank:"), "d1")]:
        runs.append(scene.run(name, "--layout", layout, model=model, iterations=3).wait())
        first, second, third = (line["engine_bytes"] for line in runs[-1].lines("metrics"))
        assert second == third < first / 3, runs[-1].said()
    assert len(json.loads(scene.server.ask("/v1/models"))["data"]) == 2, "older adapters are unloaded"
    return max(map(apart, runs))


def tools(scene):
    run = scene.run("tools", **TOOLS).wait()
    assert min(run.curve("reward")) > 0 and max(run.curve("turns")) > 1, run.said()
    return apart(run)


def agent(scene):
    """Threads, and the limits of single requests."""
    shutil.copy(HERE.parent / "combinations/user_code.py", scene.folder)
    items = (
        'env solver(answer: text) = agent("user_code.py:agent", turns: 4, roles: ["solver", "adviser"], timeout: 900)'
    )
    after = "turns = split(roll)[S: ..4]\n  log threads: min(roll.threads), longest: max(len(turns, T))"
    run = scene.run("agent", items=items, prompt="", options="with: solver(question)", limit=40, after=after).wait()
    assert run.curve("threads") == [3, 3] and run.curve("longest") == [4, 4], run.said()
    return apart(run)


def stale(scene):
    """The anchor has the weights that sample in iterations 1, 2 and 4."""
    (scene.folder / "plan.rlhf").write_text(
        "place apart on cluster(nodes: 1, gpus: 2) {\n  train policy on gpus(0, 1) { dp: 1 }\n"
        "  old on gpus(0, 1) { dp: 1 }\n  roll on gpus(1, 2) { dp: 1 }\n}\n"
    )
    after = "next anchor = if iteration % 2 == 0 then policy else anchor\n  log late: max(abs(old - roll.logp))"
    parts = {"items": "model anchor = frozen(policy)", "before": "old = logp(anchor, roll)", "after": after}
    late = scene.run("stale", "--plan", "plan.rlhf", options="stale: 1", iterations=4, **parts).wait().curve("late")
    assert late.pop(2) > 1e-3, late
    return max(late)


def partial(scene):
    """Tokens have the log-probabilities of the current or of the initial weights where their age says so."""
    before = "now = logp(policy, roll)\n  old = logp(anchor, roll)"
    expected = "if roll.age == 0 then now else if roll.age == iteration - 1 then old else roll.logp"
    after = f"log named: max(abs(({expected}) - roll.logp)), moved: max(abs(now - roll.logp))"
    parts = {
        "items": "model anchor = frozen(policy)",
        "before": before,
        "after": after,
        "options": "stale: 0..2",
        "iterations": 4,
    }
    scene.run("partial", "--iterations", "2", **parts).wait()
    run = scene.run("partial", "--layout", "d2", **parts).wait()
    assert min(run.curve("moved")[1:]) > 1e-3, run.curve("moved")
    return max(run.curve("named"))


def resumed(scene):
    whole = scene.run("whole", iterations=4).wait()
    scene.run("resumed", "--iterations", "2", iterations=4).wait()
    run = scene.run("resumed", "--layout", "d2z3", iterations=4).wait()
    assert responses(run) == responses(whole)
    return apart(run)


def truncated(scene):
    options = ["top_k: 5", "top_p: 0.8", "top_k: 5, renormalize: true", "min_tokens: 4"]
    return max(apart(scene.run(f"truncated-{i}", options=own)) for i, own in enumerate(options))


def padding(scene):
    run = scene.run("padding", model='"./padded"', options="temperature: 2").wait()
    unfinished = [sample["response"] for sample in run.lines("samples") if not sample["finished"]]
    assert {len(text.replace(".", "")) for text in unfinished} == {8}, unfinished
    return apart(run)


def stops(scene):
    many = scene.run("many", options='stop: ["a", "e", "i", "o", "1", "2"]', limit=16).wait()
    assert not any(set(text[:-1]) & set("aeio12") for text in responses(many))
    early = scene.run("early", options='stop: ["a", "e", "."], min_tokens: 10', limit=16).wait()
    assert min(early.curve("shortest")) == 10
    return max(apart(many), apart(early))


def context(scene):
    scene.run("long", limit=CONTEXT).wait(1, "exceeds the engine's context")
    items = 'env talk() = python("tools.py:Talkative", turns: 9, timeout: 900, otherwise: 0)'
    run = scene.run("outgrown", items=items, options="with: talk()", limit=120, iterations=1, after=TOOLS["after"])
    assert 2 < run.wait().curve("turns")[0] < 5
    return apart(run)


def refusals(scene):
    scene.run("no-key", engine=f'{scene.kind}("{scene.url}")').wait(1, "`token:")
    if scene.kind == "vllm":
        scene.run("hot", options="temperature: 2.5").wait(1, "temperatures up to 2")
    else:
        scene.run("no-admin", engine=f'sglang("{scene.url}", token: "ENGINE_KEY")').wait(1, "`admin:")
        scene.run("hot", options="temperature: 2.5").wait()


def restarted(scene):
    """The server is killed while episodes are under way, with trained weights that it does not have after its restart."""
    unbroken = scene.run("unbroken", **TOOLS, iterations=3).wait()
    scene.run("restarted", "--iterations", "2", **TOOLS, iterations=3).wait()
    (scene.folder / "hold").touch()
    run = scene.run("restarted", "--layout", "t2", **TOOLS, iterations=3)
    wait_until(lambda: (scene.folder / "held").exists() or run.process.poll() is not None)
    scene.server.kill()
    (scene.folder / "hold").unlink()
    scene.server.start()
    assert responses(run.wait(0, "has lost its weights")) == responses(unbroken)
    return apart(run)


def two_servers(scene):
    alone = scene.run("alone", iterations=6).wait()
    with scene.new_server(free_url()) as second:
        before = scene.server.requests()
        run = scene.run("shared", engine=scene.engine(scene.url, second.url), iterations=6).wait()
        assert min(scene.server.requests() - before, second.requests()) >= 6 * 8
    assert responses(run) == responses(alone)
    return apart(run)


def nccl(scene):
    subprocess.run([HERE.parent / "gpu/build", os.environ["RLHF_STAND_IN"]], check=True)
    gpus, more = {"RLHF_CUDA": os.environ["RLHF_STAND_IN"], "RLHF_GPU_COUNT": "4"}, ', transfer: "nccl"'
    refused = scene.run("no-nccl", "--device", "cuda", engine=scene.engine(more=more), variables=gpus)
    refused.wait(1, "--weight-transfer-config")
    urls = [free_url(), free_url()]
    first, second = (
        scene.new_server(url, gpus | {"RLHF_SERVER_GPU": gpu}, engine=scene.engine(url, more=more))
        for url, gpu in zip(urls, "23", strict=True)
    )
    with first, second:
        wait_until(first.is_up)
        parts = {"engine": scene.engine(*urls, more=more), "variables": gpus, "iterations": 3}
        plans = [("d1", LORA), *((layout, DEFAULTS["model"]) for layout in ("t2", "p2", "d2z1", "d2z3"))]
        return max(
            apart(scene.run(f"nccl-{layout}", "--device", "cuda", "--layout", layout, model=model, **parts))
            for layout, model in plans
        )


def nccl_loader(scene: Scene) -> None:
    """`rlhf check` names the real NCCL if vLLM's own loader accepts it, and otherwise refuses it."""
    program = scene.write("loader", engine=scene.engine(more=', transfer: "nccl"'))
    checked = subprocess.run([os.environ["RLHF"], "check", program], capture_output=True, text=True, check=False)
    folder = os.environ.get("RLHF_CUDA") or Path(os.environ["LIBTORCH"]).with_name("nvidia") / "nccl/lib"
    library = f"{folder}/libnccl.so.2"
    expected = "R408" if checked.returncode else f"VLLM_NCCL_SO_PATH={library} "
    assert expected in checked.stdout + checked.stderr, checked

    load = "import sys, vllm.distributed.device_communicators.pynccl_wrapper as nccl; nccl.NCCLLibrary(sys.argv[1])"
    command = [ENVIRONMENTS / "vllm/bin/python", "-c", load, library]
    loaded = subprocess.run(command, env=scene.server.variables, capture_output=True, text=True, check=False)
    assert loaded.returncode == 0 or "undefined symbol: nccl" in loaded.stderr, loaded.stderr
    assert checked.returncode == loaded.returncode, (checked, loaded)


def saved_defaults(scene: Scene) -> float:
    """Token rows train through the server. Requests without settings then sample the saved model as the run did."""
    recommended = {"temperature": 0.3, "top_k": 3, "top_p": 0.7, "repetition_penalty": 1.5}
    shutil.copytree(scene.folder / "model", scene.folder / "recommending")
    (scene.folder / "recommending/generation_config.json").write_text(json.dumps(recommended | {"do_sample": True}))
    gap = apart(scene.run("rows", model='"./recommending", lora: { rank: 4, tokens: ["a", "e"] }'))

    with scene.new_server(free_url(), model='"./rows/policy"') as server:
        wait_until(server.is_up)

        def sample(settings: dict[str, float]) -> str:
            request = {"prompt": [5, 9, 7], "seed": 1, "max_tokens": 24, "ignore_eos": True} | settings
            return json.loads(server.ask("/v1/completions", request))["choices"][0]["text"]

        of_run = {"temperature": 0.8, "top_k": -1, "top_p": 1, "repetition_penalty": 1}
        assert sample({}) == sample(of_run) != sample(recommended)
    return gap


def smollm2(scene):
    url = free_url()
    model = f'"{os.environ["RLHF_SMOLLM2"]}", lora: {{ rank: 16 }}'
    parts = {"model": model, "dtype": "bf16", "engine": scene.engine(url), "lr": 1e-4, "limit": 4}
    with Server(scene.kind, scene.write("smollm2", **parts)) as server:
        wait_until(server.is_up)
        run = scene.run("smollm2", "--no-save", **parts, iterations=3, reward="chars(roll.text)").wait()
    sent = [round(line["engine_bytes"] / 1e6) for line in run.lines("metrics")]
    print(f"MB sent: {sent}; drift: {max(run.curve('policy.drift')):.3f}")
    assert sent == [289, 20, 20] and max(run.curve("policy.drift")) < 0.1


def likeliest(scene):
    """The sampler's top k, in episodes of several turns, against those of the same weights in training."""
    before = "q = roll.logp[V: 5]\np = logp(policy, roll)[V]\nown = logp(policy, roll)[K: 5]"
    after = "log top_apart: max(max(abs(q - p), V)), mass: mean(sum(exp(q), V) - sum(exp(own), K))"
    run = scene.run("likeliest", **TOOLS | {"before": before, "after": after}).wait()
    return max(*run.curve("top_apart"), *map(abs, run.curve("mass")))


BOTH = [grpo, adapters, tools, agent, stale, partial, resumed, truncated, padding, stops, context, refusals, restarted]
BOTH += [likeliest, teacher]
SCENARIOS = {"vllm": [*BOTH, two_servers, nccl, nccl_loader, saved_defaults, smollm2], "sglang": BOTH}


def main(kind, *names):
    known, failed = {scenario.__name__: scenario for scenario in SCENARIOS[kind]}, []
    with tempfile.TemporaryDirectory() as folder:
        scene = Scene(kind, Path(folder))
        with scene.server:
            for name in names or known:
                if name != "grpo":
                    wait_until(scene.server.is_up)
                try:
                    gap = known[name](scene)
                    assert gap is None or gap < TOLERANCE, gap
                    print(f"{kind} {name}: " + ("ok" if gap is None else f"{gap:.1e}"), flush=True)
                except AssertionError as error:
                    failed.append(name)
                    print(f"{kind} {name}: FAILED {error}", flush=True)
            assert not failed, failed


if __name__ == "__main__":
    main(*sys.argv[1:])
