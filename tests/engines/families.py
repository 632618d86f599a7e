"""Serves each dense family's saved model and adapter in vLLM, and trains through that server with and without LoRA.

The saved files must give the greedy log-probabilities of the run that saved them.
"""

import json
import sys
import tempfile
import urllib.error
from pathlib import Path

from family_training import DATA, PROMPT, prepare
from files import FIXTURES
from servers import Run, Server, free_url, wait_until

TOLERANCE = 2e-5
FAMILIES = [
    *("llama3-scaled-sharded", "mistral-window", "ministral3", "qwen2", "qwen3", "gemma", "gemma2", "gemma3", "phi3"),
    *("olmo2", "olmo3", "granite", "granite4", "smollm3", "seed-oss", "gpt-neox", "gpt2"),
]
# The comparisons that fail, by fixture: these servers are started without adapters.
# The README in this folder has the causes.
EXCEPTIONS = {name: ["adapter"] for name in ("phi3", "granite4", "gpt2")}
PROGRAM = """
data held = jsonl("held.jsonl") {{ question: text }}
model policy = causal({model}, dtype: f32, optim: adamw(1e-2))
step over d[B: 1], iterations: 2 {{
  roll = generate(policy, question{engine})[G: 4, T: ..8]
  train policy {{
    lp = logp(policy, roll)
    minimize -mean(lp)
    log apart: max(abs(lp - roll.logp))
  }}
}}
eval every 2 over held {{
  best = generate(policy, question, temperature: 0)[T: ..8]
  log greedy: mean(best.logp), length: mean(len(best, T))
}}
"""
SAVED, LORA = '"./full/policy"', '"./full/policy", lora: { rank: 4 }'


def train(folder, name, model, engine=""):
    (folder / f"{name}.rlhf").write_text(DATA + PROGRAM.format(model=model, engine=engine))
    return Run(folder, "run", f"{name}.rlhf", "--out", name, "--threads", "1").wait()


def greedy_gap(server, run, adapter=None):
    if adapter:
        server.ask("/v1/load_lora_adapter", {"lora_name": adapter, "lora_path": str(run.out / adapter)})
    tokens = int(run.curve("length")[-1])
    request = {"model": adapter, "prompt": PROMPT[1:], "temperature": 0, "max_tokens": tokens, "logprobs": 0}
    logp = json.loads(server.ask("/v1/completions", request))["choices"][0]["logprobs"]["token_logprobs"]
    return abs(sum(logp) / len(logp) - run.curve("greedy")[-1])


def compare(name, folder):
    """The differences by comparison; infinite where the server refuses."""
    prepare(FIXTURES / name, folder)
    if name == "qwen3":
        # vLLM cannot give the window to some layers only.
        config = folder / "model/config.json"
        plain = {"use_sliding_window": False, "sliding_window": None, "layer_types": ["full_attention"] * 2}
        config.write_text(json.dumps(json.loads(config.read_text()) | plain))
    full, adapted = train(folder, "full", '"./model"'), train(folder, "adapted", LORA)
    engine = f', engine: vllm("{free_url()}", timeout: 60)'
    (folder / "server.rlhf").write_text(DATA + PROGRAM.format(model=LORA, engine=engine))
    with Server("vllm", folder / "server.rlhf") as server:
        comparisons = {
            "model": lambda: greedy_gap(server, full),
            "adapter": lambda: greedy_gap(server, adapted, "policy-adapter"),
            "training": lambda: max(train(folder, "through", SAVED, engine).curve("apart")),
            "training with LoRA": lambda: max(train(folder, "lora", LORA, engine).curve("apart")),
        }
        gaps = dict.fromkeys(comparisons, float("inf"))
        for what, gap in comparisons.items():
            try:
                wait_until(server.is_up)
                gaps[what] = gap()
            except (AssertionError, urllib.error.URLError) as error:
                if what not in EXCEPTIONS.get(name, []):
                    print(f"{name}, {what}: {error}", server.log.read_text()[-3000:], sep="\n")
                if server.process.poll() is not None:
                    break
        return gaps


def main(*names):
    unexpected = []
    for name in names or FAMILIES:
        with tempfile.TemporaryDirectory() as folder:
            gaps = compare(name, Path(folder))
        print(f"{name}: " + ", ".join(f"{what} {gap:.1e}" for what, gap in gaps.items()), flush=True)
        if [what for what, gap in gaps.items() if not gap < TOLERANCE] != EXCEPTIONS.get(name, []):
            unexpected.append(name)
    assert not unexpected, unexpected


if __name__ == "__main__":
    main(*sys.argv[1:])
