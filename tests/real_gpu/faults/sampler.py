"""The distribution of the tokens that the sampler draws."""

import math
from dataclasses import asdict, dataclass

import torch
from torch import Tensor

from .figures import Figure
from .models import END, RandomModel, text_of
from .trial import PROGRAM, RUN, Record, Trial, write_program

BINS = 40
MAX_DEVIATIONS = 5


@dataclass(frozen=True)
class Filters:
    """The options of a `generate` call."""

    temperature: float = 1
    top_k: int | None = None
    top_p: float | None = None
    min_p: float | None = None

    def __str__(self) -> str:
        return ", ".join(f"{name}: {value}" for name, value in asdict(self).items() if value is not None)

    def probabilities(self, logits: Tensor) -> Tensor:
        """Applies the filters in the order of transformers. Among equal logits, the lower token is kept."""
        kept, tokens = (logits / self.temperature).softmax(0).sort(descending=True, stable=True)
        if self.top_k:
            kept[self.top_k :] = 0
        if self.top_p:
            mass_before = kept.cumsum(0) - kept
            kept[mass_before >= self.top_p * kept.sum()] = 0
        if self.min_p:
            kept[kept < self.min_p * kept[0]] = 0
        return (kept / kept.sum())[tokens.argsort()]


def top_p_draws(trial: Trial) -> list[Figure]:
    """With a large vocabulary, the sampler never draws the tail, or draws tokens that its filters exclude.

    Megatron-LM pull request 7182, FlashInfer issue 384.
    """
    model = RandomModel(trial, {"num_hidden_layers": 1})
    logits = make_logits_constant(model)
    model.save()

    calls = {
        "plain": Filters(),
        "nucleus": Filters(top_p=0.95),
        "qwen": Filters(temperature=0.6, top_k=20, top_p=0.95),
        "wide": Filters(temperature=1.5, top_k=trial.sized(5000, 500), min_p=0.004),
    }
    program = sampling_program(calls, group=trial.sized(128, 8), limit=trial.sized(256, 32))
    write_program(program, [{"prompt": text_of(model.tokens(8))}])
    trial.run(PROGRAM, "--dtype=bf16", f"--out={RUN}", "--inspect=1")

    record = Record()
    # Rows of the embedding without a token are never drawn, but they count in a log-probability.
    drawable = logits.masked_fill(torch.arange(len(logits)) >= model.token_count, -torch.inf)
    figures = []
    for name, filters in calls.items():
        tokens = torch.tensor([token for response in record.responses[name] for token in response["ids"]])
        probabilities = filters.probabilities(drawable)
        counts = tokens.bincount(minlength=len(logits)).double()
        orders = [torch.arange(len(logits)), logits.argsort(descending=True, stable=True)]
        deviations = max(pearson_deviations(counts[order], probabilities[order]) for order in orders)

        # A token that ties with the last one kept is no fault.
        excluded = int((drawable[tokens] < drawable[probabilities > 0].min()).sum())
        exact = (logits / filters.temperature).log_softmax(0)[tokens]
        logp_error = (record.per_token(f"{name}_logp", record.responses[name]) - exact).abs().max().item()
        figures += [
            Figure(f"{name} draws", len(tokens)),
            Figure("deviations", deviations, MAX_DEVIATIONS),
            Figure("excluded", excluded, 0),
            Figure("logp", logp_error, 0.002),
        ]
    return figures


def make_logits_constant(model: RandomModel) -> Tensor:
    """Makes the model give the same logits after any context, and returns them in f64. They follow Zipf's law."""
    ranks = torch.randperm(len(model.head)) + 1
    logits = (-1.05 * ranks.log()).bfloat16().double()
    logits[END] = -80

    # The layer adds nothing, so the head always reads a vector of ones.
    model.embedding.fill_(1)
    model.layers[0].self_attn.o_proj.weight.zero_()
    model.layers[0].mlp.down_proj.weight.zero_()
    model.head.zero_()
    model.head[:, 0].copy_(logits)
    return logits


def sampling_program(calls: dict[str, Filters], group: int, limit: int) -> str:
    lines = [
        'data rows = jsonl("rows.jsonl") { prompt: text }',
        'model policy = causal("./model")',
        "step over rows[B: 1], iterations: 1 {",
    ]
    for index, (name, filters) in enumerate(calls.items()):
        group_axis = "G" if index else f"G: {group}"
        lines += [
            f"  {name} = generate(policy, prompt, {filters})[{group_axis}, {name.title()}: ..{limit}]",
            f"  {name}_logp = {name}.logp",
            f"  log {name}_logp: mean({name}_logp)",
        ]
    return "\n".join([*lines, "}", ""])


def pearson_deviations(counts: Tensor, probabilities: Tensor) -> float:
    """Pearson's χ² over runs of tokens with about equal probability, in standard deviations by Wilson and Hilferty's formula."""
    is_possible = probabilities > 0
    counts = counts[is_possible]
    probabilities = probabilities[is_possible]

    midpoints = probabilities.cumsum(0) - probabilities / 2
    _, bins = (midpoints * BINS).long().unique(return_inverse=True)
    observed = bins.bincount(weights=counts)
    expected = bins.bincount(weights=probabilities) * counts.sum()
    chi_squared = float(((observed - expected) ** 2 / expected).sum())

    degrees = len(observed) - 1
    variance = 2 / (9 * degrees)
    return (math.cbrt(chi_squared / degrees) - (1 - variance)) / math.sqrt(variance)
