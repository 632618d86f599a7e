//! Replicas with unequal work: uneven lengths, empty selections, and every size threshold crossed.

use super::*;

/// An MoE with a balance loss, of which some iterations train on one row or on few, and whose reference is scored.
const SELECTED: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./balanced", optim: adamw(1e-3, eps: 1e-3))
model critic = scalar("./model", per: token, optim: adamw(1e-3, eps: 1e-3))
model anchor = frozen(policy)
step over sums[B: 4], iterations: 3 {
  roll = generate(policy, question, temperature: 1, stop: ["a", "e", "i", "o", "u", "n", "r", "s", "t", "l"])[G: 3, T: ..30]
  ref  = logp(anchor, roll)
  rows D = B where number(answer) < 3 * iteration
  train policy {
    lp = logp(policy, roll)
    minimize 0.01 * mean(mean((lp - ref + 1) ^ 2, T), [D, G])
  }
  train critic {
    minimize mean(log(1 + mean((value(critic, roll) - ref) ^ 2, [G, T])), D)
  }
  log length: mean(len(roll, T)), ref: mean(ref)
}
"#;

#[test]
fn slow_replicas_with_unequal_work_give_the_numbers_of_one_rank() {
    let baseline = Baseline::new("selected", SELECTED);
    let plans: [Plan; 8] = [
        ("d1", &[]),
        ("d2z2", &[]),
        ("d2z3", &[]),
        ("d2z3m1rc", &[]),
        ("d2t2z3sp", &[]),
        ("d2p2z3", &[]),
        ("d2e2", &[]),
        ("d4e4c2z2", &[]),
    ];
    for plan in &plans {
        baseline.assert_matches_with(&placement(&baseline.graph, plan), &format!("{plan:?}"), SMALL_SIZES);
    }
}
