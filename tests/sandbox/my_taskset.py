"""A taskset of verifiers 0.5, under the name that the manual uses."""

import os

import verifiers.v1 as vf

__all__ = ["Sums"]


class Sum(vf.Task[vf.TaskData]):
    async def setup(self):
        if os.path.exists("broken"):
            raise OSError("the task cannot be set up")

    @vf.reward
    async def correct(self, trace: vf.Trace) -> float:
        if trace.last_reply == "crash":
            raise ValueError("the reward has crashed")
        return float(trace.last_reply == "5")

    @vf.reward(weight=0.5)
    async def answered(self, trace: vf.Trace) -> float:
        return 1.0

    @vf.metric
    async def position(self, task: vf.TaskData) -> float:
        return task.idx


class Sums(vf.Taskset[Sum, vf.TasksetConfig]):
    def load(self):
        for prompt in ["What is 2 + 3?", "What is 1 + 4?"]:
            yield Sum(vf.TaskData(prompt=prompt), self.config.task)
