//! The methods of `tests/methods`: short, without a warning, equal on one rank and on two, and resumed bit for bit.

use rlhf_test_support::{Checkpoint, Scene};
use serde_json::Value;

fn holds(name: &str) {
    let scene = Scene::new();
    Checkpoint::new(7).with_scalar_head().write(&scene.path("judge"));
    for file in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/methods")).unwrap().flatten() {
        std::fs::copy(file.path(), scene.path(".").join(file.file_name())).unwrap();
    }
    let (program, plan) = (format!("{name}.rlhf"), format!("{name}.plan"));
    assert!(scene.read(&program).lines().count() <= 50);
    let numbers =
        |run: &str| -> Vec<Value> { scene.metrics(run, "step").iter().map(|line| line["metrics"].clone()).collect() };
    let ran = scene.train(&[&program, "--out", "one"]);
    assert!(!ran.err.contains('⚠') && !ran.err.contains("warning"), "{}", ran.err);
    let one = numbers("one");
    assert!(one[2]["policy.grad_norm"].as_f64() > Some(1e-4), "{one:?}");

    scene.train(&[&program, "--out", "cut", "--iterations", "2"]);
    scene.train(&["--resume", "cut"]);
    assert_eq!(numbers("cut"), one);
    assert!(scene.bytes("cut/policy/model.safetensors") == scene.bytes("one/policy/model.safetensors"));

    let apart = scene.path(&plan).exists().then_some(("apart", "--plan", plan.as_str()));
    for (out, flag, value) in [("two", "--ranks", "2")].into_iter().chain(apart) {
        scene.train(&[&program, "--out", out, flag, value]);
        let two = numbers(out);
        for (i, metrics) in one.iter().enumerate() {
            for (key, a) in metrics.as_object().unwrap() {
                let b = &two[i][key];
                assert!(
                    a.as_f64().zip(b.as_f64()).map_or(a == b, |(a, b)| (a - b).abs() < 1e-5 * (1.0 + a.abs())),
                    "{out} {key}: {a}, {b}"
                );
            }
        }
    }
}

macro_rules! methods {
    ($($name:ident)*) => {$(
        #[test]
        fn $name() {
            holds(stringify!($name));
        }
    )*};
}

methods! {
refilled smooth_dpo judged_dpo distill spin warm_ppo vineppo safe self_rewarding two_turns mix curriculum raft
process_rewards }
methods! { adarft azr cov fr3e gigpo m2po repo sec ttrl }
