//! `check`, `plan` and `run` on the adapters of `tests/reference/foreign_fixtures.py`.

use std::fs;

use rlhf_test_support::{Scene, root};
use serde_json::{Value, json};

const ADAPTER_CONFIG: &str = "adapter/adapter_config.json";
const ADAPTER_WEIGHTS: &str = "adapter/adapter_model.safetensors";
const SFT: [&str; 7] = ["sft", "base=./adapter", "demos=sums.jsonl", "form=plain", "batch=6", "limit=8", "steps=1"];

/// A scene with these fixtures as `model/` and `adapter/`.
fn scene(base: &str, adapter: &str) -> Scene {
    let scene = Scene::new();
    let fixtures = root().join("interpreter/runtime/tests/fixtures");
    fs::create_dir(scene.path("adapter")).expect("a folder");
    for (fixture, folder, prefix) in [(base, "model", ""), (adapter, "adapter", "adapter_")] {
        for file in ["config.json", "model.safetensors"].map(|name| format!("{prefix}{name}")) {
            fs::copy(fixtures.join(fixture).join(&file), scene.path(folder).join(&file)).expect("a small file");
        }
    }
    set(&scene, ADAPTER_CONFIG, "base_model_name_or_path", json!("../model"));
    scene
}

fn on_nf4() -> Scene {
    scene("quantized/llama-nf4", "adapters/on-nf4")
}

fn on_tower() -> Scene {
    scene("vision/qwen3_vl", "adapters/on-tower")
}

fn read_json(scene: &Scene, file: &str) -> Value {
    scene.read(file).parse().expect("JSON")
}

fn set(scene: &Scene, file: &str, key: &str, value: Value) {
    let mut config = read_json(scene, file);
    config[key] = value;
    scene.write(file, &config.to_string());
}

/// Replaces a text in a binary file by one of the same length, wherever it occurs.
fn replace(scene: &Scene, file: &str, old: &str, new: &str) {
    let mut bytes = scene.bytes(file);
    while let Some(at) = bytes.windows(old.len()).position(|window| window == old.as_bytes()) {
        bytes[at..at + old.len()].copy_from_slice(new.as_bytes());
    }
    fs::write(scene.path(file), bytes).expect("a small file");
}

#[track_caller]
fn assert_check_refuses(scene: &Scene, message: &str) {
    let ran = scene.rlhf(&[&["check"], &SFT[..], &["--format", "concise"]].concat());
    let output = ran.out + &ran.err;
    assert!(ran.code != 0 && output.contains("D315") && output.contains(message), "{output}");
}

#[test]
fn check_refuses_an_adapter_whose_settings_do_not_fit() {
    for (key, value, message) in [
        ("r", json!(5), "adapter_config.json says 5"),
        ("use_dora", json!(true), "has no magnitudes"),
        ("init_lora_weights", json!("olora"), "changed its quantized base"),
        ("base_model_name_or_path", Value::Null, "no `base_model_name_or_path`"),
        ("base_model_name_or_path", json!("../adapter"), "is an adapter as well"),
    ] {
        let scene = on_nf4();
        set(&scene, ADAPTER_CONFIG, key, value);
        assert_check_refuses(&scene, message);
    }
}

#[test]
fn check_refuses_tensors_that_do_not_fit() {
    assert_check_refuses(&scene("llama-tied-gqa", "adapters/on-nf4"), "has shape [2, 64]; its base implies");

    let base = "model/model.safetensors";
    for (scene, file, old, new, message) in [
        (on_nf4(), ADAPTER_WEIGHTS, "layers.1.", "layers.7.", "adapts `model.layers.7."),
        (on_nf4(), ADAPTER_WEIGHTS, "lora_B", "lora_E", "is not supported"),
        (on_tower(), ADAPTER_WEIGHTS, "blocks.1.", "blocks.7.", "adapts `visual.blocks.7."),
        (on_tower(), ADAPTER_WEIGHTS, "linear_fc2", "linear_fc1", "its base implies"),
        (on_nf4(), base, "nested_absmax", "nested_absmin", "nested_absmax` with 1 elements"),
        (on_nf4(), base, r#""blocksize": 64"#, r#""blocksize": 32"#, "absmax` with 128 elements"),
        (on_nf4(), base, r#""blocksize": 64"#, r#""blocksize":  0"#, "does not describe an NF4 matrix"),
    ] {
        replace(&scene, file, old, new);
        assert_check_refuses(&scene, message);
    }
}

#[test]
fn check_refuses_a_truncated_adapter() {
    let scene = on_nf4();
    let bytes = scene.bytes(ADAPTER_WEIGHTS);
    fs::write(scene.path(ADAPTER_WEIGHTS), &bytes[..bytes.len() - 1]).expect("a small file");
    assert_check_refuses(&scene, "truncated");
}

#[test]
fn nf4_base_implies_bits_4_unless_its_adapter_is_merged() {
    let scene = on_nf4();
    let runs: [(&str, &[&str]); 3] =
        [("implied", &["lora=2"]), ("wide", &["lora=2", "bits=16"]), ("merged", &["lora=1"])];
    let nll = runs.map(|(out, settings)| {
        scene.train(&[&SFT[..], settings, &["--out", out]].concat());
        assert_eq!(scene.exists(&format!("{out}/policy-adapter/adapter_training.json")), out == "implied");
        scene.metrics(out, "step")[0]["metrics"]["nll"].as_f64().expect("a loss")
    });
    assert!(nll.iter().all(|loss| (loss - nll[0]).abs() < 1e-5), "{nll:?}");

    // Of 12 × 64 × 64 weights in the layers, the checkpoint keeps a quarter dense. The others shrink from 256 to 36 bytes a block.
    let weights =
        |out| read_json(&scene, &format!("{out}/forecast.json"))["memory"][0]["weights"].as_u64().expect("bytes");
    let saved_blocks = (weights("wide") - weights("implied")) / (256 - 36);
    assert!((9 * 64..10 * 64).contains(&saved_blocks), "{saved_blocks}");
}

#[test]
fn revision_selects_the_base_of_an_adapter_and_is_saved_again() {
    // A cached repository whose `v1` is the scene's model, and whose `main` differs.
    let scene = on_nf4();
    for (revision, commit) in [("v1", "old"), ("main", "new")] {
        scene.write(&format!("hub/models--org--base/refs/{revision}"), commit);
        let snapshot = scene.path("hub/models--org--base/snapshots").join(commit);
        fs::create_dir_all(&snapshot).expect("a folder");
        for file in fs::read_dir(scene.path("model")).expect("a folder").flatten() {
            fs::copy(file.path(), snapshot.join(file.file_name())).expect("a small file");
        }
    }
    set(&scene, "hub/models--org--base/snapshots/new/config.json", "rms_norm_eps", json!(0.5));

    let runs = [("local", "../model", "v1"), ("tagged", "org/base", "v1"), ("unsloth", "org/base", "unsloth")];
    let [local, tagged, unsloth] = runs.map(|(out, base, revision)| {
        set(&scene, ADAPTER_CONFIG, "base_model_name_or_path", json!(base));
        set(&scene, ADAPTER_CONFIG, "revision", json!(revision));
        let ran = scene.train(&[&SFT[..], &["lora=2", "--out", out]].concat());

        let used_revision = (out == "tagged").then_some(revision);
        assert_eq!(ran.err.contains("`revision:"), used_revision.is_none(), "{}", ran.err);
        assert_eq!(read_json(&scene, &format!("{out}/policy-{ADAPTER_CONFIG}"))["revision"].as_str(), used_revision);
        scene.metrics(out, "step")[0]["metrics"]["nll"].clone()
    });
    assert!(tagged == local && unsloth != local, "{local} {tagged} {unsloth}");

    scene.train(&[&["sft", "base=org/base@v1"], &SFT[2..], &["lora=2", "--out", "named"]].concat());
    let saved = read_json(&scene, "named/policy-adapter/adapter_config.json");
    assert_eq!([&saved["base_model_name_or_path"], &saved["revision"]], ["org/base", "v1"]);
}

#[test]
fn adapter_beside_whole_weights_or_without_its_base_is_refused() {
    let scene = on_nf4();
    for file in [ADAPTER_CONFIG, ADAPTER_WEIGHTS] {
        fs::copy(scene.path(file), scene.path(&file.replace("adapter/", "model/"))).expect("a small file");
    }
    for command in [&[&["run", "sft", "base=./model"], &SFT[2..]].concat()[..], &["chat", "model"]] {
        let ran = scene.rlhf(command);
        assert!(ran.code != 0 && ran.err.contains("R420"), "{}", ran.err);
    }

    for base in ["/moved/model", "moved"] {
        set(&scene, ADAPTER_CONFIG, "base_model_name_or_path", json!(base));
        let ran = scene.rlhf(&[&["run"], &SFT[..]].concat());
        assert!(ran.code != 0 && ran.err.contains("base_model_name_or_path"), "{}", ran.err);
    }
}

#[test]
fn adapter_without_tokenizer_json_keeps_its_template_unless_its_tokens_differ() {
    let scene = on_nf4();
    let template =
        "{% for m in messages %}{{ '+ ' + m.content + eos_token }}{% endfor %}{{ '+ ' * add_generation_prompt }}";
    scene.write("adapter/tokenizer_config.json", &json!({ "chat_template": template }).to_string());
    scene.train(&[&SFT[..3], &SFT[4..], &["--out", "run"]].concat());
    assert_eq!(scene.read("run/policy/chat_template.jinja"), template);

    scene.write("adapter/added_tokens.json", r#"{"<new>": 999}"#);
    assert_check_refuses(&scene, "<new>");
}

#[test]
fn lora_trains_the_row_of_an_untrained_end_token_and_resumes_with_it() {
    let scene = Scene::new();
    // All rows of the head but the last are equal.
    let mut bytes = scene.bytes("model/model.safetensors");
    let start = 8 + u64::from_le_bytes(bytes[..8].try_into().expect("8 bytes")) as usize;
    let header: Value = serde_json::from_slice(&bytes[8..start]).expect("JSON");
    let head = header.get("lm_head.weight").unwrap_or(&header["model.embed_tokens.weight"]);
    let [from, to] = [0, 1].map(|side| start + head["data_offsets"][side].as_u64().expect("an offset") as usize);
    let width = (to - from) / head["shape"][0].as_u64().expect("a size") as usize;
    (from + width..to - width).step_by(width).for_each(|row| bytes.copy_within(from..from + width, row));
    fs::write(scene.path("model/model.safetensors"), bytes).expect("a small file");

    scene.train(&[&["sft", "base=./model"], &SFT[2..], &["lora=2", "--layout", "d2", "--out", "run"]].concat());
    let tokens = || read_json(&scene, &format!("run/policy-{ADAPTER_CONFIG}"))["trainable_token_indices"].clone();
    let first = tokens();
    let resumed = scene.train(&["--resume", "run", "steps=2"]);
    assert!(first.is_object() && tokens() == first && !resumed.err.contains("R421"), "{first} {}", resumed.err);
}
