"""An agent that runs mini-swe-agent with its commands in a sandbox. The reward is 1 if the tests then pass."""

import os

# The harness would retry for minutes after the last turn, and LiteLLM would download its price list.
os.environ.update(MSWEA_MODEL_RETRY_STOP_AFTER_ATTEMPT="1", LITELLM_LOCAL_MODEL_COST_MAP="True")

from litellm import BadRequestError
from minisweagent.agents.default import DefaultAgent
from minisweagent.config import get_config_from_spec
from minisweagent.environments.local import LocalEnvironment
from minisweagent.models.litellm_model import LitellmModel
from sandbox import shell, tests_pass, workspace


class Sandboxed(LocalEnvironment):
    def __init__(self, sandbox):
        super().__init__()
        self.sandbox = sandbox

    def execute(self, action, cwd=""):
        status, output = shell(self.sandbox, str(action["command"]))
        result = {"output": output, "returncode": status, "exception_info": ""}
        self._check_finished(result)
        return result


def solve(repo, issue):
    config = get_config_from_spec("mini.yaml")
    # By default, the harness summarizes long conversations, and stops if it does not know the model's context window.
    config["agent"]["context"] = {"context_class": "full"}
    model = LitellmModel(model_name="openai/policy", **config["model"])
    with workspace(repo) as sandbox:
        try:
            DefaultAgent(model, Sandboxed(sandbox), **config["agent"]).run(issue)
        except BadRequestError as error:
            # The work so far is still graded. Unless the turns or tokens are used up, rlhf reports a failed episode.
            print(error)
        return float(tests_pass(sandbox))
