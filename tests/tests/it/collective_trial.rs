//! The trial of the collectives before a run, and the all-reduce in symmetric memory, on two stand-in GPUs.
#![cfg(target_os = "linux")]

use rlhf_test_support::{Ran, Scene};
use serde_json::{Value, json};

use crate::doctor::{Variables, assert_same_metrics, doctor, faults, on_gpu, scene};

const DENSE: &str = "nf4-f32.rlhf";
const MOE: &str = "qwen3_5_moe-f32.rlhf";

const TWO_GPUS: (&str, &str) = ("RLHF_GPU_COUNT", "2");
const SYMMETRIC: (&str, &str) = ("RLHF_ALL_REDUCE", "symmetric");
const NO_TRIAL: (&str, &str) = ("RLHF_DOCTOR", "off");
const LINK: &str = "RLHF_GPU_LINK";

/// Variable that shortens the wait for one check. A short `--patience` would also fail healthy ones on a busy machine.
const HUNG_CHECK: &str = "RLHF_TEST_HANG";

fn run(scene: &Scene, variables: Variables, program: &str, out: &str) -> Ran {
    let words = ["run", program, "--device", "cuda", "--threads", "1", "--layout", "t2", "--no-save", "--out", out];
    on_gpu(scene, &[variables, &[TWO_GPUS]].concat(), &words)
}

/// All that a run has printed, without the breaks and margins of its diagnostics.
fn unwrapped_output(ran: &Ran) -> String {
    let words = ran.out.split_whitespace().chain(ran.err.split_whitespace());
    Vec::from_iter(words.filter(|word| *word != "│")).join(" ")
}

fn fallbacks(scene: &Scene, out: &str) -> Value {
    serde_json::from_str::<Value>(&scene.read(&format!("{out}/manifest.json"))).unwrap()["fallbacks"].take()
}

fn metrics(scene: &Scene, out: &str) -> Vec<Value> {
    let steps = scene.metrics(out, "step");
    assert_eq!(steps.len(), 2, "{out}");
    steps.iter().map(|step| step["metrics"].clone()).collect()
}

/// Asserts that a run with these variables warns once, for this reason, and has the numbers of the run `nccl`.
fn assert_falls_back(scene: &Scene, variables: Variables, reason: &str) {
    let out = &format!("{} {}", variables.len(), variables[0].1);
    let ran = run(scene, &[variables, &[SYMMETRIC]].concat(), DENSE, out);
    let output = unwrapped_output(&ran);
    assert_eq!((ran.code, output.matches("R409").count()), (0, 1), "{output}");
    assert!(output.contains(&format!("`symmetric_all_reduce` {reason}")), "{output}");
    assert_eq!(fallbacks(scene, out), json!({ "symmetric_all_reduce": "faulty" }));
    assert_eq!(metrics(scene, out), metrics(scene, "nccl"), "{out}");
}

#[test]
fn symmetric_all_reduce_falls_back_after_a_stale_sum() {
    let scene = scene();
    let stale = (LINK, "symmetric:stale");
    // Without the opt-in, the fault does no harm.
    run(&scene, &[stale, NO_TRIAL], DENSE, "nccl");
    assert_falls_back(&scene, &[stale], "gave wrong results");

    // Without the trial it does, so decoding really takes this path.
    run(&scene, &[stale, SYMMETRIC, NO_TRIAL], DENSE, "untried");
    assert_ne!(metrics(&scene, "untried"), metrics(&scene, "nccl"));
}

#[test]
fn slow_symmetric_all_reduce_falls_back_after_a_refusal_or_a_hang() {
    let scene = scene();
    run(&scene, &[NO_TRIAL], DENSE, "nccl");

    let refusal = "failed (rank 1: CUDA driver error: operation not supported)";
    assert_falls_back(&scene, &[(LINK, "symmetric:refuse")], refusal);

    let impatient = (HUNG_CHECK, "symmetric_all_reduce");
    assert_falls_back(&scene, &[(LINK, "symmetric:hang"), impatient], "hung (no result within 2 s)");
    // The ranks' own rendezvous may hang too, on a machine that has passed before.
    assert_falls_back(&scene, &[(LINK, "symmetric:hang"), impatient, NO_TRIAL], "failed (rank");
}

#[test]
fn slow_symmetric_all_reduce_matches_the_cpu_and_is_checked_once() {
    let scene = scene();
    let new_machine = scene.path("machine").display().to_string();
    let variables = [SYMMETRIC, ("NCCL_HOSTID", &*new_machine), ("TORCH_SYMM_MEM_DISABLE_MULTICAST", "1")];

    for (program, out, trials) in [(DENSE, "dense", 1), (MOE, "moe", 0)] {
        let output = unwrapped_output(&run(&scene, &variables, program, out));
        assert!(output.contains("all-reduce in symmetric memory") && !output.contains("R409"), "{output}");
        assert_eq!(output.matches("check the collectives").count(), trials, "{output}");
        assert_eq!(fallbacks(&scene, out), json!({}));

        scene.train(&[program, "--no-save", "--out", &format!("cpu of {out}")]);
        assert_same_metrics(&scene, out, &format!("cpu of {out}"));
    }
}

#[test]
fn collective_trial_refuses_wrong_sums_and_unknown_all_reduces() {
    let scene = scene();
    let ran = run(&scene, &[(LINK, "nccl:wrong")], DENSE, "wrong");
    assert!(ran.code == 1 && ran.err.contains("R426"), "{}", ran.err);
    assert_eq!(unwrapped_output(&ran).matches("`all_reduce` gave wrong results").count(), 1, "{}", ran.err);

    let ran = run(&scene, &[("RLHF_ALL_REDUCE", "fast"), NO_TRIAL], DENSE, "unknown");
    assert!(ran.code == 1 && unwrapped_output(&ran).contains("`fast`, which is no all-reduce"), "{}", ran.err);
}

#[test]
fn slow_collective_trial_times_out_and_suggests_workarounds() {
    let ran = run(&scene(), &[(LINK, "nccl:hang"), (HUNG_CHECK, "all_reduce")], DENSE, "hung");
    let output = unwrapped_output(&ran);
    assert_eq!(ran.code, 1, "{output}");
    for part in ["R426", "`all_reduce` hung (no result within 2 s)", "raise `--patience`", "`RLHF_DOCTOR=off`"] {
        assert!(output.contains(part), "{part} is not in: {output}");
    }
}

#[test]
fn slow_collective_trial_finds_that_direct_copies_hang() {
    let scene = scene();
    let new_machine = scene.path("machine").display().to_string();
    let variables = [(LINK, "nccl:direct_copies"), (HUNG_CHECK, "all_reduce"), ("NCCL_HOSTID", &*new_machine)];
    let ran = run(&scene, &variables, DENSE, "given");
    let output = unwrapped_output(&ran);
    assert!(ran.code == 1 && output.contains("R434") && output.contains("`export NCCL_P2P_DISABLE=1`"), "{output}");

    // A run that has chosen its device stays on both GPUs.
    let words = ["run", DENSE, "--threads", "1", "--layout", "t2", "--no-save", "--out", "chosen"];
    let ran = on_gpu(&scene, &[&variables[..], &[TWO_GPUS, ("RLHF_DEVICE", "")]].concat(), &words);
    let output = unwrapped_output(&ran);
    assert!(
        ran.code == 0 && output.contains("so the run starts again with it") && !output.contains("using the CPU"),
        "{output}"
    );
    assert_eq!(metrics(&scene, "chosen").len(), 2);
}

#[test]
fn slow_collective_trial_failure_falls_back_to_the_cpu_if_no_device_is_set() {
    let words = ["run", DENSE, "--threads", "1", "--layout", "t2", "--no-save"];
    let ran = on_gpu(&scene(), &[TWO_GPUS, ("RLHF_DEVICE", ""), (LINK, "nccl:wrong")], &words);
    let output = unwrapped_output(&ran);
    assert!(ran.code == 0 && output.contains("using the CPU") && output.contains("gave wrong results"), "{output}");
}

#[test]
fn slow_collective_trial_disables_cuda_graphs_that_nccl_refuses() {
    let scene = scene();
    let ran = run(&scene, &[(LINK, "nccl:no_graphs")], DENSE, "eager");
    assert_eq!((ran.code, ran.err.matches("R409").count()), (0, 1), "{}", ran.err);
    assert_eq!(fallbacks(&scene, "eager"), json!({ "cuda_graph": "faulty" }));
}

#[test]
fn slow_doctor_names_a_stale_symmetric_all_reduce() {
    let checks = doctor(&scene(), &[TWO_GPUS, SYMMETRIC, (LINK, "symmetric:stale")], DENSE);
    assert_eq!(faults(&checks), [("symmetric_all_reduce", "disagrees")].into(), "{checks:#?}");
}
