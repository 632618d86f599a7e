"""transformers as the reference: without fused kernels, and in chunks, so that 68,000 tokens fit."""

from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from safetensors.torch import load_file
from torch import Tensor
from torch.utils.checkpoint import checkpoint
from transformers import AttentionInterface, AutoModelForCausalLM

CHUNK_TOKENS = 1024
NF4_BLOCK = 64
# The values of NormalFloat4 (Dettmers et al., 2023, arXiv:2305.14314, appendix E).
NF4_VALUES = (
    *(-1.0, -0.6961928, -0.52507305, -0.3949175, -0.28444138, -0.18477343, -0.091050036, 0.0),
    *(0.0795803, 0.1609302, 0.2461123, 0.33791524, 0.44070983, 0.562617, 0.72295684, 1.0),
)


class Response(NamedTuple):
    prompt: list[int]
    tokens: list[int]
    # The factor of its negative log-likelihood in the loss.
    weight: float = 1.0


class Reference:
    """A checkpoint in one dtype."""

    def __init__(self, folder: Path, device: str, dtype: torch.dtype = torch.float32) -> None:
        AttentionInterface.register("plain", plain_attention)
        self.network = AutoModelForCausalLM.from_pretrained(
            folder, dtype=dtype, attn_implementation="plain", experts_implementation="eager"
        ).to(device)
        for layer in self.network.model.layers:
            layer.mlp.forward = partial(chunked, layer.mlp.forward)

    def weights(self) -> dict[str, Tensor]:
        return {name: tensor.detach().float() for name, tensor in self.network.named_parameters()}

    def logps(self, responses: Iterable[Response]) -> Tensor:
        """The log-probabilities of all response tokens, [tokens], on the CPU."""
        with torch.no_grad():
            return torch.cat([self.forward(response).cpu() for response in responses])

    def forward_backward(self, responses: Iterable[Response]) -> Tensor:
        """Like `logps`, and adds the gradient of the weighted negative log-likelihood to the weights."""
        parts = []
        for response in responses:
            logps = self.forward(response)
            (logps.sum() * -response.weight).backward()
            parts.append(logps.detach().cpu())
        return torch.cat(parts)

    def forward(self, response: Response) -> Tensor:
        def target_logps(hidden: Tensor, targets: Tensor) -> Tensor:
            logps: Tensor = self.network.lm_head(hidden).float().log_softmax(-1)
            return logps.take_along_dim(targets.unsqueeze(-1), -1).squeeze(-1)

        ids = torch.tensor([response.prompt + response.tokens], device=self.network.device)
        hidden = self.network.model(ids, use_cache=False).last_hidden_state
        count = len(response.tokens)
        return chunked(target_logps, hidden[:, -count - 1 : -1], ids[:, -count:])[0]

    def quantize(self, adapter: Path | None) -> "Reference":
        """Rounds the layers' matrices to NF4, and merges an adapter whose alpha equals its rank."""
        factors = load_file(adapter / "adapter_model.safetensors", str(self.network.device)) if adapter else {}
        for name, module in self.network.model.layers.named_modules(prefix="base_model.model.model.layers"):
            if isinstance(module, torch.nn.Linear):
                merged = round_to_nf4(module.weight.data)
                if adapter:
                    merged += factors[f"{name}.lora_B.weight"].float() @ factors[f"{name}.lora_A.weight"].float()
                module.weight.data.copy_(merged)
        return self


def chunked(function: Callable[..., Tensor], *tensors: Tensor) -> Tensor:
    """Maps a function over chunks of axis 1. The backward pass recomputes each chunk."""
    parts = []
    for start in range(0, tensors[0].shape[1], CHUNK_TOKENS):
        chunks = [tensor[:, start : start + CHUNK_TOKENS] for tensor in tensors]
        parts.append(checkpoint(function, *chunks, use_reentrant=False))
    return torch.cat(parts, dim=1)


def plain_attention(
    _layer: Any, queries: Tensor, keys: Tensor, values: Tensor, _mask: Any, scaling: float, **_: Any
) -> tuple[Tensor, None]:
    """Causal attention from matrix products. It takes [1, heads, tokens, width], and returns [1, tokens, heads, width]."""
    group = queries.shape[1] // keys.shape[1]
    keys = keys.repeat_interleave(group, dim=1)
    values = values.repeat_interleave(group, dim=1)
    positions = torch.arange(keys.shape[2], device=keys.device).unsqueeze(0)

    def attend(chunk: Tensor, chunk_positions: Tensor) -> Tensor:
        scores = chunk.transpose(1, 2) @ keys.mT * scaling
        is_future = positions > chunk_positions.T
        weights = scores.masked_fill(is_future, -torch.inf).softmax(-1, dtype=torch.float32)
        return (weights.to(values.dtype) @ values).transpose(1, 2)

    return chunked(attend, queries.transpose(1, 2), positions), None


def round_to_nf4(matrix: Tensor) -> Tensor:
    """The f32 values of a quantized matrix. A row's last block may be partial."""
    width = matrix.shape[1]
    blocks = torch.nn.functional.pad(matrix.float(), (0, -width % NF4_BLOCK)).view(len(matrix), -1, NF4_BLOCK)
    largest = blocks.abs().amax(dim=2, keepdim=True)

    values = torch.tensor(NF4_VALUES, device=matrix.device)
    codes = torch.bucketize(blocks / largest, boundaries=(values[:-1] + values[1:]) / 2)
    return (values[codes] * largest).flatten(1)[:, :width]
