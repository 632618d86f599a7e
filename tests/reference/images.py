"""Compares runs on images with transformers: token ids, log-probabilities, greedy tokens, an update, and the saved models.

python tests/reference/images.py RLHF [MODEL_TYPE… | smolvlm]

The tiny models have the published chat templates, from RLHF_TEMPLATES. `smolvlm` is the real one, which is downloaded.
"""

import json
import os
import re
import sys
import tempfile
from pathlib import Path
from unittest.mock import patch

import numpy as np
import torch
from executable import read_metrics, succeed
from huggingface_hub import snapshot_download
from peft import PeftModel
from PIL import ExifTags, Image, ImageOps
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import AutoModelForImageTextToText, AutoProcessor, PreTrainedTokenizerFast
from vision_models import CONFIGS, write_model

TOKENS = 4
SPECIAL = ["<|video_pad|>", "<|im_start|>", "<|im_end|>", "<|vision_start|>", "<|vision_end|>", "<|image_pad|>"]
SPECIAL += ["<image>", "<fake_token_around_image>", "<global-img>", "<end_of_utterance>"]
TEMPLATES = {
    "qwen3_vl_moe": "qwen3_vl",
    "qwen3_5": "qwen3_5_nothink",
    "qwen4_moe": "qwen3_5_nothink",
    "idefics3": "smolvlm",
}
PROCESSORS = {
    "idefics3": {"processor_class": "Idefics3Processor", "image_seq_len": 9},
    "qwen2_5_vl": {"processor_class": "Qwen2_5_VLProcessor"},
}
LAYOUTS = {
    "qwen2_5_vl": "d2c2",
    "qwen3_vl": "p3",
    "qwen3_vl_moe": "t2sp",
    "qwen3_5": "d2z3",
    "qwen4_moe": "p2",
    "idefics3": "t2",
}
# The mode and size of each file. A digit in a name is its EXIF orientation.
FILES = {
    "rgb.png": ("RGB", 22, 14), "rgb.jpg": ("RGB", 640, 427), "grey.png": ("L", 8, 8), "alpha.png": ("RGBA", 150, 731),
    "twin.png": ("RGB", 22, 14), "grey.jpg": ("L", 33, 70), "grey-alpha.png": ("LA", 18, 26), "palette.png": ("P", 5, 9),
    "bits.png": ("1", 40, 21), "inks.jpg": ("CMYK", 31, 17), "lossy.webp": ("RGB", 37, 23), "alpha.webp": ("RGBA", 20, 20),
} | {f"turned-{way}.{'jpg' if way % 2 else 'png'}": ("RGB", 26, 17) for way in range(2, 9)}  # fmt: skip
# The pool puts the ids of the prompts into the resume state. The large eps makes an update proportional to its gradient.
PROGRAM = """
data d = jsonl("rows.jsonl") {{ question: text, images: image[], id: int }}
data kept = pool(size: 99) {{ said: rollout }}
reward note(text: text, id: int) -> float = python("user.py:note", timeout: 60, workers: 1)
env camera() = python("user.py:Camera", turns: 2, timeout: 60, workers: 1)
model policy = causal("./model", dtype: f32, optim: adamw(lr: 1, eps: 0.9, clip: 1e9){options})
step over d[B: {rows}], kept[R: 1], iterations: 2 {{
  roll = generate(policy, chat(question, images: images), temperature: 0, {sampling})[T: ..4]
  scored = logp(policy, roll)
  train policy {{ minimize -0.01 * mean(logp(policy, roll)) }}
  next kept = append(B, said: roll)
  log noted: sum(note(roll.text, id)), kept: sum(len(kept.said, T))
{logs}}}
"""
USER_CODE = """
import json, pathlib
from PIL import Image
def note(text, id, completion_ids):
    pathlib.Path(f"ids-{id}.json").write_text(json.dumps(completion_ids))
    return 0
class Camera:
    def reset(self): return Image.open("twin.png")
    def step(self, text): return ["Now ", Image.open("grey.png"), "?"]
"""


def write_images(folder):
    generator = np.random.default_rng(0)
    for name, (mode, width, height) in FILES.items():
        coarse = Image.fromarray(generator.integers(0, 256, (7, 9, 4), dtype=np.uint8))
        exif = Image.Exif()
        if way := re.search(r"\d", name):
            exif[ExifTags.Base.Orientation] = int(way[0])
        coarse.resize((width, height)).convert(mode).save(folder / name, exif=exif)


def write_tiny(kind, folder):
    words = SPECIAL + sorted(pre_tokenizers.ByteLevel.alphabet())
    image = words.index("<image>" if kind == "idefics3" else "<|image_pad|>")
    write_model(kind, folder, len(words), image_token_id=image, video_token_id=0)
    backend = Tokenizer(models.BPE({word: at for at, word in enumerate(words)}, []))
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    backend.add_special_tokens(SPECIAL)
    end = "<end_of_utterance>" if kind == "idefics3" else "<|im_end|>"
    template = Path(os.environ["RLHF_TEMPLATES"], f"{TEMPLATES.get(kind, kind)}.jinja").read_text()
    PreTrainedTokenizerFast(tokenizer_object=backend, eos_token=end, chat_template=template).save_pretrained(folder)
    (folder / "processor_config.json").write_text(
        json.dumps(PROCESSORS.get(kind, {"processor_class": "Qwen3VLProcessor"}))
    )


def load(folder):
    return AutoModelForImageTextToText.from_pretrained(folder, dtype=torch.float32)


def processor_of(folder):
    """torchvision lacks the Lanczos filter that Idefics3 asks for."""
    is_idefics3 = "Idefics3" in (folder / "preprocessor_config.json").read_text()
    return AutoProcessor.from_pretrained(folder, **({"backend": "pil"} if is_idefics3 else {}))


def prompt_of(processor, folder, question, names):
    marked = question if "<image>" in question else "<image>" * len(names) + question
    parts = [
        {"type": "image"} if part == "<image>" else {"type": "text", "text": part}
        for part in re.split("(<image>)", marked)
        if part
    ]
    text = processor.apply_chat_template([{"role": "user", "content": parts}], add_generation_prompt=True)
    return processor(
        text=text,
        images=[ImageOps.exif_transpose(Image.open(folder / name)) for name in names] or None,
        return_tensors="pt",
    )


def distributions(model, inputs, ids, is_sampled):
    """The log-probabilities before the sampled ones of `ids`. A sampled placeholder is an ordinary token."""
    ids = torch.tensor([ids])
    is_sampled = torch.tensor(is_sampled)
    is_image = (ids == model.config.image_token_id) & ~is_sampled
    more = {"mm_token_type_ids": is_image.long()} if "mm_token_type_ids" in inputs else {}
    # N-gram embeddings hash the placeholder, so the images get another id only if it was sampled.
    placeholder = model.config.image_token_id
    if placeholder in ids[0, is_sampled]:
        placeholder = max(set(range(256)) - set(ids[0].tolist()))
    more |= {"input_ids": ids.masked_fill(is_image, placeholder), "attention_mask": torch.ones_like(ids)}
    with (
        patch.object(model.config, "image_token_id", placeholder),
        patch.object(model.model, "image_token_id", placeholder, create=True),
    ):
        logits = model(**dict(inputs) | more, use_cache=False).logits
    return logits[0, :-1][is_sampled[1:]].log_softmax(-1)


class Run:
    """One iteration over some rows, each a question with the names of its images."""

    def __init__(self, folder, rows, *flags, options="", sampling="min_tokens: 4"):
        self.folder = folder
        self.rows = rows
        self.out = Path(tempfile.mkdtemp(dir=folder), "run")
        (folder / "user.py").write_text(USER_CODE)
        (folder / "rows.jsonl").write_text(
            "".join(json.dumps({"id": at, "question": row[0], "images": row[1]}) + "\n" for at, row in enumerate(rows))
        )
        logs = "".join(
            f"  log {name}_{row}_{at}: sum(if id == {row} and index(T) == {at} then {value} else 0)\n"
            for name, value in (("sampled", "roll.logp"), ("scored", "scored"))
            for row in range(len(rows))
            for at in range(TOKENS)
        )
        (folder / "p.rlhf").write_text(PROGRAM.format(rows=len(rows), logs=logs, options=options, sampling=sampling))
        succeed(Path(sys.argv[1]).resolve(), "run", "p.rlhf", "--iterations=1", "--out", self.out, *flags, cwd=folder)
        self.metrics = read_metrics(self.out)[0]
        self.responses = [json.loads((folder / f"ids-{row}.json").read_text()) for row in range(len(rows))]

    def stored_ids(self, key, model):
        """The lists of ids under a key in the resume state, with transformers' id for the tokens of images."""
        state = b"".join(path.read_bytes() for path in self.out.glob("resume-state/shard-*"))
        found = re.findall(rb'"%s":(\[[0-9,]+\])' % key.encode(), state)
        return [
            [model.config.image_token_id if token >= 1 << 30 else token for token in json.loads(ids)] for ids in found
        ]

    def gap(self, row, logp):
        return max(
            abs(self.metrics[f"{name}_{row}_{at}"] - x)
            for name in ("sampled", "scored")
            for at, x in enumerate(logp.tolist())
        )

    def compare(self, model, processor):
        """The largest difference of a log-probability, and transformers' loss."""
        prompts = self.stored_ids("prompt", model)
        ends = [model.generation_config.eos_token_id, processor.tokenizer.eos_token_id]
        all_logp = []
        for row, response in zip(self.rows, self.responses, strict=True):
            inputs = prompt_of(processor, self.folder, *row)
            prompt = inputs["input_ids"][0].tolist()
            assert prompt in prompts, f"other token ids for {row}"
            logp = distributions(model, inputs, prompt + response, [False] * len(prompt) + [True] * TOKENS)
            assert logp.index_fill(1, torch.tensor(ends), -torch.inf).argmax(1).tolist() == response, (
                f"other greedy tokens for {row}"
            )
            all_logp.append(logp[range(TOKENS), response])
        return max((self.gap(row, logp), self.rows[row]) for row, logp in enumerate(all_logp)), -0.01 * torch.cat(
            all_logp
        ).mean()


def report(what, gap, limit):
    print(f"{what}: {gap:.1e}", flush=True)
    assert gap < limit


def tiny(kind, folder):
    write_tiny(kind, folder / "model")
    rows = [("What?", []), ("<image> or <image>?", ["rgb.jpg", "rgb.png"]), *(("What?", [name]) for name in FILES)]
    for layout in ("d1", LAYOUTS[kind]):
        run = Run(folder, rows, "--layout", layout)
        model = load(folder / "model")
        (gap, row), loss = run.compare(model, processor_of(run.out / "policy"))
        report(f"{kind} {layout}, log-probabilities (worst: {row[1]})", gap, 1e-4)
        assert all(
            abs(run.metrics[f"{name}_2_0"] - run.metrics[f"{name}_6_0"]) > 1e-4 for name in ("sampled", "scored")
        ), "the twins are alike"
        loss.backward()
        saved = load(run.out / "policy").state_dict()
        steps = {
            name: 0 * x
            if re.search("visual|vision|connector|indexer|ngram_embedding", name)
            else x.grad / (x.grad.abs() + 0.9)
            for name, x in model.named_parameters()
        }
        gap = max((x - steps[name] - saved[name]).abs().max() for name, x in model.named_parameters())
        report(f"{kind} {layout}, gradient", (gap / max(step.abs().max() for step in steps.values())).item(), 1e-3)
    with torch.no_grad():
        episode(kind, folder, model)
        run = Run(folder, rows[:3], options=", lora: { rank: 2, alpha: 32 }, image_tokens: 16")
        processor = processor_of(run.out / "policy-adapter")
        (gap, _), _ = run.compare(model, processor)
        report(f"{kind}, the saved processor with `image_tokens:`", gap, 1e-4)
        inputs = prompt_of(processor, folder, *rows[1])
        before = model(**inputs).logits
        merged = load(run.out / "policy")(**inputs).logits
        adapted = PeftModel.from_pretrained(model, run.out / "policy-adapter")(**inputs).logits
        report(f"{kind}, adapter", ((adapted - merged).norm() / (merged - before).norm()).item(), 1e-3)


def episode(kind, folder, model):
    """An image in the row, one from `reset`, and one between two turns."""
    # Any character ends a turn.
    escaped = {"\n": "\\n", '"': '\\"', "\\": "\\\\"}
    stops = "[" + ", ".join(f'"{escaped.get(x, x)}"' for x in [*map(chr, range(1, 128)), "\ufffd"] if x != "\r") + "]"
    run = Run(
        folder, [("What?", ["rgb.png"])], "--layout", "t2", sampling=f"with: camera(), stop: {stops}, min_tokens: 2"
    )
    processor = processor_of(folder / "model")
    prompt = prompt_of(processor, folder, "<image>What?<image>", ["rgb.png", "twin.png"])["input_ids"][0].tolist()
    assert prompt in run.stored_ids("prompt", model)
    [reply] = run.stored_ids("tokens", model)
    shown = processor.decode(prompt_of(processor, folder, "Now <image>?", ["grey.png"])["input_ids"][0])
    assert processor.decode(reply).endswith(shown[shown.index("Now") :])
    [response] = run.responses
    is_sampled = [False] * len(prompt) + [True] * 2 + [False] * len(reply) + [True] * len(response[2:])
    inputs = prompt_of(processor, folder, "", ["rgb.png", "twin.png", "grey.png"])
    logp = distributions(model, inputs, prompt + response[:2] + reply + response[2:], is_sampled)
    report(f"{kind}, episode", run.gap(0, logp[range(len(response)), response]), 1e-4)


@torch.no_grad()
def smolvlm(folder):
    (folder / "model").symlink_to(
        snapshot_download(
            "HuggingFaceTB/SmolVLM-256M-Instruct", allow_patterns=["*.json", "*.txt", "model.safetensors"]
        )
    )
    model = load(folder / "model")
    # A tile takes seconds, so only a narrow image has the default size.
    for names, option, edge in (
        (list(FILES)[:3], ", image_tokens: 64", 512),
        (["rgb.jpg"], ", image_tokens: 320", 1024),
        (["alpha.png"], "", 2048),
    ):
        run = Run(folder, [("What is this?", [name]) for name in names], options=", lora: { rank: 1 }" + option)
        processor = processor_of(run.out / "policy")
        assert processor.image_processor.size["longest_edge"] == edge
        (gap, _), _ = run.compare(model, processor)
        report(f"SmolVLM, {names} at {edge} pixels", gap, 1e-3)


if __name__ == "__main__":
    for model_type in sys.argv[2:] or CONFIGS:
        with tempfile.TemporaryDirectory() as scratch:
            write_images(Path(scratch))
            if model_type == "smolvlm":
                smolvlm(Path(scratch))
            else:
                tiny(model_type, Path(scratch))
