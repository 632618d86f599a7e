"""Shows that the gradient norm of Qwen4 with n-grams is ill-conditioned in f32, by comparing transformers with itself in f64.

The gate of the n-grams is sigmoid(sign(s) · √max(|s|, 1e-6)) of a score s. Its derivative grows as s approaches 0, and so
does the effect of rounding s. The script prints the relative error of the gradient norm in f32 over random batches. As a
control, it then raises the floor of 1e-6, which bounds the derivative and changes nothing else.

    python tests/reference/qwen4_gate_rounding.py interpreter/runtime/tests/fixtures/qwen4-moe

The result is the reason for `ROOT_GATE_GRAD_NORM` in tests/combinations/compare.py.
"""

import copy
import sys

import torch
from torch.overrides import TorchFunctionMode
from transformers import AutoModelForCausalLM

BATCHES = 200
BATCH_SHAPE = (8, 32)
FLOOR = 1e-6
CONTROL_FLOOR = 1e-2


class Arithmetic(TorchFunctionMode):
    """Replaces the model's own casts to f32 by casts to `dtype`, sets the gate's floor, and records the smallest score."""

    def __init__(self, dtype, floor):
        super().__init__()
        self.dtype = dtype
        self.floor = floor
        self.smallest_score = float("inf")

    def __torch_function__(self, function, types, args=(), kwargs=None):
        if function is torch.Tensor.float:
            return args[0].to(self.dtype)
        if function is torch.Tensor.clamp_min and args[1] == FLOOR:
            self.smallest_score = min(self.smallest_score, args[0].min().item())
            return args[0].clamp_min(self.floor)

        def cast(value):
            return self.dtype if value is torch.float32 else value

        return function(*map(cast, args), **{name: cast(value) for name, value in (kwargs or {}).items()})


def gradient_norm(model, tokens, floor):
    """Returns the norm of the gradient of the mean negative log-likelihood, and the smallest magnitude of a score."""
    model.zero_grad()
    with Arithmetic(model.dtype, floor) as arithmetic:
        logits = model(tokens, use_cache=False).logits
    torch.nn.functional.cross_entropy(logits[:, :-1].flatten(0, 1), tokens[:, 1:].flatten()).backward()

    gradients = [parameter.grad.flatten() for parameter in model.parameters() if parameter.grad is not None]
    return torch.cat(gradients).double().norm().item(), arithmetic.smallest_score


def main(checkpoint):
    in_f32 = AutoModelForCausalLM.from_pretrained(
        checkpoint, dtype=torch.float32, attn_implementation="eager", experts_implementation="eager"
    )
    in_f64 = copy.deepcopy(in_f32).double()

    for floor in (FLOOR, CONTROL_FLOOR):
        generator = torch.Generator().manual_seed(0)
        errors = []
        for _ in range(BATCHES):
            tokens = torch.randint(in_f32.config.vocab_size, BATCH_SHAPE, generator=generator)
            rounded, _ = gradient_norm(in_f32, tokens, floor)
            exact, smallest_score = gradient_norm(in_f64, tokens, floor)
            errors.append((abs(rounded / exact - 1), smallest_score))

        errors.sort()
        print(f"With a floor of {floor:g}, the median error is {errors[BATCHES // 2][0]:.1e}. The largest errors are:")
        for error, smallest_score in errors[:-6:-1]:
            print(f"  {error:.1e}, in a batch whose smallest score is {smallest_score:.1e}")


if __name__ == "__main__":
    main(sys.argv[1])
