"""A training script gives the same rewards under TRL's trainer and under rlhf, for the same scripted turns.

Usage: .venv-long/bin/python tests/agents/trl_runs.py RLHF_BINARY, with RLHF_SMOLLM2 set.
"""

import contextlib
import json
import math
import os
import runpy
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest.mock import patch

# huggingface_hub reads this on import. TRL's trainer would send telemetry.
os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_PROGRESS_BARS="1", TRL_EXPERIMENTAL_SILENCE="1")

import trl
from scripted import ScriptedServer, call

SCRIPT = Path(__file__).resolve().parent / "user/trl_script.py"
TEMPLATE = Path(trl.__file__).parent / "chat_templates/qwen3.jinja"
MAX_TOKENS = 4096
PROGRAM = """
data rows = jsonl("rows.jsonl") {{ question: text, {params} }}
env game({params}) = python({source}, turns: 20, timeout: 300)
model policy = causal("./scripted", dtype: f32)
step over rows[B: 1], iterations: {iterations}, shuffle: false {{
  play = generate(policy, chat(question), with: game({columns}), engine: vllm("{url}"))[T: ..{limit}]
  log reward: mean(play.reward)
}}
"""
# The turns for each row of the script's dataset, by its index.
EPISODES = {
    0: [call("litres", buckets=2), call("pour", amount=6), "Full."],
    1: [call("pour", amount=5) + "\n" + call("pour", amount=4), "It overflows."],
    2: ["No."],
    3: [call("drink"), "Then I pour.\n" + call("pour", amount=3), "Nearly."],
    4: [call("pour", amount=2.5), call("pour", amount="3"), "<think>\nEnough.\n</think>\n\nDone."],
    5: [call("pour", amount=3), call("pour", amount=3).replace("}}", "}")],
}


def under_trl(server, script, flags, episodes):
    """The rows and rewards of the episodes. Only the model, its generation and the settings other than `reward_weights` are replaced."""
    rows = []
    rewards = []
    config = trl.GRPOConfig(
        "trl", use_cpu=True, bf16=False, report_to="none", num_generations_eval=1, max_completion_length=MAX_TOKENS
    )

    class ScriptedTrainer(trl.GRPOTrainer):
        def __init__(self, model, args, **given):
            config.reward_weights = args.reward_weights
            super().__init__("scripted", args=config, **given)

        def _generate_single_turn(self, *_, **__):
            return [list(next(server.upcoming))], None, None

        def train(self):
            # Only evaluation allows a group of one episode.
            self.model.eval()
            for index, turns in episodes.items():
                server.prepare(turns)
                rows.append(self.train_dataset[index % len(self.train_dataset)])
                self._generate_and_score_completions(rows[-1:])
                logged = self._metrics["eval"]
                # TRL logs `get_reward` under the name of the class; rlhf has it only in the total.
                found = {"reward": logged["reward"][-1]} | {
                    f"game/{name}": logged[f"rewards/{name}/mean"][-1] for name in self.reward_func_names
                }
                rewards.append({name: value for name, value in found.items() if not math.isnan(value)})

    with (
        patch("trl.GRPOTrainer", ScriptedTrainer),
        patch("trl.GRPOConfig.__post_init__"),
        patch("sys.argv", [str(script), *flags]),
    ):
        runpy.run_path(str(script), run_name="__main__")
    return rows, rewards


def under_rlhf(binary, server, source, rows, episodes):
    """The rewards of the episodes. `source` holds the first arguments of `python`."""
    server.prepare([turn for turns in episodes.values() for turn in turns])
    Path("rows.jsonl").write_text(
        "".join(json.dumps(row | {"question": row["prompt"][-1]["content"]}) + "\n" for row in rows)
    )
    types = {name: {int: "int", str: "text"}[type(value)] for name, value in rows[0].items() if name != "prompt"}
    params = ", ".join(f"{name}: {kind}" for name, kind in types.items())
    program = PROGRAM.format(
        params=params, columns=", ".join(types), source=source, iterations=len(rows), url=server.url, limit=MAX_TOKENS
    )
    Path("play.rlhf").write_text(program)
    out = Path(tempfile.mkdtemp(dir=".")) / "run"
    subprocess.run(
        [binary, "run", "play.rlhf", "--out", out], env=os.environ | {"RLHF_PYTHON": sys.executable}, check=True
    )
    lines = [json.loads(line)["metrics"] for line in (out / "metrics.jsonl").read_text().splitlines()]
    assert len(server.prompts) == len(server.turns), "rlhf did not play each turn once"
    return [
        {name: value for name, value in line.items() if name.startswith(("reward", "game/")) and name != "game/failed"}
        for line in lines
    ]


def agree(theirs, ours):
    """Whether an episode has the same rewards on both sides, within the precision of f32."""
    print(f"TRL  {theirs}\nrlhf {ours}")
    return theirs.keys() == ours.keys() and all(math.isclose(theirs[name], ours[name], abs_tol=1e-6) for name in theirs)


def main():
    binary = Path(sys.argv[1]).resolve()
    flags = ["--capacity", "8"]
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        server = ScriptedServer("scripted", TEMPLATE.read_text())
        rows, theirs = under_trl(server, SCRIPT, flags, EPISODES)
        ours = under_rlhf(
            binary, server, f'"{SCRIPT}:GRPOTrainer", args: {{ argv: {json.dumps(flags)} }}', rows, EPISODES
        )
    agreeing = sum(agree(*pair) for pair in zip(theirs, ours, strict=True))
    print(f"{agreeing} of {len(EPISODES)} episodes agree")
    sys.exit(agreeing != len(EPISODES))


if __name__ == "__main__":
    main()
