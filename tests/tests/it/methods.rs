//! The methods of `tests/methods`: short, without a warning, equal on one rank and on several, and resumed bit for bit.

use rlhf_test_support::{Checkpoint, Scene};
use serde_json::Value;

/// Runs a method on one rank, resumed, and on `ranks` ranks, and compares them. Returns the steps of the first run.
fn check_method(name: &str, ranks: &str) -> Vec<Value> {
    let scene = Scene::new();
    Checkpoint::new(8).write(&scene.path("other"));
    Checkpoint::new(7).with_scalar_head().write(&scene.path("judge"));
    for file in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/methods")).unwrap().flatten() {
        std::fs::copy(file.path(), scene.path(".").join(file.file_name())).unwrap();
    }

    let program = format!("{name}.rlhf");
    let plan = format!("{name}.plan");
    assert!(scene.read(&program).lines().count() <= 50);
    let numbers =
        |run: &str| -> Vec<Value> { scene.metrics(run, "step").iter().map(|line| line["metrics"].clone()).collect() };

    let ran = scene.train(&[&program, "--out", "one"]);
    // A random model seldom samples its end token, so R414 is right about it, and says nothing about the method.
    let mut warnings = ran.err.lines().filter(|line| line.contains('⚠') || line.contains("warning"));
    assert!(warnings.all(|line| line.contains("were truncated at")), "{}", ran.err);
    for continued in scene.read(&program).split("prefix: ").skip(1).filter_map(|rest| rest.split([',', ')']).next()) {
        assert!(!ran.err.contains(&format!("responses of `{continued}`")), "{}", ran.err);
    }

    let one = numbers("one");
    assert!(one[2]["policy.grad_norm"].as_f64() > Some(1e-4), "{one:?}");

    scene.train(&[&program, "--out", "cut", "--iterations", "2"]);
    scene.train(&["--resume", "cut"]);
    assert_eq!(numbers("cut"), one);
    assert!(scene.bytes("cut/policy/model.safetensors") == scene.bytes("one/policy/model.safetensors"));

    let apart = scene.path(&plan).exists().then_some(("apart", "--plan", plan.as_str()));
    for (out, flag, value) in [("several", "--ranks", ranks)].into_iter().chain(apart) {
        scene.train(&[&program, "--out", out, flag, value]);
        let several = numbers(out);
        for (i, metrics) in one.iter().enumerate() {
            for (key, a) in metrics.as_object().unwrap() {
                let b = &several[i][key];
                let is_close = match (a.as_f64(), b.as_f64()) {
                    (Some(a), Some(b)) => (a - b).abs() < 1e-5 * (1.0 + a.abs()),
                    _ => a == b,
                };
                assert!(is_close, "{out} {key}: {a}, {b}");
            }
        }
    }
    scene.metrics("one", "step")
}

macro_rules! methods {
    ($($name:ident)*) => {$(
        #[test]
        fn $name() {
            check_method(stringify!($name), "2");
        }
    )*};
}

methods! {
refilled smooth_dpo judged_dpo distill spin warm_ppo vineppo safe self_rewarding two_turns mix curriculum raft
process_rewards }
methods! { adarft azr cov fr3e gigpo m2po repo sec ttrl }

fn series(steps: &[Value], metric: &str) -> Vec<f64> {
    steps.iter().map(|line| line["metrics"][metric].as_f64().unwrap()).collect()
}

fn sampled_tokens(steps: &[Value]) -> Vec<f64> {
    steps.iter().map(|line| line["sampled_tokens"].as_f64().unwrap()).collect()
}

#[test]
fn treepo_and_reflection_sample_only_needed_tokens() {
    for name in ["treepo", "reflect"] {
        let steps = check_method(name, "3");
        assert!(series(&steps, "ended").iter().sum::<f64>() > 0.0, "{name}");
        assert_eq!(series(&steps, "grown"), [0.0; 4], "{name}");
        assert_eq!(sampled_tokens(&steps), series(&steps, "needed"), "{name}");
    }
}

#[test]
fn prefix_rft_has_prefix_tokens_in_every_iteration() {
    assert!(series(&check_method("prefix_rft", "3"), "given").iter().all(|tokens| *tokens > 0.0));
}

#[test]
fn rema_samples_each_role_with_its_own_model() {
    let steps = check_method("rema", "3");
    for metric in ["planner_gap", "worker_gap"] {
        assert!(series(&steps, metric).iter().all(|gap| *gap < 1e-5), "{steps:?}");
    }
    assert!(series(&steps, "foreign_gap").iter().all(|gap| *gap > 1e-2), "{steps:?}");
}

#[test]
fn spec_rl_samples_less_in_its_second_epoch() {
    let steps = check_method("spec_rl", "3");
    let sampled = sampled_tokens(&steps);
    assert_eq!(sampled, series(&steps, "needed"));
    assert_eq!(series(&steps, "accepted")[..2], [0.0; 2]);
    assert!(sampled[2] + sampled[3] < 0.7 * (sampled[0] + sampled[1]), "{sampled:?}");
}

#[test]
fn spo_remembers_prompts_across_iterations() {
    let known = series(&check_method("spo", "3"), "known");
    assert!(known[0] == 0.0 && known[3] >= 2.0, "{known:?}");
}
