"""rlhf's side of a job: a shipped program, set up by its params."""

import json
from pathlib import Path

from bench.common.measuring import ROOT, THREADS, Json, expect, rlhf_command, scratch, write_rows

from .checkpoints import link_with_end_tokens, teacher_of, write_reward_model
from .jobs import BETA, LEARNING_RATE, LORA_RANK, LORA_TARGETS, Job
from .processes import run_side
from .rows import given_responses, prompt_tokens, rows_of

HERE = Path(__file__).resolve().parent
# With this seed, the uneven jobs have about 1,900 tokens in each of steps 2 to 4, and one response that reaches the limit.
SEED = 7285


def prepare(job: Job, model: Path, steps: int, folder: Path) -> list[str]:
    """Writes the job's files into `folder`, and returns the command that runs it."""
    file = write_rows(folder / "rows.jsonl", rows_of(job, model))
    params: Json = {"base": model, "batch": job.batch, "limit": job.limit, "steps": steps, "lr": LEARNING_RATE}
    if job.algorithm in BETA:
        params["beta"] = BETA[job.algorithm]
    params |= adapter_params(job)

    if job.is_sampled:
        params |= {"task": HERE / "task.rlhf", "file": file, "group": job.group, "temperature": job.temperature}
        if job.lengths == "equal":
            params["shortest"] = job.limit
        else:
            params["base"] = link_with_end_tokens(model, folder / "policy", mean_length=job.limit // 2)

    match job.trainer:
        case "grpo":
            params["score"] = f"{HERE / 'reward.py'}:checksum"
        case "ppo":
            # TRL's trainer makes one update per pass over a rollout, whatever its number of minibatches.
            params |= {"judge_at": write_reward_model(model, folder / "judge"), "minibatch": job.batch}
        case "distill":
            params["teacher_at"] = teacher_of(job, model, folder)
        case "sft":
            params |= {"demos": file, "held": "none"}
        case "dpo":
            params |= {"pairs": file, "held": "none"}

    flags = {"seed": SEED, "dtype": "f32", "device": "cpu", "threads": THREADS}
    return rlhf_command(ROOT / f"algorithms/{job.algorithm}.rlhf", params, flags)


def adapter_params(job: Job) -> Json:
    """The params that give the policy the job's adapters and its frozen base."""
    if job.weights == "all":
        return {}
    params = {"lora": LORA_RANK, "policy.lora.targets": json.dumps(LORA_TARGETS)}
    return params | {"bits": 4} if job.weights == "4bit" else params


def measure(job: Job, model: Path, steps: int) -> Json:
    """Runs the job. Each of its `steps` has its `seconds`, those of `sampling`, and the `lengths` of its responses."""
    with scratch() as folder:
        out = folder / "run"
        events, peak_gb = run_side([*prepare(job, model, steps, folder), f"--out={out}"], folder / "log")
        expect("rlhf's events", [event["event"] for event in events], ["iteration"] * steps)

        prompts = sorted(len(prompt_tokens(model, row["prompt"])) for row in rows_of(job, model))
        for rollout in json.loads((out / "lengths.json").read_text())["rollouts"]:
            expect("rlhf's prompt lengths", sorted(rollout["prompts"]), prompts)
        return {"steps": [step_of(job, model, event, out) for event in events], "peak_gb": peak_gb}


def step_of(job: Job, model: Path, event: Json, out: Path) -> Json:
    if not job.is_sampled:
        lengths = [len(response.ids) for row in rows_of(job, model) for response in given_responses(model, row)]
    elif job.algorithm in ("ppo", "distill"):
        lengths = [job.limit] * job.responses
    else:
        samples = [json.loads(line) for line in (out / "samples.jsonl").read_text().splitlines()]
        samples = [sample for sample in samples if sample["iteration"] == event["iteration"]]
        groups = [{sample["reward"] for sample in samples if sample["row"] == row} for row in range(job.batch)]
        expect("rlhf's groups whose rewards vary", sum(len(rewards) > 1 for rewards in groups), job.batch - job.tied)
        lengths = [sample["extra"]["score"]["tokens"] for sample in samples]

    expect("rlhf's response tokens", event["sampled_tokens" if job.is_sampled else "answer_tokens"], sum(lengths))
    expect("rlhf's reference pass", any(call.startswith("ref") for call in event["seconds"]), job.algorithm in BETA)

    trained, rollout = ("student", "own") if job.algorithm == "distill" else ("policy", "roll")
    expect("rlhf has a gradient", event["metrics"][f"{trained}.grad_norm"] > 0, True)
    return {
        "seconds": event["elapsed"],
        "sampling": event["seconds"][rollout] if job.is_sampled else 0,
        "calls": event["seconds"],
        "lengths": lengths,
        "loss": event["metrics"][f"{trained}.loss"],
        "grad_norm": event["metrics"][f"{trained}.grad_norm"],
    }
