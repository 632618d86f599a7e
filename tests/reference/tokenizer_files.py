"""Token ids that AutoTokenizer gives for a text, by what stands in a tokenizer's files.

Writes interpreter/text/tests/fixtures/tokenizer_files.json. Run it once with transformers 5 and once with 4.57: each
fills in the cases whose config.json names its own line; one that names none is read as transformers 5 reads it.
"""

import json
import pathlib
import tempfile

import transformers
from tokenizers import AddedToken, Tokenizer, decoders, models, normalizers, pre_tokenizers, processors
from transformers import AutoTokenizer

OUT = pathlib.Path(__file__).parents[2] / "interpreter/text/tests/fixtures/tokenizer_files.json"
TEXTS = ["a b", " a", "a</s>b a", "b <extra> a<pad>"]
SPECIAL = {"bos_token": "<s>", "eos_token": "</s>", "unk_token": "<unk>"}
LLAMA = {"tokenizer_class": "LlamaTokenizer", **SPECIAL}
PLAIN = {"tokenizer_class": "PreTrainedTokenizerFast", **SPECIAL}


def ends(tokenizer: Tokenizer) -> None:
    """`<s>` before a text."""
    tokenizer.post_processor = processors.TemplateProcessing(
        single="<s> $A", special_tokens=[("<s>", tokenizer.token_to_id("<s>"))])


def pieces() -> Tokenizer:
    """As tokenizers of Llama 2 were stored: a space before the text and behind each special token."""
    vocab = ["<unk>", "<s>", "</s>", "▁", "a", "b", "▁a", "▁b", "<", ">", "e", "x", "t", "r", "p", "d"]
    merges = [("▁", "a"), ("▁", "b")]
    tokenizer = Tokenizer(models.BPE({p: i for i, p in enumerate(vocab)}, merges, unk_token="<unk>", fuse_unk=True))
    tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    tokenizer.decoder = decoders.Sequence([decoders.Replace("▁", " "), decoders.Fuse(), decoders.Strip(" ", 1, 0)])
    tokenizer.add_special_tokens([AddedToken(t, special=True, normalized=False) for t in vocab[:3]])
    ends(tokenizer)
    return tokenizer


def by_bytes() -> Tokenizer:
    """As tokenizers of GPT-2 and Llama 3 are."""
    vocab = ["<|endoftext|>", "<s>", "</s>", *sorted(pre_tokenizers.ByteLevel.alphabet()), "Ġa"]
    tokenizer = Tokenizer(models.BPE({p: i for i, p in enumerate(vocab)}, [("Ġ", "a")]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens([AddedToken(t, special=True) for t in vocab[:3]])
    ends(tokenizer)
    return tokenizer


def extra(token: str, **how: bool) -> dict:
    plain = {"lstrip": False, "rstrip": False, "normalized": False, "single_word": False, "special": True}
    return {"content": token, **plain, **how}


def cases() -> list[tuple[str, str, str, dict]]:
    """The tokenizer, the model's type, the version of transformers in config.json, and the other files."""
    config = "tokenizer_config.json"
    listed = []
    for version in ["4.57.6", "5.24.0"]:
        for family in ["llama", "mistral"]:
            listed += [("pieces", family, version, {config: {**LLAMA, "legacy": old}}) for old in [False, True]]
        around = [{"add_bos_token": False}, {"add_eos_token": True}]
        listed += [("pieces", "llama", version, {config: {**LLAMA, "legacy": False, **flags}}) for flags in around]
        listed += [("pieces", "llama", version, {config: {**PLAIN, **flags}}) for flags in around]
        listed += [("bytes", "llama", version, {config: {**PLAIN, "add_bos_token": False}})]
    newer = [
        ("pieces", "llama", "", {config: LLAMA}),
        ("bytes", "llama", "5.24.0", {config: LLAMA}),
        ("bytes", "gpt2", "5.24.0", {}),
        ("bytes", "gpt2", "5.24.0", {config: {"model_max_length": 8}}),
        ("bytes", "llama", "5.24.0", {}),
        ("bytes", "llama", "5.24.0", {"special_tokens_map.json": SPECIAL}),
        ("bytes", "llama", "5.24.0", {config: PLAIN, "special_tokens_map.json": {"eos_token": "<|endoftext|>"}}),
        ("bytes", "llama", "5.24.0", {config: {**PLAIN, "pad_token": "<pad>"}}),
        ("bytes", "llama", "5.24.0", {config: {**PLAIN, "extra_special_tokens": ["<extra>"]}}),
        ("bytes", "llama", "5.24.0", {config: {**PLAIN, "additional_special_tokens": ["<pad>", "<extra>"]}}),
        ("bytes", "llama", "5.24.0", {config: {**PLAIN, "extra_special_tokens": {"image_token": "<extra>"}}}),
        ("bytes", "llama", "5.24.0", {config: {**PLAIN, "added_tokens_decoder": {
            "260": extra("<extra>", lstrip=True), "261": extra("<pad>", special=False)}},
            "special_tokens_map.json": {"eos_token": "<|endoftext|>"}}),
        ("bytes", "llama", "5.24.0", {config: PLAIN, "added_tokens.json": {"<pad>": 261, "<extra>": 260}}),
    ]
    return listed + newer


def read(tokenizer: Tokenizer, family: str, version: str, files: dict) -> dict:
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        tokenizer.save(str(folder / "tokenizer.json"))
        model = {"model_type": family, **({"transformers_version": version} if version else {})}
        for file, json_object in {"config.json": model, **files}.items():
            (folder / file).write_text(json.dumps(json_object))
        found = AutoTokenizer.from_pretrained(folder)
        return {
            "ids": [found(text)["input_ids"] for text in TEXTS],
            "bare": [found(text, add_special_tokens=False)["input_ids"] for text in TEXTS],
            "bos": found.bos_token_id,
            "pad": found.pad_token_id,
        }


def main() -> None:
    tokenizers = {"pieces": pieces(), "bytes": by_bytes()}
    before = json.loads(OUT.read_text())["cases"] if OUT.exists() else []
    made = []
    for i, (name, family, version, files) in enumerate(cases()):
        own = (version or "5").split(".")[0] == transformers.__version__.split(".")[0]
        kept = before[i]["read"] if i < len(before) else None
        made.append({
            "tokenizer": name, "model_type": family, "transformers_version": version, "files": files,
            "read": read(tokenizers[name], family, version, files) if own else kept,
        })
    written = {name: json.loads(tokenizer.to_str()) for name, tokenizer in tokenizers.items()}
    lines = ",\n".join(json.dumps(case, ensure_ascii=False) for case in made)
    stored = json.dumps(written, ensure_ascii=False)
    OUT.write_text(f'{{"texts": {json.dumps(TEXTS)},\n"tokenizers": {stored},\n"cases": [\n{lines}\n]}}\n')


if __name__ == "__main__":
    main()
