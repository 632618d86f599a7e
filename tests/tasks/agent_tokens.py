"""The episodes of an agent compute their history once, although every request repeats it. `tasks.rs` starts this test."""

import json
import unittest
from pathlib import Path

from less_work import computed
from runs import Scene

TASKS, GROUP, TURNS = 2, 4, 20

AGENT = """
import json, os, random, urllib.request

def run(task, turns):
    messages = [{"role": "user", "content": str(task) * 100}]
    usages = []
    for turn in range(turns):
        body = json.dumps({"model": "policy", "messages": messages, "max_tokens": 4}).encode()
        headers = {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
        request = urllib.request.Request(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body, headers)
        completion = json.load(urllib.request.urlopen(request))
        usages.append(completion["usage"])

        messages.append(completion["choices"][0]["message"])
        generator = random.Random(json.dumps(messages))
        messages.append({"role": "user", "content": "".join(generator.choices("abc", k=generator.randint(20, 60)))})

    with open(os.path.join(os.path.dirname(__file__), f"usage-{os.getpid()}.json"), "w") as file:
        json.dump(usages, file)
    return generator.random()
"""
PROGRAM = f"""
data tasks = range({TASKS}) {{ id: int }}
env coder(task: int) = agent("coder.py:run", args: {{ turns: {TURNS} }}, turns: {TURNS}, timeout: 600, otherwise: 0)
model policy = causal("./model", optim: adamw(1e-3))
step over tasks[B: {TASKS}], iterations: 1 {{
  play = generate(policy, with: coder(id))[G: {GROUP}, T: ..100]
  train policy {{
    minimize -mean(mean(logp(policy, play) * (play.reward - mean(play.reward, G)), T))
  }}
}}
"""


class AgentTokens(Scene):
    def test_history_and_prompt_are_computed_once(self):
        Path("coder.py").write_text(AGENT)
        Path("main.rlhf").write_text(PROGRAM)
        self.train("main.rlhf")

        episodes = [json.loads(file.read_text()) for file in Path().glob("usage-*.json")]
        self.assertEqual([len(usages) for usages in episodes], [TURNS] * TASKS * GROUP)
        [prompt] = {usages[0]["prompt_tokens"] for usages in episodes}

        # No token follows the last one of an episode, so the model does not read it.
        after_prompts = sum(usages[-1]["total_tokens"] - prompt - 1 for usages in episodes)
        distinct = TASKS * prompt + after_prompts

        # The prompts begin with the same few tokens of the chat template, which may be shared too.
        template = prompt - 100
        self.assertAlmostEqual(computed("run", "play"), distinct, delta=template)
        # A group that is divided between micro-batches repeats its prompt.
        self.assertGreaterEqual(computed("run"), distinct - template)
        self.assertLessEqual(computed("run"), 1.1 * distinct)


if __name__ == "__main__":
    unittest.main()
