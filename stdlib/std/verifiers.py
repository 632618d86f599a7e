"""`agent("std.verifiers:run", args: { env: { taskset: { id: "…" } } })`: an environment of verifiers 0.5 as an agent."""

import itertools
import os
from typing import Any

try:
    import verifiers.v1 as vf

    # verifiers imports its modules on first use. These names fail at once if `renderers` has the wrong version.
    from verifiers.v1 import EvalClientConfig, ModelContext
except ImportError as error:
    raise ImportError(f"{error}; std.verifiers needs `pip install verifiers==0.5.2 renderers==0.4.1`") from error

POLICY = "policy"
# The end of an error's message, which says why a harness has exited. A failure is shown with 2,000 characters at most.
MESSAGE_LENGTH = 1500


class ConfigurationError(Exception):
    """A mistake in the program's arguments. It stops the run, whatever `otherwise` says."""


class RolloutError(Exception):
    """An error that verifiers has recorded. By its HTTP status, a run recognizes the outage of a server such as a judge."""

    def __init__(self, message: str, status_code: int | None = None) -> None:
        super().__init__(message)
        self.status_code = status_code


async def run(index: int, env: dict[str, Any]) -> dict[str, float]:
    """Plays the task at `index` of a taskset. `env` is the `[env]` table of verifiers' configuration."""
    try:
        config = vf.resolve_env_config(env)
    except ValueError as error:
        raise ConfigurationError(f"verifiers refuses `env`: {error}") from None

    environment = vf.load_environment(config)
    task = next(itertools.islice(environment.taskset, index, None), None)
    if task is None:
        raise ConfigurationError(f"the taskset `{config.taskset.id}` has no task at index {index}; shorten the `range`")

    client = EvalClientConfig(base_url=os.environ["OPENAI_BASE_URL"], api_key_var="OPENAI_API_KEY")
    async with environment.serving():
        episode = await environment.run_episode(task, ModelContext(model=POLICY, client=client))
    raise_recorded_errors(episode)

    traces = [trace for trace in episode.traces if trace.agent.config.model == POLICY]
    if len(traces) != 1:
        names = [trace.agent.name for trace in traces]
        raise ValueError(
            f"the policy must play one rollout, and it played {names}; give other agents their own `model`"
        )
    return scores(traces[0])


def raise_recorded_errors(episode: Any) -> None:
    """verifiers records an error instead of raising it, and the reward of such a rollout is 0."""
    for trace in episode.traces:
        # The model has not acted before the agent's phase begins, so it cannot be at fault.
        if not trace.timing.agent.start:
            raise ConnectionError(f"the runtime or its harness did not start: {describe(trace)}")
        if not trace.ok:
            raise RolloutError(describe(trace), trace.last_error and trace.last_error.status_code)

    if not episode.ok:
        if episode.last_error.type == "SandboxError":
            raise ConnectionError(f"a runtime did not start: {describe(episode)}")
        raise RolloutError(describe(episode), episode.last_error.status_code)


def describe(record: Any) -> str:
    """The last error of a trace or an episode. A trace that has run out of time has none."""
    error = record.last_error
    return f"{error.type}: {error.message[-MESSAGE_LENGTH:]}" if error else str(record.stop_condition)


def scores(trace: Any) -> dict[str, float]:
    """The weighted sum of a trace's rewards, with each of them and each metric beside it."""
    # A dropped trace can have some of its rewards, but their sum is not its score.
    if (reason := getattr(trace, "dropped", None)) is not None:
        raise RolloutError(f"verifiers has dropped the rollout: {reason}")
    if not trace.rewards or None in trace.rewards.values():
        raise RolloutError(f"the rollout was not scored; it stopped with `{trace.stop_condition}`")

    metrics = {name: value for name, value in trace.metrics.items() if value is not None}
    return metrics | {name: reward.score for name, reward in trace.rewards.items()} | {"score": trace.reward}
