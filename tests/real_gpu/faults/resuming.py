"""Faults of the optimizer and of resuming. Each case compares a whole SFT run with an unbroken one in PyTorch."""

import time
from dataclasses import replace

import torch

from .figures import Figure, non_finite_weights
from .models import END, FOLDER, RandomModel, text_of
from .reference import Reference, Response
from .trial import (
    INTERRUPTED_CODE,
    PROGRAM,
    RUN,
    Trial,
    UnexpectedRun,
    await_iteration,
    descendants,
    expect_exit,
    latest_iteration,
    logged_steps,
    process_fields,
    write_program,
)

LR = 2e-4
EPSILON = 1e-4
# An iteration trains on one of these turns of the rows, so Adam's moments matter for the others.
TURNS = 4
SFT = """
data rows = jsonl("rows.jsonl") {{ prompt: text, completion: text, turn: int }}
model policy = causal("./model", optim: adamw(lr: {lr}, eps: {epsilon}, clip: 0, rounding: nearest{options}))
step over rows[B: 8], iterations: {iterations} {{
  gold = answer(prompt, completion)[W: ..64]
  {statements}
  train policy {{
    minimize -sum(if turn == iteration % {turns} then sum(logp(policy, gold), W) else 0)
  }}
}}
"""
EXIT_SECONDS = 10


def killed(trial: Trial) -> list[Figure]:
    """Workers survive SIGKILL and keep the GPU. The run also gets SIGTERM, and resumes after each signal.

    vLLM issue 55510.
    """
    # Sampling takes most of an iteration, so the signals arrive during it.
    sampling = f"roll = generate(policy, prompt)[G: {trial.sized(4, 1)}, T: ..{trial.sized(400, 20)}]"
    model = RandomModel(trial, {"vocab_size": 8192})
    responses = write_sft(model, 1000, statements=f"{sampling}\n  log length: mean(len(roll, T))")

    process = trial.start(PROGRAM, "--dtype=f32", f"--out={RUN}")
    await_iteration(process, 2)
    sent = time.monotonic()
    process.terminate()
    expect_exit(process, INTERRUPTED_CODE)
    figures = [Figure("seconds to stop", time.monotonic() - sent)]

    process = trial.start(f"--resume={RUN}")
    await_iteration(process, latest_iteration() + 2)
    children = descendants(process.pid)
    sent = time.monotonic()
    process.kill()
    process.wait()
    while (survivors := list(filter(process_fields, children))) and time.monotonic() - sent < EXIT_SECONDS:
        time.sleep(0.05)
    figures.append(Figure("seconds to exit after SIGKILL", time.monotonic() - sent))
    figures.append(Figure(f"survivors of {len(children)}", len(survivors), 0))
    if survivors:
        return figures

    iterations = latest_iteration() + 2
    trial.run(f"--resume={RUN}", f"--iterations={iterations}")
    return figures + compare_run(trial, responses, iterations, tolerance=0.02)


def offloaded_resume(trial: Trial) -> list[Figure]:
    """A checkpoint has wrong moments if the optimizer is offloaded. The run resumes on the GPU, and then on the CPU.

    NeMo RL issue 3544.
    """
    responses = write_sft(RandomModel(trial, {"vocab_size": 8192}), 8)
    trial.run(PROGRAM, "--dtype=bf16", f"--out={RUN}", "--layout=oo", "--iterations=3")
    trial.run(f"--resume={RUN}", "--iterations=6")
    replace(trial, device="cpu").run(f"--resume={RUN}")
    return compare_run(trial, responses, 8, tolerance=0.1)


def adam_8_bit(trial: Trial) -> list[Figure]:
    """The loss becomes NaN with 8-bit moments, since most rows of a large head have tiny gradients.

    bitsandbytes issues 152 and 227.
    """
    iterations = trial.sized(24, 6)
    responses = write_sft(RandomModel(trial, {}), iterations, options=", bits: 8")
    trial.run(PROGRAM, "--dtype=bf16", f"--out={RUN}")
    return compare_run(trial, responses, iterations, tolerance=0.3)


def write_sft(model: RandomModel, iterations: int, options: str = "", statements: str = "") -> list[Response]:
    """Saves the model, the program and its rows. `options` go to the optimizer, and `statements` into the step."""
    model.save()
    responses = [Response(model.tokens(20 + row), [*model.tokens(40 + row), END]) for row in range(2 * TURNS)]
    rows = [
        {"prompt": text_of(response.prompt), "completion": text_of(response.tokens[:-1]), "turn": row % TURNS}
        for row, response in enumerate(responses)
    ]
    program = SFT.format(
        lr=LR, epsilon=EPSILON, turns=TURNS, iterations=iterations, options=options, statements=statements
    )
    write_program(program, rows)
    return responses


def compare_run(trial: Trial, responses: list[Response], iterations: int, tolerance: float) -> list[Figure]:
    """The errors of the losses and of the weights' change. `tolerance` is relative to that change."""
    steps = logged_steps()
    if (logged := [step["iteration"] for step in steps]) != list(range(1, iterations + 1)):
        raise UnexpectedRun(f"the run has logged the iterations {logged}, and not 1 to {iterations}")

    reference = Reference(FOLDER, trial.torch_device)
    losses = train(reference, responses, iterations)
    loss_error = (torch.tensor([step["metrics"]["policy.loss"] for step in steps]) - losses).abs().max() / losses[0]

    saved = Reference(RUN / "policy", trial.torch_device).weights()
    found = small_matrices(saved)
    exact = small_matrices(reference.weights())
    start = small_matrices(Reference(FOLDER, trial.torch_device).weights())
    errors = (found - exact).abs()
    if found.bfloat16().float().equal(found):
        # Saving in bf16 moves a weight by up to half a unit in the last place.
        errors = (errors - found.abs().log2().floor().sub(8).exp2()).relu()

    return [
        Figure("iterations", iterations),
        Figure("error of the loss", loss_error.item(), tolerance / 5),
        Figure("error of the weights' change", (errors.norm() / (exact - start).norm()).item(), tolerance),
        non_finite_weights(saved.values()),
    ]


def train(reference: Reference, responses: list[Response], iterations: int) -> torch.Tensor:
    """Trains as the program does, and returns the losses."""
    optimizer = torch.optim.AdamW(reference.network.parameters(), lr=LR, eps=EPSILON, weight_decay=0)
    losses = []
    for iteration in range(1, iterations + 1):
        losses.append(-reference.forward_backward(responses[iteration % TURNS :: TURNS]).sum())
        optimizer.step()
        optimizer.zero_grad()
    return torch.stack(losses)


def small_matrices(weights: dict[str, torch.Tensor]) -> torch.Tensor:
    """The layers' matrices and the head, as one vector. The other weights are near 1, where bf16 hides their change."""
    matrices = [tensor for name, tensor in weights.items() if tensor.dim() > 1 and "embed_tokens" not in name]
    return torch.cat([matrix.flatten() for matrix in matrices])
