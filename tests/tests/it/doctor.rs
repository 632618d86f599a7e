//! `rlhf doctor` and the checks before a run, on the CPU and on a stand-in GPU with one kernel spoiled.
#![cfg(target_os = "linux")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use rlhf_test_support::{Checkpoint, Ran, Scene, root};
use serde_json::{Value, json};

const GRPO: &str = r#"
use std.grpo { group_relative }
use std.kl { k3 }
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal(MODEL, dtype: DTYPE, optim: adamw(lr: 1e-3))
model anchor = frozen(policy)
step over sums[B: 2], iterations: 2 {
  roll = generate(policy, question, temperature: 1)[G: 2, T: ..4]
  ref  = logp(anchor, roll)
  adv  = group_relative(mean(roll.logp, T), G)
  train policy {
    lp = logp(policy, roll)
    minimize mean(mean(0.04 * k3(lp, ref) - exp(lp - roll.logp) * adv, T), [B, G])
  }
  next anchor = lerp(anchor, policy, 0.25)
  log sampled: mean(roll.logp), scored: mean(ref)
}
"#;

/// Weights are resharded between the calls, and the vocabulary is sharded in training.
const APART: &str = "place apart on cluster(nodes: 1, gpus: 2) {
  roll on gpus(0, 1)
  ref on gpus(0, 2) { tp: 2 }
  train policy on gpus(0, 2) { tp: 2 }
}
";

/// The models of `rlhf doctor` without a program.
const FAMILIES: [&str; 4] = ["qwen3", "qwen3_5_moe", "gpt_neox", "glm4_moe_lite"];

/// A scene with the programs `FAMILY-DTYPE.rlhf`, whose models are narrow but keep their head sizes, and `nf4-DTYPE.rlhf`.
pub fn scene() -> Scene {
    let scene = Scene::new();
    let narrow = json!({
        "vocab_size": 260, "hidden_size": 128, "intermediate_size": 64, "num_hidden_layers": 2,
        "num_attention_heads": 2, "num_key_value_heads": 2, "max_position_embeddings": 128,
        "full_attention_interval": 2, "linear_num_key_heads": 2, "linear_num_value_heads": 2,
        "num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 64, "shared_expert_intermediate_size": 64,
        "n_routed_experts": 4, "q_lora_rank": 32,
    });

    let mut programs = vec![];
    for family in FAMILIES {
        let path = root().join(format!("interpreter/cli/src/command/doctor/{family}.json"));
        let mut model = Checkpoint::new(0);
        model.config = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
        for (key, value) in model.config.as_object_mut().unwrap() {
            *value = narrow.get(key).unwrap_or(value).clone();
        }
        model.config["eos_token_id"] = json!(257);
        model.config["initializer_range"] = json!(0.1);
        model.write(&scene.path(family));
        let source = format!("init: random(config: \"./{family}\")");
        programs.push((family, GRPO.replace("MODEL", &source)));

        // Small DeltaNet heads have kernels of their own.
        if family == "qwen3_5_moe" {
            model.config["linear_key_head_dim"] = json!(16);
            model.config["linear_value_head_dim"] = json!(16);
            model.write(&scene.path("small_heads"));
            programs.push(("small_heads", GRPO.replace("MODEL", &source.replace(family, "small_heads"))));
        }
    }

    let quantised = GRPO
        .replace("MODEL", r#""./model", lora: { rank: 2, bits: 4 }"#)
        .replace("1e-3", "1e-3, bits: 8")
        .replace("  next anchor = lerp(anchor, policy, 0.25)\n", "");
    for (name, text) in programs.into_iter().chain([("nf4", quantised)]) {
        for dtype in ["f32", "bf16"] {
            scene.write(&format!("{name}-{dtype}.rlhf"), &text.replace("DTYPE", dtype));
        }
    }
    scene.write("apart.rlhf", APART);
    scene
}

pub type Variables<'a> = &'a [(&'a str, &'a str)];

pub fn on_gpu(scene: &Scene, variables: Variables, words: &[&str]) -> Ran {
    let mut command = scene.command(words);
    command.env("RLHF_CUDA", rlhf_test_support::gpu::libraries());
    let output = command.envs(variables.iter().copied()).output().expect("rlhf starts");
    rlhf_test_support::ran(output)
}

/// The checks of `rlhf doctor --json`.
pub fn doctor(scene: &Scene, variables: Variables, program: &str) -> Vec<Value> {
    let ran = on_gpu(scene, variables, &["doctor", program, "--json"]);
    let report: Value = serde_json::from_str(&ran.out).unwrap_or_else(|e| panic!("{e}: {}", ran.err));
    assert_eq!(report["device"], "cuda");
    let checks = report["checks"].as_array().unwrap().clone();
    assert_eq!(ran.code, i32::from(!faults(&checks).is_empty()), "{}", ran.out);
    checks
}

/// The verdicts other than `agrees`, by fast path or collective.
pub fn faults(checks: &[Value]) -> BTreeMap<&str, &str> {
    let faulty = checks.iter().filter(|check| check["verdict"] != "agrees");
    faulty
        .map(|check| {
            let name = check["fast_path"].as_str().or(check["check"].as_str());
            (name.unwrap(), check["verdict"].as_str().unwrap())
        })
        .collect()
}

/// Runs a program on two GPUs, and returns all its output and its manifest's `fallbacks`.
fn train(scene: &Scene, variables: Variables, program: &str, out: &str) -> (String, Value) {
    let words = ["run", program, "--device", "cuda", "--threads", "1", "--plan", "apart.rlhf", "--out", out];
    let ran = on_gpu(scene, &[variables, &[("RLHF_GPU_COUNT", "2")]].concat(), &words);
    assert_eq!(ran.code, 0, "{out}: {}{}", ran.out, ran.err);
    let manifest: Value = serde_json::from_str(&scene.read(&format!("{out}/manifest.json"))).unwrap();
    (ran.out + &ran.err, manifest["fallbacks"].clone())
}

pub fn assert_same_metrics(scene: &Scene, run: &str, reference: &str) {
    let ours = scene.metrics(run, "step");
    let theirs = scene.metrics(reference, "step");
    assert_eq!((ours.len(), theirs.len()), (2, 2));
    for (ours, theirs) in ours.iter().zip(&theirs) {
        for (name, expected) in theirs["metrics"].as_object().unwrap() {
            let a = ours["metrics"][name].as_f64().unwrap();
            let b = expected.as_f64().unwrap();
            assert!((a - b).abs() < 1e-3 * (1.0 + b.abs()), "{run}: {name} is {a}, not {b}");
        }
    }
}

/// The names after `KERNEL(` in the CUDA sources under a folder, but for those of tests.
fn kernels_in(path: &Path) -> BTreeSet<String> {
    if let Ok(entries) = path.read_dir() {
        return entries.flat_map(|entry| kernels_in(&entry.unwrap().path())).collect();
    }
    let text = std::fs::read_to_string(path).unwrap();
    let names = text.lines().filter_map(|line| line.strip_prefix("KERNEL(")?.split(',').next());
    names.filter(|name| !name.starts_with("tests_")).map(String::from).collect()
}

/// For each kernel, a program that launches it and the fast path that it belongs to. All checks must pass.
fn kernel_owners(scene: &Scene) -> BTreeMap<String, (String, String)> {
    let mut owners = BTreeMap::new();
    // Kernels for f32 have no use in bf16.
    let programs = FAMILIES.map(|family| format!("{family}-bf16.rlhf"));
    for program in programs.into_iter().chain(["qwen3_5_moe-f32.rlhf".into(), "small_heads-bf16.rlhf".into()]) {
        let checks = doctor(scene, &[], &program);
        assert_eq!(faults(&checks), [].into(), "{program}: {checks:#?}");

        for check in &checks {
            assert!(check["seconds"].is_null(), "the stand-in is not timed");
            let path = check["fast_path"].as_str().unwrap();
            let kernels = check["kernels"].as_array().unwrap().iter().map(|k| k.as_str().unwrap());
            let library_kernels =
                ["efficient_attention", "flash_attention", "cuda_graph"].into_iter().filter(|name| *name == path);
            for kernel in kernels.chain(library_kernels) {
                owners.entry(kernel.into()).or_insert((program.clone(), path.into()));
            }
        }
    }
    owners
}

#[test]
fn doctor_checks_every_kernel() {
    let owners = kernel_owners(&scene());
    let mut unchecked = kernels_in(&root().join("kernels/src"));
    assert!(unchecked.contains("norm_rms"));
    unchecked.retain(|kernel| !owners.contains_key(kernel));
    assert_eq!(unchecked, [].into());
}

#[test]
fn doctor_without_a_gpu_checks_the_cpu() {
    let scene = scene();
    let mut command = scene.command(&["doctor", "nf4-f32.rlhf"]);
    let output = command.env("CUDA_VISIBLE_DEVICES", "").output().unwrap();
    let out = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{out}");
    for expected in ["torch 2.", "For a run on GPUs: ", "| cpu_decode ", "| flash_attention ", "checks passed"] {
        assert!(out.contains(expected), "{expected}: {out}");
    }
}

#[test]
fn doctor_reports_a_crash_and_runs_the_remaining_checks() {
    let variables = [("RLHF_GPU_SPOIL", "norm_backward:crash"), ("RLHF_GPU_COUNT", "2")];
    let checks = doctor(&scene(), &variables, "nf4-f32.rlhf");
    assert_eq!(faults(&checks), [("norm", "failed")].into(), "{checks:#?}");
    assert!(checks[0]["detail"].as_str().unwrap().contains("signal"));
    for later in ["sampler", "all_reduce, in a CUDA graph", "send and receive"] {
        assert!(checks.iter().any(|check| check["check"] == later), "{later}");
    }
}

#[test]
fn slow_run_replaces_a_spoiled_kernel_with_one_warning_and_checks_only_once() {
    let scene = scene();
    let program = "nf4-f32.rlhf";
    scene.train(&[program, "--out", "cpu"]);
    for out in ["first", "second"] {
        let (output, fallbacks) = train(&scene, &[("RLHF_GPU_SPOIL", "attention_join")], program, out);
        assert_eq!(output.matches("the kernel `decode_attention` failed").count(), 1, "{output}");
        assert!(out == "first" || !output.contains("check the kernels"), "{output}");
        assert_eq!(fallbacks, json!({ "decode_attention": "faulty" }));
        assert_same_metrics(&scene, out, "cpu");
    }
}

#[test]
fn all_fallbacks_together_match_the_cpu() {
    let scene = scene();
    let program = "qwen3_5_moe-f32.rlhf";
    scene.train(&[program, "--out", "cpu"]);
    let variables = [("RLHF_FALLBACK", "all"), ("RLHF_DOCTOR", "off"), ("RLHF_TEST_SIZES", "small")];
    let (output, fallbacks) = train(&scene, &variables, program, "gpu");
    assert!(!output.contains("R409"), "{output}");
    assert_eq!(fallbacks["sampler"], "forced");
    assert_same_metrics(&scene, "gpu", "cpu");

    let ran = on_gpu(&scene, &[("RLHF_FALLBACK", "norm,nrom")], &["run", "nf4-f32.rlhf", "--device", "cuda"]);
    assert!(ran.code == 1 && ran.err.contains("`nrom`, which is no kernel"), "{}", ran.err);
}

#[test]
fn slow_doctor_reports_a_hung_kernel() {
    let checks = doctor(&scene(), &[("RLHF_GPU_SPOIL", "logp_fold:hang")], "nf4-f32.rlhf");
    assert_eq!(faults(&checks), [("logp", "hung")].into());
    assert_eq!(checks.last().unwrap()["check"], "cuda_graph");
}

#[test]
fn slow_each_spoiled_kernel_is_named_and_replaced_part_1() {
    assert_spoiled_kernels_are_replaced(0);
}

#[test]
fn slow_each_spoiled_kernel_is_named_and_replaced_part_2() {
    assert_spoiled_kernels_are_replaced(1);
}

#[test]
fn slow_each_spoiled_kernel_is_named_and_replaced_part_3() {
    assert_spoiled_kernels_are_replaced(2);
}

/// Spoils every third kernel, from the one at `first` on; all of them would take too long for one test.
/// bf16 runs draw other tokens than the CPU, so the reference is a sound GPU with the same fallbacks.
fn assert_spoiled_kernels_are_replaced(first: usize) {
    let scene = scene();
    for (kernel, (program, path)) in kernel_owners(&scene).into_iter().skip(first).step_by(3) {
        let program = if path == "nf4" { "nf4-bf16.rlhf" } else { &program };
        let spoiled = [("RLHF_GPU_SPOIL", kernel.as_str())];
        let checks = doctor(&scene, &spoiled, program);
        let faults = faults(&checks);
        assert!(faults.contains_key(path.as_str()), "{kernel}: {checks:#?}");

        let (output, fallbacks) = train(&scene, &spoiled, program, &kernel);
        assert_eq!(output.matches("R409").count(), 1, "{kernel}: {output}");
        assert_eq!(fallbacks[&path], "faulty", "{kernel}");

        let names = Vec::from_iter(faults.into_keys()).join(",");
        let reference = format!("{names} of {program}");
        if !scene.path(&reference).exists() {
            train(&scene, &[("RLHF_FALLBACK", &names)], program, &reference);
        }
        assert_same_metrics(&scene, &kernel, &reference);
    }
}

#[test]
fn slow_each_fallback_alone_matches_the_cpu() {
    let scene = scene();
    let mut tested_paths = BTreeSet::new();
    for name in ["nf4"].into_iter().chain(FAMILIES) {
        let program = format!("{name}-f32.rlhf");
        scene.train(&[&program, "--out", &format!("cpu of {name}")]);
        let checks = doctor(&scene, &[], &program);
        let paths = checks.iter().map(|check| check["fast_path"].as_str().unwrap());
        for path in paths.filter(|path| tested_paths.insert(path.to_string())).chain(["all"]) {
            let out = format!("{path} of {name}");
            train(&scene, &[("RLHF_FALLBACK", path)], &program, &out);
            assert_same_metrics(&scene, &out, &format!("cpu of {name}"));
        }
    }
}
