//! `rlhf profile` on a tiny model: what it writes, never how fast anything was.

use std::collections::BTreeSet;

use rlhf_plan::estimate::machine::Machine;
use rlhf_test_support::Scene;

const PROGRAM: &str = r#"
data sums = jsonl("sums.jsonl") { question: text }
model policy = causal("./model", dtype: f32, optim: adamw(1e-3))
model anchor = frozen(policy)
step over sums[B: 2], iterations: 1 {
  roll = generate(policy, question)[G: 2, T: ..4]
  ref  = logp(anchor, roll)
  train policy { minimize mean((logp(policy, roll) - ref) ^ 2) }
}
"#;

#[test]
fn slow_every_operation_is_measured_once_a_size_by_each_number_of_ranks() {
    let scene = Scene::new();
    scene.write("mine.rlhf", PROGRAM);
    let read = || -> Machine {
        let ran = scene.rlhf(&["profile", "mine.rlhf", "--output", "machine.json"]);
        assert_eq!(ran.code, 0, "{}{}", ran.out, ran.err);
        serde_json::from_str(&scene.read("machine.json")).expect("a profile")
    };
    let machine = read();
    let ranks: Vec<usize> = machine.shared.iter().map(|s| s.ranks).collect();
    assert_eq!((ranks[0], ranks.last()), (1, Some(&machine.cores)));
    for shared in &machine.shared {
        assert_eq!(shared.link.is_some(), shared.ranks > 1);
        assert!(shared.process > 0 && shared.threads > 0);
        let points = &shared.profile.points;
        assert!(points.iter().all(|p| p.seconds > 0.0));
        let key = |p: &rlhf_plan::estimate::profile::Point| (format!("{:?}", p.op), p.size as u64);
        let different: BTreeSet<_> = points.iter().map(key).collect();
        assert_eq!(different.len(), points.len());
        let operations: BTreeSet<_> = different.iter().map(|(op, _)| op).collect();
        assert_eq!(operations.len(), 8, "{operations:?}");
    }
    // Measured again, points are replaced.
    let again = read();
    let counts = |m: &Machine| m.shared.iter().map(|s| s.profile.points.len()).collect::<Vec<_>>();
    assert_eq!(counts(&again), counts(&machine));
}
