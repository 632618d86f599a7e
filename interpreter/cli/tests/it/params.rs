//! `--params` and `--dtype`: what reaches a run, a plan and a cluster's job.

use rlhf_test_support::scripted::PROGRAM;
use rlhf_test_support::{Ran, Scene};
use serde_json::{Value, json};

/// A rank that ends at once.
const DONE: &str = r#"echo '{"event":"done","iteration":3,"stopped":false,"peak_memory":1}'"#;

fn scene() -> Scene {
    let scene = Scene::scripted();
    let more = "param rate: float in 0..1 = 0.5\nparam kind: \"plain\" | \"fancy\" = \"plain\"\n\ndata sums";
    scene.write("sums.rlhf", &PROGRAM.replace("data sums", more));
    scene.rank(DONE);
    scene
}

fn rlhf(scene: &Scene, words: &str) -> Ran {
    scene.rlhf(&Vec::from_iter(words.split(' ')))
}

fn manifest(scene: &Scene, words: &str) -> Value {
    let ran = rlhf(scene, &format!("run sums.rlhf --out run {words}"));
    assert_eq!(ran.code, 0, "{}{}", ran.out, ran.err);
    let manifest = serde_json::from_str(&scene.read("run/manifest.json"));
    std::fs::remove_dir_all(scene.path("run")).expect("the run directory exists");
    manifest.expect("the manifest is JSON")
}

#[test]
fn params_file_is_overridden_by_later_files_and_the_command_line() {
    let scene = scene();
    scene.write("a.toml", "\u{feff}# Windows\r\nrate = 1\r\nbatch = [1, 2]\r\nkind = 'plain'\r\n");
    scene.write("b.toml", "kind = \"fancy\"\n");
    let manifest = manifest(&scene, "batch=3 --params a.toml --params b.toml");
    let params = json!({ "base": "./model", "batch": 3, "rate": 1.0, "kind": "fancy" });
    assert_eq!(manifest["params"], params);
    let libraries = manifest["libraries"].as_array().expect("a list");
    assert_eq!(Vec::from_iter(libraries.iter().map(|library| &library["file"])), ["std.prelude"]);
}

#[test]
fn params_file_paths_resolve_beside_the_file_first() {
    let scene = scene();
    for file in ["config.json", "tokenizer.json", "model.safetensors"] {
        scene.write(&format!("conf/own/{file}"), &scene.read(&format!("model/{file}")));
    }

    scene.write("conf/own.toml", "base = './own'");
    let base = &manifest(&scene, "--params conf/own.toml")["params"]["base"];
    let base = base.as_str().expect("a checkpoint is text");
    assert!(base.starts_with('/') && base.ends_with("/conf/own"), "{base}");

    scene.write("conf/usual.toml", "base = './model'");
    let base = &manifest(&scene, "--params conf/usual.toml")["params"]["base"];
    assert_eq!(base, "./model");
}

#[test]
fn params_file_errors_point_at_their_line() {
    let scene = scene();
    for (line, code, expected) in [
        ("bach = 1", 1, "p.toml:2:1: error[E012]: `sums.rlhf` has no parameter `bach`"),
        ("batch = 0", 1, "p.toml:2:9: error[E013]: `batch=0` is outside"),
        ("batch = 2.5", 1, "p.toml:2:9: error[E013]: `batch=2.5` is not a whole number"),
        ("rate = nan", 1, "p.toml:2:8: error[E013]: `rate=nan` is not a number"),
        ("kind = 'fancey'", 1, "p.toml:2:8: error[E013]: `kind` cannot be"),
        ("batch = [1, 2]", 2, "p.toml:2:1: error: `batch` has 2 values"),
        ("batch = []", 2, "p.toml:2:9: error: `batch` has no value"),
        ("[optim]", 2, "p.toml:2:2: error: `optim` holds a TOML table"),
        ("kind = plain", 2, "p.toml:2:8: error: `p.toml` is not valid TOML"),
    ] {
        scene.write("p.toml", &format!("# Params.\n{line}\n"));
        let ran = rlhf(&scene, "check sums.rlhf --params p.toml --format concise");
        assert!(ran.out.contains(expected), "{line}: {}{}", ran.out, ran.err);
        assert_eq!(ran.code, code, "{line}");
    }

    let ran = rlhf(&scene, "run sums.rlhf --params q.toml");
    assert!(ran.code == 2 && ran.err.contains("`p.toml`"), "{}", ran.err);
}

#[test]
fn launch_forwards_params_file_values_and_the_dtype() {
    let scene = scene();
    scene.write("p.toml", "batch = 0x10\nrate = 0.25\n");
    scene.write("sums.jsonl", &scene.read("sums.jsonl").repeat(6));
    let ran = rlhf(&scene, "launch slurm sums.rlhf rate=1 --params p.toml --dtype bf16 --print");
    let command = " run sums.rlhf rate=1 --dtype bf16 batch=16 --restarts 3 ";
    assert!(ran.out.contains(command), "{}{}", ran.out, ran.err);
}

#[test]
fn dtype_flag_applies_only_to_models_that_declare_none() {
    let scene = scene();
    assert_eq!(manifest(&scene, "--dtype bf16")["dtype"], "bf16");
    let ran = rlhf(&scene, "run sums.rlhf --dtype bf16");
    assert!(ran.out.contains("bf16 with f32 masters"), "{}", ran.out);

    scene.write("own.rlhf", &PROGRAM.replace("(base,", "(base, dtype: f32,"));
    let ran = rlhf(&scene, "run own.rlhf --dtype bf16");
    assert!(ran.out.contains("policy 210k f32"), "{}", ran.out);
    assert!(ran.err.contains("`--dtype bf16` has no effect"), "{}", ran.err);
}

#[test]
fn resuming_refuses_another_dtype() {
    let scene = scene();
    let run = |dtype: &str| rlhf(&scene, &format!("run sums.rlhf --out run --continue{dtype}"));
    assert_eq!(run(" --dtype bf16").code, 0);
    assert_eq!(run("").code, 0);
    let ran = run(" --dtype f32");
    assert!(ran.code == 2 && ran.err.contains("`--dtype` was bf16 and is f32"), "{}", ran.err);

    scene.write("run/resume-state/job.json", &scene.read("run/job.json"));
    scene.write("run/resume-state/state.json", r#"{"iteration": 1, "evaluated": true}"#);
    let ran = rlhf(&scene, "run --resume run --dtype f32");
    assert!(ran.code == 2 && ran.err.contains("was started in bf16"), "{}", ran.err);
}

#[test]
fn plan_file_keeps_bf16_on_cpus_only_if_it_was_made_for_cpus() {
    let scene = scene();
    let plan = |words: &str| {
        let ran = rlhf(&scene, &format!("plan sums.rlhf -o plan.rlhf {words}"));
        assert_eq!(ran.code, 0, "{}", ran.err);
    };

    plan("--dtype bf16");
    let ran = rlhf(&scene, "run sums.rlhf --plan plan.rlhf");
    assert!(ran.out.contains("bf16 with f32 masters"), "{}", ran.out);
    assert!(!ran.err.contains("P212"), "{}", ran.err);
    assert_eq!(manifest(&scene, "--plan plan.rlhf --dtype f32")["dtype"], "f32");

    plan("--on 1:a100-80g");
    assert_eq!(manifest(&scene, "--plan plan.rlhf")["dtype"], "f32");
}
