"""Continues PEFT's adapters on bitsandbytes' NF4 bases and on vision towers. Both libraries then load the results.

.venv-long/bin/python tests/reference/foreign_adapters.py RLHF interpreter/runtime/tests/fixtures

The models that read images have the published chat templates, from RLHF_TEMPLATES.
"""

import sys
import tempfile
from pathlib import Path

import images
import torch
from adapter_runs import Scene, logp
from family_training import prepare
from foreign_fixtures import UNQUANTIZED, WIDE, load, quantize, write_adapter, write_nf4_model

# A fixture, its other sizes, the options of bitsandbytes, and a layout.
NF4_BASES = [
    ("qwen3", WIDE, {"llm_int8_skip_modules": UNQUANTIZED}, "t2"),
    # The blocks of the down projection span its rows.
    ("qwen3", WIDE | {"intermediate_size": 96}, {"bnb_4bit_use_double_quant": False}, "d2z3"),
    ("gpt2", {"n_embd": 64, "n_inner": 64, "initializer_range": 0.1}, {}, "p2"),
    ("gpt-neox", WIDE, {"bnb_4bit_quant_storage": "float32"}, "d1"),
    # Stacked experts stay unquantized.
    ("mixtral", WIDE, {}, "t2e2"),
]
# A model type, the format of its base, the adapter's options, and whether `lora:` continues or merges it.
TOWERS = [
    ("qwen3_vl", "nf4", {}, "continued"),
    ("qwen2_5_vl", "f32", {"use_rslora": True, "rank_pattern": {"qkv": 5}}, "continued"),
    ("idefics3", "f32", {"target_modules": ["q_proj", "patch_embedding"]}, "continued"),
    ("qwen3_5", "f32", {"target_modules": ["q_proj", "qkv"], "modules_to_save": ["merger"]}, "merged"),
    ("qwen3_vl", "f32", {"target_modules": ["q_proj", "proj"], "use_dora": True}, "merged"),
]


def on_nf4_base(scene, fixtures, name, sizes, options, layout):
    base = scene.folder / "model"
    prepare(fixtures / name, scene.folder)
    write_nf4_model(fixtures / name, base, sizes, **options)
    theirs = write_adapter(base, scene.folder / "theirs")
    scene.expect_logp(scene.run("merged", "theirs", "", "--layout", layout).first, theirs)

    # Either storage of the base has the same weights.
    start = "theirs"
    expected = logp(theirs).mean().item()
    for bits in 4, 16:
        out = f"bits-{bits}"
        run = scene.run(out, start, f"lora: {{ rank: 4, bits: {bits} }}", "--layout", layout, lr=2e-3)
        scene.expect_start(run, expected)
        scene.expect_way(out, is_continued=True)
        scene.expect_saved(out, run, load(base))
        scene.expect_logp(run.last, load(scene.folder / out / "policy"))
        start = f"{out}/policy-adapter"
        expected = run.last["own"]


def on_tower(scene, _, kind, base_format, options, way):
    folder = scene.folder
    base = folder / "base"
    images.write_images(folder)
    images.write_tiny(kind, base)
    if base_format == "nf4":
        images.write_tiny(kind, folder / "unquantized")
        quantize(folder / "unquantized", base)
    theirs = write_adapter(base, folder / "model", **options).get_base_model()

    rows = [("What?", ["rgb.png"]), ("<image> or <image>?", ["grey.png", "twin.png"])]
    processor = images.processor_of(base)
    run = images.Run(folder, rows, "--layout", images.LAYOUTS[kind], options=", lora: { rank: 3, alpha: 12 }")
    (gap, _), _ = run.compare(theirs, processor)
    scene.expect(gap, 0)

    adapter = run.out / "policy-adapter"
    assert scene.base_of(adapter) == (base if way == "continued" else run.out / "policy-base")
    saved = load(run.out / "policy")
    adapted = scene.in_peft(adapter, load(scene.base_of(adapter)))
    inputs = images.prompt_of(processor, folder, *rows[1])
    scene.expect((adapted(**inputs).logits - saved(**inputs).logits).abs().max().item(), 0)

    # The tower is frozen, so both have that of the first adapter.
    pixels = {name: x for name, x in inputs.items() if name.startswith(("pixel_", "image_"))}
    before, after = (model.get_image_features(**pixels).pooler_output[0] for model in (theirs, saved))
    scene.expect((after - before).abs().max().item(), 0)


def on_unused_tower(scene, fixtures, name):
    """rlhf runs these models on text only, but must save the adapter's change of their towers."""
    prepare(fixtures / name, scene.folder)
    expected = write_adapter(scene.folder / "model", scene.folder / "theirs").merge_and_unload().state_dict()
    scene.run("again", "theirs", "lora: { rank: 2 }", lr=0)

    for model in load(scene.folder / "again/policy"), scene.in_peft("again/policy-adapter").merge_and_unload():
        for tensor, values in model.state_dict().items():
            scene.expect((values - expected[tensor]).abs().max().item(), 0)


CHECKS = [
    *((on_nf4_base, *case) for case in NF4_BASES),
    *((on_tower, *case) for case in TOWERS),
    *((on_unused_tower, name) for name in ("gemma3-vision", "mistral3-vision")),
]


@torch.no_grad()
def main(rlhf, fixtures):
    torch.set_num_threads(1)
    for check, *arguments in CHECKS:
        with tempfile.TemporaryDirectory() as folder:
            scene = Scene(Path(rlhf).resolve(), Path(folder).resolve())
            check(scene, Path(fixtures), *arguments)
        print(f"{check.__name__:16}", *arguments, f"{scene.gap:.1e}", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
