"""The decoding and the training of the example `gpu_model`, in transformers: transformers_model.py MODEL [--quick]

Weights are drawn, since only their shape decides the time. Without a GPU it runs on the processor and says so.
"""

import sys
import time
from collections.abc import Callable
from functools import partial

import torch
from transformers import AutoConfig, AutoModelForCausalLM

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
GROUP = 8


def least(work: Callable[[], object]) -> float:
    """Seconds of the faster of two turns; the first one warms up."""
    times = []
    for _ in range(2):
        start = time.perf_counter()
        work()
        if DEVICE == "cuda":
            torch.cuda.synchronize()
        times.append(time.perf_counter() - start)
    return min(times)


def decoding(folder: str, batches: list[int], steps: int) -> None:
    model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(folder), dtype=torch.bfloat16).to(DEVICE).eval()
    print(f"| transformers on {DEVICE}: decoding in bf16, rows | tokens/s | ms per step |\n|---|---|---|")
    for rows in batches:
        ids = torch.randint(model.config.vocab_size, (rows, 44), device=DEVICE)
        generate = partial(model.generate, ids, attention_mask=torch.ones_like(ids), do_sample=True, top_k=0)
        prefill, whole = (least(partial(generate, min_new_tokens=n, max_new_tokens=n)) for n in (1, 1 + steps))
        seconds = (whole - prefill) / steps
        print(f"| {rows} | {rows / seconds:.0f} | {seconds * 1e3:.2f} |", flush=True)


def training(folder: str, prompts: int, prompt: int, response: int) -> None:
    model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(folder), dtype=torch.float32).to(DEVICE)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-6, fused=True)
    ids = torch.randint(model.config.vocab_size, (prompts * GROUP, prompt + response), device=DEVICE)

    def step() -> None:
        for part in ids.split(2 * GROUP):
            with torch.autocast(DEVICE, torch.bfloat16):
                logits = model(part[:, :-1], logits_to_keep=response, use_cache=False).logits
            torch.nn.functional.cross_entropy(logits.flatten(0, 1).float(), part[:, prompt:].flatten()).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()

    # Counted as for rlhf, which computes a group's prompt once.
    tokens = prompts * (prompt + GROUP * response)
    print(f"\n| transformers on {DEVICE}: training in bf16 | tokens/s |\n|---|---|")
    print(f"| {tokens} tokens per step | {tokens / least(step):.0f} |")


if __name__ == "__main__":
    if "--quick" in sys.argv:
        decoding(sys.argv[1], [2], 16)
        training(sys.argv[1], 1, 2, 2)
    else:
        decoding(sys.argv[1], [1, 16, 64, 256], 256)
        training(sys.argv[1], 16, 128, 256)
