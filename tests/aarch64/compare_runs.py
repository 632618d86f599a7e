"""Trains a tiny model on x86-64 and on emulated aarch64, and checks that the runs agree up to rounding.

compare_runs.py FOLDER X86_RLHF ARM_LIBTORCH

FOLDER has the checkpoint `model` and the emulated `rlhf` and `rlhf-rank`. The runs go there too.
"""

import os
import subprocess
import sys
from pathlib import Path

from compare import F32, assert_close_weights, describe, distance, is_close, read_metrics, read_samples, read_tensors

WEIGHTS = "policy/model.safetensors"
# A random model solves no sum, and tied rewards would give no gradient.
REWARD = "def ascii_share(response):\n    return sum(map(str.isascii, response)) / max(len(response), 1)\n"
PROGRAMS = {"sft": [], "grpo": ["score=reward.py:ascii_share"]}


def train(rlhf, environment, program, ranks, run):
    params = ["base=model", "lr=1e-3", *PROGRAMS[program]]
    options = ["--iterations", "2", "--ranks", str(ranks), "--out", run.name, "--quiet"]
    command = [rlhf, "run", program, *params, *options]
    process = subprocess.run(command, cwd=run.parent, env=environment, capture_output=True, text=True, check=False)
    assert process.returncode == 0, f"{run.name} failed:\n{process.stdout}{process.stderr}"


def assert_agreement(program, x86, arm, initial):
    expected, actual = read_metrics(x86), read_metrics(arm)
    assert expected.keys() == actual.keys()
    assert expected[1, "step", "policy.grad_norm"] > 0 and expected[2, "step", "policy.grad_norm"] > 0
    for key, value in expected.items():
        assert is_close(key, value, actual[key], F32), f"{describe(key)} is {actual[key]} on Arm, {value} on x86"

    if program == "grpo":
        assert read_samples(x86) == read_samples(arm) != {}
    assert_close_weights(x86, arm, initial, F32)


def main(folder, x86_rlhf, arm_libtorch):
    (folder / "reward.py").write_text(REWARD)
    initial = read_tensors(folder / "model/model.safetensors")
    # rlhf itself must find the libraries that Arm's libtorch needs.
    arm_environment = os.environ | {
        "LIBTORCH": arm_libtorch,
        "LD_LIBRARY_PATH": "",
        "RLHF_RANK": str(folder / "rlhf-rank"),
    }

    for program in PROGRAMS:
        for ranks in (1, 2):
            x86, arm = (folder / f"{program}-{ranks}-{cpu}" for cpu in ("x86", "arm"))
            train(x86_rlhf, os.environ, program, ranks, x86)
            train(folder / "rlhf", arm_environment, program, ranks, arm)
            assert_agreement(program, x86, arm, initial)

            trained = read_tensors(x86 / WEIGHTS)
            share = distance(trained, read_tensors(arm / WEIGHTS)) / distance(trained, initial)
            print(f"{program} --ranks {ranks}: the weights differ by {share:.1e} of their update")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), *sys.argv[2:])
