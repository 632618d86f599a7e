"""A folder with the files of `example/` and of the manual's pages, a scripted model, and the runs that train it."""

import itertools
import json
import os
import re
import shlex
import shutil
import threading
from pathlib import Path

from guides import BLOCK
from scripted import ScriptedServer
from servers import Run
from transformers import LlamaForCausalLM

ROOT = Path(__file__).resolve().parents[2]
CACHE = Path(os.environ["SANDBOX_CACHE"])
TEMPLATE = ROOT / "interpreter/text/tests/fixtures/templates/own-tagged.jinja"
EXAMPLE = ROOT / "tests/sandbox/example"
PAGES = [ROOT / "docs/guides/coding-agents.md", ROOT / "docs/guides/agents.md"]
BLOCKS = [block for page in PAGES for block in BLOCK.finditer(page.read_text())]


def manual_block(text):
    """The only block of the pages that contains a text."""
    (found,) = (block["text"] for block in BLOCKS if text in block["text"])
    return found


def edit(file, old, new):
    text = Path(file).read_text()
    assert text.count(old) == 1, (file, old)
    Path(file).write_text(text.replace(old, new))


class ScriptedPolicy(ScriptedServer):
    """Gives each new episode the next script, and loads the weights that a run sends."""

    def __init__(self, folder):
        super().__init__(folder, TEMPLATE.read_text())
        self.folder = folder
        self.lock = threading.Lock()

    def play(self, *scripts):
        """A script is the list of an episode's turns, and is recognized by the first. Its last turn repeats."""
        self.prepare([])
        self.scripts = scripts
        self.new_scripts = itertools.cycle(scripts)
        self.model = LlamaForCausalLM.from_pretrained(self.folder)

    def answer(self, body):
        with self.lock:
            if body.get("method") == "reload_weights":
                self.model = LlamaForCausalLM.from_pretrained(body["kwargs"]["weights_path"])
            if "max_tokens" in body and not body.get("ignore_eos"):
                turn = self.next_turn(self.tokenizer.decode(body["prompt"]))
                self.upcoming = iter([self.tokenizer.encode(turn + self.tokenizer.eos_token)])
            return super().answer(body)

    def next_turn(self, prompt):
        earlier = re.findall(r"<\|im_start\|>assistant\n(.*?)<\|im_end\|>", prompt, re.DOTALL)
        if not earlier:
            return next(self.new_scripts)[0]
        (script,) = (script for script in self.scripts if script[0] == earlier[0])
        return script[min(len(earlier), len(script) - 1)]

    def seen(self):
        """All that the model has read."""
        return "\n".join(map(self.tokenizer.decode, self.prompts))


class Scene:
    """Fills the working directory. The tasks differ from the manual's only in that they sample through the scripted model."""

    def __init__(self, policy, patience):
        self.policy = policy
        self.patience = patience
        self.folder = Path.cwd()
        shutil.copytree(EXAMPLE, self.folder, dirs_exist_ok=True)
        for block in BLOCKS:
            if block["file"]:
                Path(block["file"]).parent.mkdir(parents=True, exist_ok=True)
                Path(block["file"]).write_text(
                    block["text"].replace("{ with:", f'{{ engine: vllm("{policy.url}"), with:')
                )
        for name in ("bin", "home", "tmp"):
            Path(name).mkdir()

        programs = [self.folder / "bin", CACHE / "python/bin", CACHE / "programs/bin", os.environ["PATH"]]
        self.variables = {
            "PATH": os.pathsep.join(map(str, programs)),
            "HOME": str(self.folder / "home"),
            "TMPDIR": str(self.folder / "tmp"),
            "PYTHONPATH": str(self.folder),
            "RLHF_PYTHON": str(CACHE / "python/bin/python"),
            "RLHF_DEVICE": "cpu",
            "HF_HUB_OFFLINE": "1",
            "DOCKER_HOST": f"unix://{self.folder}/no-daemon",
        }

    def limit(self, seconds):
        """A time limit that healthy episodes must meet too, so it grows on a slow machine."""
        return seconds * self.patience

    def start(self, task, *settings, **other_variables):
        """Starts the manual's command for a task, with the scripted model and some other settings."""
        words = shlex.split(manual_block(f"rlhf run grpo task={task}"))
        at = words.index("rlhf")
        variables = self.variables | dict(word.split("=") for word in words[:at]) | other_variables
        chosen = dict(word.split("=") for word in [*words[at + 3 :], f"base={self.policy.folder}", *settings])
        arguments = ["run", "grpo", *map("=".join, chosen.items()), "--threads", "1", "--out", "out", "--continue"]
        return Run(self.folder, *arguments, variables=variables)

    def has_trained(self):
        metrics = Path("out/metrics.jsonl")
        return metrics.exists() and any(json.loads(line)["kind"] == "step" for line in metrics.read_text().splitlines())


def assert_updated(run, policy, reward):
    """Two iterations had this mean reward, and a gradient that has changed the weights."""
    assert run.curve("reward") == [reward] * 2, run.said()
    assert min(run.curve("policy.grad_norm")) > 0, run.said()
    before, after = (LlamaForCausalLM.from_pretrained(path) for path in (policy.folder, run.out / "policy"))
    assert not before.lm_head.weight.equal(after.lm_head.weight)
