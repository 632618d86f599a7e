//! A run on an FP8 or MXFP4 checkpoint is, bit for bit, the run on its dequantized copy, rounded to nearest.

use std::fs;
use std::path::Path;

use rlhf_test_support::Scene;
use serde_json::Value;

/// The fixtures of `tests/reference/quantized.py` have no tokenizer; the scene's fits their vocabulary.
const FIXTURES: &str = "../interpreter/runtime/tests/fixtures/quantized";

fn program(checkpoint: &str, options: &str) -> String {
    format!(
        r#"
data sums = jsonl("sums.jsonl") {{ question: text, answer: text }}
model policy = causal("./{checkpoint}", {options}, optim: adamw(1e-2, rounding: nearest))
model anchor = frozen(policy)
step over sums[B: 2], iterations: 2 {{
  roll = generate(policy, question, temperature: 1)[G: 2, T: ..4]
  ref = logp(anchor, roll)
  train policy {{ minimize mean(mean(logp(policy, roll), T)) }}
  log sampled: mean(mean(roll.logp, T)), reference: mean(mean(ref, T))
}}
"#
    )
}

/// The metrics of a run, without times.
fn metrics(scene: &Scene, run: &str) -> Vec<Value> {
    let mut lines = scene.metrics(run, "step");
    for line in lines.iter_mut().filter_map(Value::as_object_mut) {
        line.retain(|key, _| !key.contains("seconds") && key != "flops" && key != "moved_bytes");
    }
    lines
}

/// Trains on both forms of a fixture, with a resume on the quantized one, and compares the metrics and the saved models.
fn assert_trains_alike(fixture: &str, options: &str, layout: &str) -> Scene {
    let scene = Scene::new();
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join(FIXTURES).join(fixture);
    for (form, iterations) in [("quantized", "1"), ("dequantized", "2")] {
        scene.write(&format!("{form}.rlhf"), &program(form, options));
        for name in ["tokenizer.json", "tokenizer_config.json"] {
            scene.write(&format!("{form}/{name}"), &scene.read(&format!("model/{name}")));
        }
        for file in fs::read_dir(fixture.join(form)).expect("a fixture").flatten() {
            fs::copy(file.path(), scene.path(form).join(file.file_name())).expect("a small file");
        }
        let program = format!("{form}.rlhf");
        let out = format!("{form}-run");
        scene.train(&[&program, "--seed", "7", "--layout", layout, "--iterations", iterations, "--out", &out]);
    }
    scene.train(&["--resume", "quantized-run"]);

    assert_eq!(metrics(&scene, "quantized-run").len(), 2);
    assert_eq!(metrics(&scene, "quantized-run"), metrics(&scene, "dequantized-run"));
    for name in ["policy/model.safetensors", "samples.jsonl"] {
        let [quantized, dequantized] =
            ["quantized", "dequantized"].map(|form| scene.bytes(&format!("{form}-run/{name}")));
        assert!(quantized == dequantized, "{name} differs");
    }

    let config =
        |run: &str| serde_json::from_str::<Value>(&scene.read(&format!("{run}/policy/config.json"))).expect("JSON");
    assert_eq!(config("quantized-run"), config("dequantized-run"));
    scene
}

#[test]
fn deepseek_v3_in_fp8_trains_in_bf16_under_tp_and_zero_3() {
    assert_trains_alike("deepseek-v3", "dtype: bf16", "d2t2z3");
}

#[test]
fn slow_gpt_oss_in_mxfp4_trains_in_bf16_under_tp_and_zero_3() {
    assert_trains_alike("gpt-oss", "dtype: bf16", "d2t2z3");
}

#[test]
fn gpt_oss_in_mxfp4_is_the_base_of_qlora() {
    assert_trains_alike("gpt-oss", "dtype: f32, lora: { rank: 2, bits: 4 }", "d1");
}

#[test]
fn quantized_vision_tower_is_saved_dequantized() {
    assert_trains_alike("gemma3-vision", "dtype: f32", "d1");
}

#[test]
fn slow_adapter_on_an_fp8_base_is_trained_and_loaded_again() {
    for lora in ["rank: 2", "rank: 2, bits: 4"] {
        let scene = assert_trains_alike("mistral", &format!("dtype: f32, lora: {{ {lora} }}"), "d1");
        let [quantized, dequantized] = ["quantized", "dequantized"].map(|form| {
            scene.write("next.rlhf", &program(&format!("{form}-run/policy-adapter"), "dtype: f32"));
            let out = format!("{form}-next");
            scene.train(&["next.rlhf", "--seed", "7", "--out", &out]);
            metrics(&scene, &out)
        });
        assert_eq!(quantized, dequantized, "{lora}");
    }
}
