"""`python("std.classifier:Classifier", args: { model: "…", label: "POSITIVE" })`: a text classifier as a reward."""

try:
    import torch
    from transformers import pipeline
except ModuleNotFoundError as error:
    raise ModuleNotFoundError("std.classifier needs `pip install torch transformers`") from error


class Classifier:
    """Scores a text by the probability of `label`. For a model with one output, omit `label` to get the logit."""

    def __init__(self, model: str, label: str | None = None, device: str = "cpu") -> None:
        # Workers already run in parallel, and a single thread makes scores independent of the number of cores.
        torch.set_num_threads(1)
        self.classify = pipeline("text-classification", model=model, device=device)

        config = self.classify.model.config
        labels = list((config.id2label or {}).values())
        if label not in labels and (label is not None or len(labels) > 1):
            raise ValueError(f"`label` must be one of {', '.join(labels)}, not {label}")
        self.label = label or labels[0]
        self.activation = None if label else "none"

        positions = getattr(config, "max_position_embeddings", None)
        self.max_length = (
            min(self.classify.tokenizer.model_max_length, positions) if self.classify.tokenizer and positions else None
        )

    def __call__(self, text: str | None, pair: str | None = None) -> float:
        """Scores one text at a time, so that padding cannot affect the score. Overlong text is truncated."""
        texts = {"text": text or ""} | ({} if pair is None else {"text_pair": pair})
        scores = self.classify(
            [texts], top_k=None, function_to_apply=self.activation, truncation=True, max_length=self.max_length
        )[0]
        return float(next(score["score"] for score in scores if score["label"] == self.label))
