"""Environments of `verifiers`, and the function that runs one of their rollouts."""

import os
import re

import verifiers as vf
from datasets import Dataset


def count() -> int:
    """Counts."""
    return 1


def tool_calls(completion):
    return sum(message["role"] == "tool" for message in completion)


def right_equation(completion, answer):
    text = completion[-1]["content"] or ""
    return float(bool(re.fullmatch(rf"\d+ \+ \d+ = {answer}\.?", text.strip())))


class Broken(vf.SingleTurnEnv):
    async def setup_state(self, state):
        raise vf.Error("the environment is broken")


rows = Dataset.from_list([{"question": "unused"}])
ENVIRONMENTS = {
    "tools": vf.ToolEnv(dataset=rows, tools=[count], max_turns=3, rubric=vf.Rubric([tool_calls])),
    "broken": Broken(dataset=rows, rubric=vf.Rubric([tool_calls])),
    "sums": vf.SingleTurnEnv(dataset=rows, rubric=vf.Rubric([right_equation])),
}


async def run(question, name, answer=""):
    client = vf.ClientConfig(api_base_url=os.environ["OPENAI_BASE_URL"], api_key_var="OPENAI_API_KEY")
    row = {"prompt": [{"role": "user", "content": question}], "answer": answer, "example_id": 0}
    output = await ENVIRONMENTS[name].run_rollout(row, client, "policy", {})
    if output.get("error"):
        raise RuntimeError(output["error"])
    return output["reward"]
