//! Rollouts that are sampled with the weights from before the latest training.

use std::collections::BTreeMap;

use rlhf_plan::layout::Layout;
use rlhf_plan::placement::Placement;
use rlhf_plan::program::RankProgram;
use rlhf_plan::rehearse::rehearse;
use rlhf_test_support::Scene;

use super::{Plan, Random, assert_plans_match, graph, job, placement, random_plan, run};

/// Samples from a stale policy, the current policy, and a stale EMA.
const LATE: &str = r#"
use std.ppo { clipped }
data sums = jsonl("sums.jsonl") { question: text, answer: text }
data held = jsonl("held.jsonl") { question: text, answer: text }
model policy = causal("./model", optim: adamw(1e-3))
model anchor = frozen(policy)
model slow = frozen(policy)
state long: float = 1
step over sums[B: 4], iterations: 4 {
  roll = generate(policy, question, temperature: 1, stale: 1)[G: 2, T: ..5]
  new  = generate(policy, question, temperature: 1)[K: 2, U: ..4]
  far  = generate(slow, question, temperature: 1, stale: 2)[H: 2, V: ..4]
  ref  = logp(anchor, roll)
  adv  = len(roll, T) - long
  train policy, minibatch: 2 {
    ratio = clipped(exp(logp(policy, roll) - roll.logp), adv, 0.2)
    minimize -mean(ratio + 0.01 * (logp(policy, roll) - ref)) - mean(logp(policy, far)) - mean(logp(policy, new))
  }
  next long = 0.5 * long + 0.5 * mean(len(roll, T))
  next slow = lerp(slow, policy, 0.5)
  log long: long, drift: mean(roll.logp - ref)
}
eval every 2 over held {
  best = generate(policy, question, temperature: 0, stale: 1)[S: ..3]
  sure = logp(policy, best)
  log sure: mean(sure)
}
"#;

/// All training rollouts are stale, so a plan can overlap iterations.
const APART: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
data held = jsonl("held.jsonl") { question: text, answer: text }
model policy = causal("./model", optim: adamw(1e-3))
model anchor = frozen(policy)
step over sums[B: 4], iterations: 5 {
  roll = generate(policy, question, temperature: 1, stale: 1)[G: 2, T: ..5]
  ref  = logp(anchor, roll)
  train policy {
    lp = logp(policy, roll)
    minimize -mean(exp(lp - roll.logp) * len(roll, T) - 0.1 * (lp - ref) ^ 2)
    log kl: mean((lp - ref) ^ 2)
  }
  log length: mean(len(roll, T)), drift: max(abs(roll.logp - ref))
}
eval every 3 over held {
  best = generate(policy, question, temperature: 0)[S: ..3]
  log length: mean(len(best, S))
}
"#;

const LATE_PLANS: [Plan; 6] = [
    ("d2", &[]),
    ("t2", &[("roll", 2, "d1oh")]),
    ("d1", &[("train policy", 1, "d1")]),
    ("d1", &[("roll", 1, "d1"), ("far", 1, "d1oh")]),
    ("d2z3", &[("roll", 2, "p2"), ("far", 0, "t2")]),
    ("p2m1", &[("roll", 0, "d2z3"), ("new", 1, "d1")]),
];

const APART_PLANS: [Plan; 5] = [
    ("d1", &[("ref", 1, "d1"), ("train policy", 1, "d1")]),
    ("d1", &[("roll", 1, "d1")]),
    ("d1", &[("ref", 1, "d1"), ("train policy", 2, "d2z1")]),
    ("d2", &[("roll", 2, "t2"), ("ref", 1, "d1")]),
    ("t2", &[("ref", 2, "d2"), ("train policy", 2, "d2z3")]),
];

#[test]
fn slow_stale_weights_match_on_every_plan() {
    assert_plans_match("late", LATE, &LATE_PLANS);
}

#[test]
fn slow_overlapping_iterations_match_one_rank() {
    assert_plans_match("apart", APART, &APART_PLANS);
}

#[test]
fn slow_stale_adapters_match_on_every_plan() {
    let adapted = LATE.replace("optim:", "lora: {rank: 2, alpha: 4}, optim:");
    assert_plans_match("adapted", &adapted, &LATE_PLANS[2..]);
}

#[test]
fn random_plans_with_stale_weights_pass_rehearsal() {
    let mut random = Random(5);
    for text in [LATE, APART] {
        let graph = graph("late", text);
        for _ in 0..100 {
            let placement = random_plan(&graph, &mut random);
            let programs = RankProgram::all(&graph, &placement);
            let rehearsal = rehearse(&graph, &placement, &programs);
            assert!(rehearsal.is_ok(), "{placement:?}: {rehearsal:?}");
        }
    }
}

/// The weights after one training are those that a run of one iteration saves.
#[test]
fn stale_rollout_uses_the_previous_weights() {
    let scene = Scene::new();
    let baseline = graph("apart", APART);
    let mut short = job(&scene, &baseline, &Placement::single(&baseline));
    short.iterations = Some(1);
    short.exact = false;
    run(&scene, short, "once");

    let text = APART
        .replace("step over", "model once = causal(\"./once/policy\")\nstep over")
        .replace("  train policy", "  one = logp(once, roll)\n  train policy")
        .replace("  log length: mean(len(roll", "  log one: max(abs(roll.logp - one))\n  log length: mean(len(roll");
    let graph = graph("apart", &text);
    let mut long = job(&scene, &graph, &Placement::single(&graph));
    long.exact = false;
    let metrics: BTreeMap<String, f64> = run(&scene, long, "run").metrics.into_iter().collect();

    // A training with this learning rate changes log-probabilities by hundredths, and f32 by millionths.
    let is_same = |metric: &str| {
        let gap = (1..=4).map(|i| metrics[&format!("\"step\" {i} {metric}")]);
        gap.map(|gap| gap < 1e-4).collect::<Vec<bool>>()
    };
    let first = is_same("drift");
    assert_eq!(first, [true, true, false, false], "the first weights");
    let second = is_same("one");
    assert_eq!(second, [false, false, true, false], "after one training");
}

/// The rank that trains waits before each training until the other has begun the next iteration.
const GATE: &str = r#"
import pathlib, time
begun = pathlib.Path(__file__).with_name("begun")
begun.touch()
def begin(question, iteration):
    with begun.open("a") as file:
        file.write(f"{iteration:.0f}\n")
    return 0
def wait(question, iteration):
    while iteration < 5 and f"{iteration + 1:.0f}" not in begun.read_text().split():
        time.sleep(0.01)
    return 0
"#;

#[test]
fn stale_sampling_overlaps_with_training() {
    let rewards = "reward begin(question: text, iteration: float) -> float = python(\"gate.py:begin\", timeout: 60)\n\
                   reward wait(question: text, iteration: float) -> float = python(\"gate.py:wait\", timeout: 60)\n";
    let text = APART
        .replace("step over", &format!("{rewards}step over"))
        .replace("  roll =", "  begins = begin(question, iteration)\n  roll =")
        .replace("  ref  =", "  waits = wait(question, iteration)\n  ref  =")
        .replace("* len(roll, T)", "* (len(roll, T) + waits)")
        .replace("  log length: mean(len(roll", "  log begins: mean(begins)\n  log length: mean(len(roll")
        .replace("eval every 3", "eval every 5");
    let graph = graph("apart", &text);

    // Rank 0 reports the metrics, so it takes each role once.
    for (sample, train) in [(0, 1), (1, 0)] {
        let scene = Scene::new();
        scene.write("gate.py", GATE);
        let plan: Plan = ("d1", &[]);
        let mut placement = placement(&graph, &plan);
        placement.ranks = 2;
        placement.machine = 2;
        for (id, mesh) in &mut placement.calls {
            let name = &graph.dag.node(rlhf_lang::graph::NodeId(*id)).name;
            let samples = ["roll", "begins"].contains(&name.as_str());
            mesh.first = if samples { sample } else { train };
            mesh.layout = Layout::default();
        }

        let output = run(&scene, job(&scene, &graph, &placement), "run");
        let steps = output.metrics.iter().filter(|(name, _)| name.ends_with(" kl"));
        assert_eq!(steps.count(), 5, "all are reported");
    }
}
