"""An agent that runs mini-swe-agent itself in a sandbox, which is linked to the host by the namespace `agents`.

The sandbox gets the URL and the API key of the episode's server, but no other secret. The tests then run in a sandbox
without a network.
"""

import json
import os
import shutil
import signal
import sys
from urllib.parse import urlsplit

from sandbox import VARIABLES, run, tests_pass, workspace

# A command handles SIGTERM itself. Exiting lets `workspace` remove its folder.
signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))

task = json.load(sys.stdin)
harness = [sys.executable, "-m", "minisweagent", "--yolo", "--exit-immediately", "--model", "openai/policy"]
harness += ["--config", "mini.yaml", "--config", "agent.step_limit=20", "--task", task["issue"]]
# By default, the harness summarizes long conversations, and stops if it does not know the model's context window.
harness += ["--config", "agent.context.context_class=full"]
variables = VARIABLES | {
    name: os.environ[name] for name in ["OPENAI_BASE_URL", "OPENAI_API_KEY", "MSWEA_COST_TRACKING"]
}
variables |= {
    "MSWEA_CONFIGURED": "1",
    "MSWEA_MODEL_RETRY_STOP_AFTER_ATTEMPT": "1",
    "LITELLM_LOCAL_MODEL_COST_MAP": "True",
}
python = ["--ro-bind", sys.base_prefix, sys.base_prefix, "--ro-bind", sys.prefix, sys.prefix]
server = urlsplit(os.environ["OPENAI_BASE_URL"])
trial = f"import minisweagent, socket; socket.create_connection({(server.hostname, server.port)}, timeout=10)"

try:
    with workspace(task["repo"]) as sandbox:
        linked = [shutil.which("ip") or "ip", "netns", "exec", "agents", *sandbox, "--share-net", *python]
        # A missing harness or a broken link is not the model's fault, so it is found before the model acts.
        status, output = run(linked, [sys.executable, "-c", trial], variables)
        if status != 0:
            reason = output.strip().rpartition("\n")[2]
            raise ConnectionError(
                f"the harness cannot start or reach {server.netloc} (see RLHF_AGENT_ADDRESS): {reason}"
            )

        status, output = run(linked, harness, variables)
        # The harness fails with this error when a request is refused, and the work so far is still graded. Unless the
        # turns or tokens are used up, rlhf reports a failed episode.
        if status != 0 and "BadRequestError" not in output:
            sys.exit(f"{output[-2000:]}\nthe harness ended with status {status}")
        print(float(tests_pass(sandbox)))
except OSError as error:
    print(error, file=sys.stderr)
    sys.exit(75)
