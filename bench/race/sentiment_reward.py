"""The reward of `bench/run --race`. Both sides call this same code, once for a whole batch."""

import time
import zlib
from collections.abc import Callable

import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer


class Positive:
    """The probability of the classifier's last label, which is POSITIVE in SST-2.

    The classifier reads the response alone: a prompt's own sentiment often decides the label, and the policy cannot change it.
    """

    def __init__(self, classifier: str, dtype: str, threads: int) -> None:
        torch.set_num_threads(threads)
        self.tokenizer = AutoTokenizer.from_pretrained(classifier)
        self.model = AutoModelForSequenceClassification.from_pretrained(
            classifier, dtype={"f32": torch.float32, "bf16": torch.bfloat16}[dtype]
        )

    def __call__(
        self, prompts: list[str], completions: list[str], log_metric: Callable[[str, float], None], **_: object
    ) -> list[float]:
        start = time.perf_counter()
        with torch.inference_mode():
            logits = self.model(**self.tokenizer(completions, padding=True, return_tensors="pt")).logits
        log_metric("seconds", time.perf_counter() - start)
        # The checksum shows that the sides score the same prompts, and is small enough to be exact in f32.
        log_metric("checksum", sum(zlib.crc32(prompt.encode()) for prompt in prompts) % 2**20)
        return list(logits.float().softmax(-1)[:, -1].tolist())
