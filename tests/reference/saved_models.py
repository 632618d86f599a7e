"""A run names what it does not use of a checkpoint, and its saved model generates in transformers as the run did.

python tests/reference/saved_models.py RLHF interpreter/runtime/tests/fixtures
"""

import json
import shlex
import sys
import tempfile
from pathlib import Path
from typing import Any

import torch
from adapter_runs import Scene
from executable import call
from family_training import ANSWER, DATA, END, PROMPT, load, prepare
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load_file, save_file

SAMPLING = """
model policy = causal("./model", optim: adamw(1e-3))
step over d[B: 1], iterations: 1 {
  roll = generate(policy, question, temperature: 0.8)[G: 2, T: ..8]
  train policy { minimize -mean(logp(policy, roll)) }
}
"""
# Each of these changes what `generate()` returns.
SETTINGS = {
    "repetition_penalty": 1.3,
    "no_repeat_ngram_size": 1,
    "suppress_tokens": [12],
    "min_length": 15,
    "num_beams": 2,
    "temperature": 0.6,
    "top_k": 5,
    "top_p": 0.8,
}


def update_json(path: Path, entries: dict[str, Any]) -> None:
    before = json.loads(path.read_text()) if path.exists() else {}
    path.write_text(json.dumps(before | entries))


def run(scene: Scene, program: str, *words: str) -> str:
    (scene.folder / "program.rlhf").write_text(DATA + program)
    out = tempfile.mkdtemp(dir=scene.folder)
    return str(scene.command("run", "program.rlhf", "--threads", "1", *(words or ("--out", out))))


def generation_defaults(scene: Scene, file: str) -> None:
    (scene.folder / "model/generation_config.json").unlink(missing_ok=True)
    update_json(scene.folder / "model" / file, SETTINGS | {"do_sample": True})
    said = run(scene, SAMPLING, "--out", "out")
    assert all(f"`{key}: " in said for key in SETTINGS) and "R420" not in said, said

    model = load(scene.folder / "out/policy")
    outputs = {"output_scores": True, "output_logits": True, "return_dict_in_generate": True}
    result = model.generate(torch.tensor([PROMPT]), max_new_tokens=4, **outputs)
    torch.testing.assert_close(torch.cat(result.scores), torch.cat(result.logits) / 0.8)
    assert len(result.scores[0]) == 1

    # transformers refuses to save settings that contradict each other.
    model.generation_config.save_pretrained(scene.folder / "again")
    assert "unused" not in run(scene, SAMPLING.replace("./model", "./out/policy"))


def leftovers(scene: Scene) -> None:
    config = LoraConfig(target_modules=["q_proj"], modules_to_save=["norm"], layers_to_transform=[1])
    get_peft_model(load(scene.folder / "model"), config).save_pretrained(scene.folder / "adapter")
    program = SAMPLING.replace("./model", "./adapter")
    assert "R420" not in run(scene, program)

    weights = scene.folder / "model/model.safetensors"
    value_head = {"v_head.summary.weight": torch.ones(1, 4)}
    save_file({name: tensor.clone() for name, tensor in load_file(weights).items()} | value_head, weights)
    save_file(value_head, scene.folder / "adapter/value_head.safetensors")
    save_file({}, scene.folder / "adapter/adapter_model.safetensors")
    update_json(scene.folder / "adapter/adapter_config.json", {"new_variant": {"gain": 2}})

    said = run(scene, program)
    names = (
        "model.layers.1.self_attn.q_proj",
        "model.norm",
        *value_head,
        "value_head.safetensors",
        "new_variant.gain: 2",
    )
    assert all(f"`{name}`" in said for name in names) and said.count("unused tensors") == 1, said


def untrained_end(scene: Scene) -> None:
    """The end token shares its row with three others. LoRA trains that row, so the model stops, in PEFT too."""
    model = load(scene.folder / "model")
    model.lm_head.weight.data[45:48] = model.lm_head.weight.data[END].clone()
    model.save_pretrained(scene.folder / "model")

    sft = shlex.split("run sft base=./model demos=rows.jsonl form=plain limit=16 batch=1 lora=8 lr=3e-2 steps=60")
    scene.command(*sft, "--threads=1", "--iterations=30", "--layout=t2", "--out", "learned")
    assert "R421" not in scene.command("run", "--resume", "learned")

    tokens = torch.tensor([PROMPT + ANSWER])
    merged = load(scene.folder / "learned/policy")(tokens).logits
    adapted = PeftModel.from_pretrained(model, scene.folder / "learned/policy-adapter")(tokens).logits
    assert merged[0, -1].softmax(-1)[END] > 0.9
    torch.testing.assert_close(adapted, merged, atol=1e-4, rtol=1e-4)


def refusals(scene: Scene) -> None:
    for options, expected in [
        (["policy.lora.tokens=<|none|>"], "`<|none|>`, which is not a token"),
        (["policy.lora.tokens=w09", 'policy.lora.targets=["lm_head", "embed_tokens"]'], "the rows of all tokens"),
    ]:
        command = ["check", "sft", "base=./model", "demos=rows.jsonl", "lora=2", *options]
        done = call(scene.rlhf, *command, cwd=scene.folder)
        assert done.returncode and expected in done.stderr, done.stderr


CHECKS: list[tuple[Any, ...]] = [
    (generation_defaults, "generation_config.json"),
    (generation_defaults, "config.json"),
    (leftovers,),
    (untrained_end,),
    (refusals,),
]


def main(rlhf: str, fixtures: str) -> None:
    torch.set_num_threads(1)
    for check, *arguments in CHECKS:
        print(check.__name__, *arguments, flush=True)
        with tempfile.TemporaryDirectory() as folder:
            prepare(Path(fixtures, "mistral-window"), Path(folder))
            check(Scene(Path(rlhf).resolve(), Path(folder)), *arguments)


if __name__ == "__main__":
    main(*sys.argv[1:])
