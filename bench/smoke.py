"""Runs rlhf's side of every comparison of bench/run on a tiny random model, which is the race's classifier too."""

import os
from dataclasses import replace
from pathlib import Path

from bench.common.measuring import THREADS, scratch
from bench.common.tiny_model import write_tiny_model
from bench.decode import sampling, speed
from bench.everyday import jobs as everyday_jobs
from bench.everyday import rlhf_side
from bench.race import sentiment, sums
from bench.step import text
from bench.step.short_jobs import JOBS


def main() -> None:
    with scratch() as folder:
        model = str(folder / "tiny")
        write_tiny_model(Path(model), Path(os.environ["RLHF_SMOLLM2"]))
        for job, dtype in [*((job, "f32") for job in JOBS), ("grpo", "bf16")]:
            seconds = text.rlhf(text.Training(job, model, 2, "cpu"), dtype)["steps"][0]
            print(f"bench smoke: a {job} step in {dtype} took {seconds:.2f} s")

        for everyday_job in everyday_jobs.JOBS.values():
            without_downloads = replace(everyday_job, teacher=None)
            seconds = rlhf_side.measure(without_downloads, Path(model), steps=1)["steps"][0]["seconds"]
            print(f"bench smoke: a step of the everyday job {everyday_job.name} took {seconds:.2f} s")

        rate = speed.rlhf(speed.Decoding(model, "bf16", sequences=4, threads=THREADS, repeats=1))["speeds"][0]
        print(f"bench smoke: decoding gave {rate:.0f} tokens per second")

        events = sampling.sample(replace(everyday_jobs.JOBS["long-4bit"], limit=8), Path(model), steps=2)
        print(f"bench smoke: sampling 32 responses took {events[0]['seconds']['group_32']:.2f} s")

        settings = sentiment.Settings(model, "bf16", THREADS, lr=1e-4, classifier=model)
        prompts = [f"film number {number} is" for number in range(2 * settings.batch)]
        run = sentiment.rlhf(sentiment.Race(settings, seed=0, target=1, prompts=prompts, held_out=["this film is"]))
        print(f"bench smoke: {len(run['seconds'])} iterations of the race took {sum(run['seconds']):.2f} s")

        run = sums.rlhf("f32", sums.SumsRace(model, seed=0, target=0))
        print(f"bench smoke: {run['iterations']} iterations of the race on sums took {run['training']:.2f} s")


if __name__ == "__main__":
    main()
