"""Trains every fixture of `family_parity.py` with `rlhf run` and with PyTorch, and compares.

Compared are greedy tokens, the losses and gradient norms of two AdamW steps, and what transformers computes from the saved
model. An MoE is trained with and without `balance:`. Of a checkpoint with other parts than the decoder, a reward model is
trained and loaded too.

    python tests/reference/family_training.py RLHF interpreter/runtime/tests/fixtures [NAME…]
"""

import json
import shutil
import sys
import tempfile
from pathlib import Path

import torch
from executable import read_metrics, read_samples, succeed
from family_parity import CONFIGS, SMALL, class_of, is_vision
from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import AutoConfig, AutoModelForSequenceClassification, AutoTokenizer
from transformers.models.mixtral.modeling_mixtral import load_balancing_loss_func

PROMPT, ANSWER, END = [5, 9, 31, 7, 22, 40, 3, 18, 11], [12, 44, 6, 27, 30, 8, 19, 4], SMALL["eos_token_id"]
DATA = 'data d = jsonl("rows.jsonl") { question: text, answer: text }'
LANGUAGE = """
model policy = causal("./model", optim: adamw(1e-3, eps: 1e-5, weight_decay: 0, clip: 1000))
step over d[B: 1], iterations: 2 {
  best = generate(policy, question, temperature: 0)[S: ..12]
  gold = answer(question, answer)[T: ..12]
  train policy { minimize -mean(logp(policy, gold)) }
  log length: mean(len(best, S))
}
"""
GROUP = """
model policy = causal("./model", optim: adamw(1e-3))
step over d[B: 1], iterations: 1 {
  roll = generate(policy, question, min_tokens: 6)[G: 5, T: ..8]
  r = chars(roll.text)
  train policy { minimize -mean((r - mean(r, G)) * logp(policy, roll)) }
}
"""
SCALAR = """
model judge = scalar("./model", per: response, optim: adamw(1e-3))
step over d[B: 1], iterations: 1 {
  gold = answer(question, answer)[T: ..12]
  train judge { minimize mean(score(judge, gold)) }
}
data held = jsonl("held.jsonl") { question: text, answer: text }
eval every 1 over held {
  gold = answer(question, answer)[T: ..12]
  s = score(judge, gold)
  log s: mean(s)
}
"""


def words(ids):
    return " ".join(f"w{token:02}" for token in ids if token != END)


def prepare(fixture, folder):
    shutil.copytree(
        fixture, folder / "model", ignore=shutil.ignore_patterns("expected.safetensors", "lora.safetensors")
    )
    tokenizer = Tokenizer(models.WordLevel({f"w{i:02}": i for i in range(SMALL["vocab_size"])}, "w00"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.save(str(folder / "model/tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": f"w{END:02}"}
    (folder / "model/tokenizer_config.json").write_text(json.dumps(settings))
    for file, prompt in ("rows.jsonl", PROMPT), ("held.jsonl", PROMPT[1:]):
        (folder / file).write_text(json.dumps({"question": words(prompt), "answer": " " + words(ANSWER)}))


def as_mimo(model):
    """MiMo is Qwen2 with more layers that predict ahead."""
    config = json.loads((model / "config.json").read_text()) | {
        "architectures": ["MiMoForCausalLM"],
        "model_type": "mimo",
    }
    (model / "config.json").write_text(json.dumps(config))
    tensors = load_file(model / "model.safetensors") | {"model.mtp_layers.0.input_proj.weight": torch.ones(4, 4)}
    save_file({name: tensor.clone() for name, tensor in tensors.items()}, model / "model.safetensors")


def run(rlhf, folder, name, program, **variables):
    (folder / f"{name}.rlhf").write_text(DATA + program)
    succeed(rlhf, "run", f"{name}.rlhf", "--out", name, "--threads", "1", cwd=folder, **variables)
    return folder / name


def load(folder, kind=None):
    kind = kind or class_of(AutoConfig.from_pretrained(folder))
    model, report = kind.from_pretrained(folder, attn_implementation="eager", output_loading_info=True)
    assert not any(report.values()), report
    return model.eval()


def logp(model, prompt=PROMPT):
    logits = model(torch.tensor([prompt + ANSWER])).logits[0, len(prompt) - 1 :]
    return logits.log_softmax(-1).gather(1, torch.tensor([*ANSWER, END])[:, None])


def freeze_tables(model):
    """rlhf trains neither per-layer nor n-gram embeddings."""
    for name, parameter in model.named_parameters():
        if "embed_tokens_per_layer" in name or "ngram_embedding" in name:
            parameter.requires_grad_(False)


def routers(model):
    return [module for name, module in model.named_modules() if name.endswith(("mlp.gate", "mlp.router"))]


def balance(model):
    """transformers' load-balancing loss. It has none for sigmoid routers: there it is DeepSeek-V3's, over all layers alike."""
    outputs = []
    hooks = [router.register_forward_hook(lambda _, __, output: outputs.append(output)) for router in routers(model)]
    model(torch.tensor([PROMPT + ANSWER]))
    for hook in hooks:
        hook.remove()
    logits, _, chosen = (torch.cat(parts) for parts in zip(*outputs))
    experts = logits.shape[1]
    if not hasattr(model.config, "n_group"):
        return load_balancing_loss_func((logits,), experts, chosen.shape[1])
    shares = logits.sigmoid() / logits.sigmoid().sum(-1, keepdim=True)
    return experts * (chosen.flatten().bincount(minlength=experts) / len(logits) * shares.mean(0)).sum()


def compare(rlhf, fixture, folder, weight=0):
    """The largest difference; that of gradient norms is relative. `weight` is that of the load-balancing loss."""
    program = LANGUAGE.replace("optim:", f"balance: {weight}, optim:") if weight else LANGUAGE
    out, model = run(rlhf, folder, "balanced" if weight else "language", program), load(fixture)
    freeze_tables(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, eps=1e-5, weight_decay=0)
    gaps = []
    for step, sample in zip(read_metrics(out), read_samples(out), strict=True):
        greedy = model.generate(torch.tensor([PROMPT]), max_new_tokens=12, do_sample=False, eos_token_id=END)
        assert sample["response"] == words(greedy[0, len(PROMPT) :].tolist()), sample
        optimizer.zero_grad()
        loss = -logp(model).mean()
        uneven = balance(model) if routers(model) else torch.tensor(0.0)
        (loss + weight * uneven).backward()
        assert ("policy.balance" in step) == bool(routers(model))
        gaps.append(step.get("policy.balance", 0) - uneven.item())
        norm = torch.nn.utils.clip_grad_norm_(model.parameters(), 1000).item()
        optimizer.step()
        gaps += [step["policy.loss"] - loss.item(), step["policy.grad_norm"] / norm - 1]
    assert len(gaps) == 6
    gaps.append((logp(load(out / "policy")) - logp(model)).abs().max().item())
    before, after = (load_file(of / "model.safetensors") for of in (fixture, out / "policy"))
    assert before.keys() == after.keys()
    assert all(torch.equal(before[name], after[name]) for name in before if is_vision(name))
    # transformers has no classifier of Qwen3.5 with experts, or of Gemma 4.
    if any(map(is_vision, before)) and fixture.name not in ("qwen3-5-moe-vision", "gemma4-vision"):
        out = run(rlhf, folder, "scalar", SCALAR)
        score = load(out / "judge", AutoModelForSequenceClassification)(
            torch.tensor([[*PROMPT[1:], *ANSWER, END]])
        ).logits
        gaps.append(read_metrics(out)[-1]["s"] - score.item())
    if routers(model) and not weight:
        gaps.append(compare(rlhf, fixture, folder, weight=5))
    return max(map(abs, gaps))


def compare_padded(rlhf, fixture, folder):
    """A reward model whose tokenizer has single characters and no special token but its end, in a padded batch."""
    prepare(fixture, folder)
    vocabulary = ["a", "b", "<end>", "\u0120", "\u010a"]
    tokenizer = Tokenizer(models.BPE({name: i for i, name in enumerate(vocabulary)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.save(str(folder / "model/tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<end>"}
    (folder / "model/tokenizer_config.json").write_text(json.dumps(settings))
    pairs = [("ab a", " bb\nab"), ("b", " a")]
    for file in "rows.jsonl", "held.jsonl":
        (folder / file).write_text("\n".join(json.dumps({"question": q, "answer": a}) for q, a in pairs))
    program = SCALAR.replace("eval every", "// allow(M118): only the scores are compared\neval every")
    out = run(rlhf, folder, "scalar", program)
    texts = [question + answer + "<end>" for question, answer in pairs]
    batch = AutoTokenizer.from_pretrained(out / "judge")(texts, padding=True, return_tensors="pt")
    scores = load(out / "judge", AutoModelForSequenceClassification)(**batch).logits
    return abs(read_metrics(out)[-1]["s"] - scores.mean().item())


def compare_split_groups(rlhf, fixture, folder):
    """The balance of a group whose responses fall into several micro-batches, each of which computes the prompt."""
    prepare(fixture, folder)
    outs = [run(rlhf, folder, "whole", GROUP), run(rlhf, folder, "split", GROUP, RLHF_TEST_SIZES="small")]
    whole, split = (read_metrics(out)[0]["policy.balance"] for out in outs)
    return abs(whole - split)


def main(rlhf, fixtures, *names):
    torch.set_num_threads(1)
    for name in names or CONFIGS:
        with tempfile.TemporaryDirectory() as folder:
            prepare(Path(fixtures, name), Path(folder))
            if name == "qwen2-as-mimo":
                as_mimo(Path(folder, "model"))
            gap = compare(Path(rlhf).resolve(), Path(fixtures, name), Path(folder))
        print(f"{name:24} {gap:.1e}", flush=True)
        assert gap < 2e-4, name
    for check, name in (compare_padded, "gpt2"), (compare_split_groups, "mixtral"):
        with tempfile.TemporaryDirectory() as folder:
            gap = check(Path(rlhf).resolve(), Path(fixtures, name), Path(folder))
        print(f"{check.__name__:24} {gap:.1e}")
        assert gap < 1e-5


if __name__ == "__main__":
    main(*sys.argv[1:])
