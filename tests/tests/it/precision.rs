//! Updates far below the spacing of bf16: they reach the weights in training, in an EMA, on loading and on merging.

use rlhf_base::save_index::SaveIndex;
use rlhf_test_support::gpu::libraries;
use rlhf_test_support::{Checkpoint, Ran, Scene, ran};
use serde_json::Value;
use tch::{Kind, Tensor};

/// Four updates move a weight by about a tenth of its spacing.
const SFT: &str = r#"
param base: checkpoint = "./model"
param lr: float = 5e-6
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal(base, optim: adamw(lr))
step over sums[B: 6], iterations: 4 {
  gold = answer(question, answer)[T: ..4]
  train policy { minimize -mean(logp(policy, gold)) }
}
"#;

/// A replacement in the text of [`SFT`].
type Edit<'a> = (&'a str, &'a str);

const NEAREST: Edit = ("adamw(lr", "adamw(lr, rounding: nearest");
const LORA: Edit = ("causal(base", "causal(base, lora: { rank: 4 }");
const EMA_UPDATE: Edit = ("gold)) }", "gold)) }\n  next anchor = lerp(anchor, policy, 0.5)");

/// A scene whose model holds bf16 numbers, as published checkpoints do.
fn scene() -> Scene {
    let scene = Scene::new();
    let mut model = Checkpoint::new(7).with_mlps_of(256);
    for (_, numbers) in model.tensors.values_mut() {
        numbers.iter_mut().for_each(|x| *x = f32::from_bits(x.to_bits() & 0xffff_0000));
    }
    model.write(&scene.path("model"));
    scene
}

fn train(scene: &Scene, out: &str, edits: &[Edit], words: &str) -> Ran {
    let program = edits.iter().fold(SFT.to_string(), |text, (old, new)| text.replace(old, new));
    scene.write("sft.rlhf", &program);
    scene.train(&Vec::from_iter(["sft.rlhf", "--out", out].into_iter().chain(words.split_whitespace())))
}

/// All weights of a checkpoint, by name, in f64.
fn weights(scene: &Scene, dir: &str) -> Tensor {
    let mut tensors = Tensor::read_safetensors(scene.path(dir).join("model.safetensors")).expect("a checkpoint");
    tensors.sort_by(|a, b| a.0.cmp(&b.0));
    Tensor::cat(&Vec::from_iter(tensors.iter().map(|(_, tensor)| tensor.view(-1).to_kind(Kind::Double))), 0)
}

/// The share of the change from `model` to `exact` that the weights `rounded` have.
fn kept_fraction(scene: &Scene, rounded: &Tensor, exact: &str) -> f64 {
    let start = weights(scene, "model");
    let change = weights(scene, exact) - &start;
    ((rounded - start).dot(&change) / change.dot(&change)).double_value(&[])
}

#[track_caller]
fn assert_keeps(scene: &Scene, rounded: &str, exact: &str) {
    let kept = kept_fraction(scene, &weights(scene, rounded), exact);
    assert!((0.9..1.1).contains(&kept), "{rounded} has {kept} of the change of {exact}");
}

/// Gradients round differently in the two runs, so a few weights near their thresholds may differ.
#[track_caller]
fn assert_moves_the_same_weights(scene: &Scene, run: &str, reference: &str) {
    let differing = |dir| weights(scene, dir).ne_tensor(&weights(scene, reference)).sum(None).int64_value(&[]);
    assert!(20 * differing(run) < differing("model"), "{run}: {} of {}", differing(run), differing("model"));
}

/// Removes a field from a JSON file of a run's resume state.
fn remove_stored_field(scene: &Scene, run: &str, file: &str, field: &str) {
    let mut stored: Value = serde_json::from_str(&scene.read(&format!("{run}/resume-state/{file}"))).expect("JSON");
    assert!(stored.as_object_mut().and_then(|fields| fields.remove(field)).is_some());
    let mut index = SaveIndex::open(&scene.path(run).join("resume-state")).expect("a state").expect("an index");
    index.write(file, &stored.to_string()).and_then(|()| index.finish()).expect("the state is writable");
}

#[test]
fn bf16_keeps_small_updates_unless_rounding_to_nearest() {
    let scene = scene();
    train(&scene, "f32", &[], "");
    train(&scene, "bf16", &[], "--dtype bf16");
    assert_keeps(&scene, "bf16/policy", "f32/policy");

    train(&scene, "bytes", &[("adamw(lr", "adamw(lr, bits: 8")], "--dtype bf16");
    assert_keeps(&scene, "bytes/policy", "f32/policy");

    train(&scene, "nearest", &[NEAREST], "--dtype bf16");
    assert!(kept_fraction(&scene, &weights(&scene, "nearest/policy"), "f32/policy") < 0.2);
}

#[test]
fn zero_learning_rate_preserves_model_and_ema_bits() {
    let scene = scene();
    for dtype in ["f32", "bf16"] {
        let anchor = format!("model anchor = frozen(policy, dtype: {dtype})\nstep");
        train(&scene, dtype, &[("step", &anchor), EMA_UPDATE], "lr=0 --dtype bf16");
        for model in ["policy", "anchor"] {
            assert!(weights(&scene, &format!("{dtype}/{model}")).equal(&weights(&scene, "model")), "{dtype} {model}");
        }
    }
}

#[test]
fn ema_keeps_small_updates_in_any_pair_of_dtypes() {
    let scene = scene();
    for [policy, anchor] in [["f32", "f32"], ["bf16", "bf16"], ["bf16", "f32"], ["f32", "bf16"]] {
        let declared = format!("model anchor = frozen(policy, dtype: {anchor})\nstep");
        let out = format!("{policy}-{anchor}");
        train(&scene, &out, &[("step", &declared), EMA_UPDATE], &format!("--dtype {policy}"));
        assert_keeps(&scene, &format!("{out}/anchor"), "f32-f32/anchor");
    }
}

#[test]
fn stochastic_rounding_is_independent_of_layout() {
    let scene = scene();
    let ema = [("step", "model anchor = frozen(policy)\nstep"), EMA_UPDATE];
    train(&scene, "one", &ema, "--dtype bf16");
    for layout in ["d2z1", "p2", "d2t2z3"] {
        train(&scene, layout, &ema, &format!("--dtype bf16 --layout {layout}"));
        assert_moves_the_same_weights(&scene, &format!("{layout}/policy"), "one/policy");
        assert_moves_the_same_weights(&scene, &format!("{layout}/anchor"), "one/anchor");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn slow_stochastic_rounding_with_an_offloaded_optimizer_matches_the_cpu() {
    let scene = scene();
    train(&scene, "cpu", &[], "--dtype bf16");
    let words = ["run", "sft.rlhf", "--device", "cuda", "--layout", "oo", "--threads", "1", "--out", "gpu"];
    let output = scene.command(&words).env("RLHF_CUDA", libraries()).env("RLHF_TEST_SIZES", "small").output();
    let ran = ran(output.expect("rlhf starts"));
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert_moves_the_same_weights(&scene, "gpu/policy", "cpu/policy");
}

#[test]
fn stochastic_rounding_resumes_exactly() {
    let scene = scene();
    let ema = [("step", "model anchor = frozen(policy)\nstep"), EMA_UPDATE];
    train(&scene, "whole", &ema, "--dtype bf16");
    train(&scene, "resumed", &ema, "--dtype bf16 --iterations 2");
    scene.train(&["--resume", "resumed"]);
    for model in ["policy", "anchor"] {
        assert!(weights(&scene, &format!("resumed/{model}")).equal(&weights(&scene, &format!("whole/{model}"))));
    }
}

#[test]
fn stochastic_rounding_errors_of_two_stages_with_one_seed_are_independent() {
    let scene = scene();
    let error_of_stage = |out: &str, base: &str| {
        train(&scene, out, &[], &format!("base={base} --dtype bf16"));
        train(&scene, &format!("{out}-exact"), &[], &format!("base={base} --dtype f32"));
        weights(&scene, &format!("{out}/policy")) - weights(&scene, &format!("{out}-exact/policy"))
    };
    let first = error_of_stage("first", "./model");
    let second = error_of_stage("second", "first/policy");

    let correlation = (first.dot(&second) / (first.norm() * second.norm())).double_value(&[]);
    assert!(correlation.abs() < 0.1, "{correlation}");
}

#[test]
fn stochastic_rounding_depends_on_the_seed_but_not_on_the_folder() {
    let scene = scene();
    train(&scene, "run", &[], "--dtype bf16");
    std::fs::rename(scene.path("model"), scene.path("moved")).expect("a folder");
    train(&scene, "same", &[], "base=./moved --dtype bf16");
    assert!(weights(&scene, "same/policy").equal(&weights(&scene, "run/policy")));

    // Every batch has all rows, so the seed changes little else.
    train(&scene, "other", &[], "base=./moved --dtype bf16 --seed 1");
    let differing = |dir| weights(&scene, dir).ne_tensor(&weights(&scene, "run/policy")).sum(None).int64_value(&[]);
    assert!(differing("other/policy") > differing("moved"));
}

#[test]
fn stochastic_rounding_keeps_its_thresholds_in_resumed_runs_and_branches() {
    let scene = scene();
    // A bf16 EMA of an f32 model draws its offsets again in every iteration.
    let ema = [("step", "model anchor = frozen(policy, dtype: bf16)\nstep"), EMA_UPDATE];
    train(&scene, "whole", &ema, "");
    train(&scene, "resumed", &ema, "--iterations 2");

    scene.train(&["--from", "resumed", "--out", "branch"]);
    scene.train(&["--resume", "resumed"]);
    for run in ["resumed", "branch"] {
        assert!(weights(&scene, &format!("{run}/anchor")).equal(&weights(&scene, "whole/anchor")), "{run}");
    }
}

#[test]
fn stochastic_rounding_of_older_runs_keeps_the_seed_of_their_job() {
    let scene = scene();
    train(&scene, "old", &[], "--dtype bf16 --seed 3 --iterations 2");
    remove_stored_field(&scene, "old", "state.json", "rounding_seed");

    scene.train(&["--resume", "old", "--iterations", "3"]);
    let state: Value = serde_json::from_str(&scene.read("old/resume-state/state.json")).expect("JSON");
    assert_eq!(state["rounding_seed"], 3);
}

#[test]
fn rounding_defaults_to_nearest_for_older_runs() {
    let scene = scene();
    // Adapters have no offsets, so this state is what earlier versions stored.
    train(&scene, "old", &[LORA], "--dtype bf16 --iterations 2");
    remove_stored_field(&scene, "old", "job.json", "rounding");

    scene.train(&["--resume", "old"]);
    train(&scene, "nearest", &[LORA, NEAREST], "--dtype bf16");
    assert!(weights(&scene, "old/policy").equal(&weights(&scene, "nearest/policy")));
}

#[test]
fn small_finetuning_deltas_survive_loading_as_bf16() {
    let scene = scene();
    train(&scene, "f32", &[], "");
    train(&scene, "read", &[], "base=f32/policy lr=0 --dtype bf16");
    assert_keeps(&scene, "read/policy", "f32/policy");
    train(&scene, "sharded", &[], "base=f32/policy lr=0 --dtype bf16 --layout t2 --seed 3");
    assert!(weights(&scene, "sharded/policy").equal(&weights(&scene, "read/policy")));
}

#[test]
fn reference_and_policy_round_a_shared_checkpoint_alike() {
    let scene = Scene::new();
    let reference = ("step", "model anchor = causal(base)\nstep");
    let gap =
        ("  train", "  own = logp(policy, gold)\n  ref = logp(anchor, gold)\n  log gap: mean(abs(own - ref))\n  train");
    let renamed = ("step", "model anchor = causal(\"./model/.\")\nstep");
    for (out, edits) in [
        ("default", &[reference, gap][..]),
        ("nearest", &[reference, gap, NEAREST]),
        ("renamed", &[renamed, gap, NEAREST]),
    ] {
        train(&scene, out, edits, "--dtype bf16 --iterations 1");
        assert_eq!(scene.metrics(out, "step")[0]["metrics"]["gap"], 0.0, "{out}");
    }
}

#[test]
fn adapter_merge_keeps_small_updates_on_save_and_on_load() {
    let scene = scene();
    let saved = train(&scene, "lora", &[LORA], "lr=3e-5 --dtype bf16 --layout d2z3");
    train(&scene, "exact", &[], "base=lora/policy-adapter lr=0");
    assert_keeps(&scene, "lora/policy", "exact/policy");

    let loaded = train(&scene, "loaded", &[], "base=lora/policy-adapter lr=0 --dtype bf16");
    assert_moves_the_same_weights(&scene, "loaded/policy", "lora/policy");
    assert!(![saved, loaded].iter().any(|ran| ran.err.contains("rounds away")));
}

#[test]
fn f32_run_reports_the_bf16_rounding_loss_and_export_avoids_it() {
    let scene = scene();
    let summary = train(&scene, "f32", &[], "").out;
    let words = Vec::from_iter(summary.split_whitespace());
    let percent = words.windows(2).find(|pair| pair[0] == "loses").and_then(|pair| pair[1].parse::<f64>().ok());
    let nearest = weights(&scene, "f32/policy").to_kind(Kind::BFloat16).to_kind(Kind::Double);
    let lost = 100.0 * (1.0 - kept_fraction(&scene, &nearest, "f32/policy"));
    assert!(percent.is_some_and(|percent| (percent - lost).abs() < 3.0), "{lost}: {summary}");

    assert_eq!(scene.rlhf(&["export", "f32", "new/copy"]).code, 0);
    assert!(scene.read("new/copy/config.json").contains("bfloat16"));
    train(&scene, "read", &[], "base=f32/policy lr=0 --dtype bf16");
    assert!(scene.bytes("new/copy/model.safetensors") == scene.bytes("read/policy/model.safetensors"));
    assert!(!train(&scene, "far", &[], "base=new/copy lr=1e-2").out.contains("rlhf export"));
}

#[test]
fn benchmark_in_bf16_warns_of_an_f32_model() {
    let scene = scene();
    for dtype in ["f32", "bf16"] {
        train(&scene, dtype, &[], &format!("--dtype {dtype}"));
        let mut command = scene.command(&["benchmark", dtype, "--tasks", "any", "--dtype", "bf16"]);
        let stderr = ran(command.env("RLHF_PYTHON", "no-such-python").output().expect("rlhf starts")).err;
        assert_eq!(stderr.contains("nearest bf16"), dtype == "f32", "{stderr}");
    }
}

#[test]
fn failed_export_reports_the_cause_and_leaves_no_files() {
    let scene = scene();
    train(&scene, "run", &[LORA], "");
    scene.write("run/policy/model.safetensors", "damaged");
    for [model, out, reason] in [
        ["run", "model", "exists already"],
        ["model", "new/copy", "is not part of a run"],
        ["run/policy-adapter", "new/copy", "only adapters"],
        ["run", "new/copy", "safetensors"],
    ] {
        let ran = scene.rlhf(&["export", model, out]);
        assert!(ran.code != 0 && ran.err.contains(reason), "{}", ran.err);
    }
    assert_eq!(scene.path("new").read_dir().expect("the parent").count(), 0);
}
