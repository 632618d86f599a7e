//! Sharded values: every operation that crosses responses gives the numbers of one rank, and a rank's work falls as ranks are added.

use rlhf_lang::graph::{Builtin, Reduce};
use rlhf_plan::counts::RankCounts;
use rlhf_plan::job::rank_counts;

use super::*;

/// Reductions over all tokens, in and above a loss; texts that meet texts of other ranks; and rollouts derived from others.
const CROSSING: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./mixture", optim: adamw(1e-3, eps: 1e-3))
model student = causal("./model", optim: adamw(1e-3, eps: 1e-3))
model critic = scalar("./model", per: token, optim: adamw(1e-3, eps: 1e-3))
model teacher = frozen(student)
reward single(t: text, a: text) -> float = python("score.py:single", timeout: 60)
reward whole(completion: text) -> float = python("score.py:whole", timeout: 60)
step over sums[B: 4], iterations: 2 {
  roll  = generate(policy, question, temperature: 1, stop: ["a", "e", "i", "o", "u", "n", "r", "s"])[G: 3, T: ..40]
  r     = single(roll.text, answer) + whole(roll.text)
  best  = pick(roll, G, argmax(r, G))
  twin  = count(roll.text == best.text, G)
  label = if roll.logp > mean(roll.logp) then roll.text else "low"
  steps = split(roll, "t")[S: ..3]
  more  = generate(policy, steps)[U: ..2]
  q     = logp(teacher, roll, prompt: question + roll.text)[V]
  gain  = r + twin + chars(steps.before + more.text) + quantile(roll.logp, [B, G, T], 0.3) + std(roll.logp, [G, T])
  train policy, minibatch: 2 {
    lp = logp(policy, roll)
    minimize -mean(lp * gain * chars(label)) / 99 + mean(last(lp, T) * chars(roll.text)) / 99 - mean(logp(policy, best))
    log spread: std(lp), peak: max(lp), median: quantile(lp, [B, G, T], 0.5)
  }
  train student, minibatch: 2 {
    p = logp(student, roll)[V]
    minimize mean(sum(exp(p) * (p - q), V))
  }
  train critic {
    v = value(critic, roll)
    minimize mean(max(v, [G, T]) + var(v, [G, T]) + quantile(v, [G, T], 0.4) + mean(v.end * first(v, T), G) + mean(exp(v * mean(v, [G, T])), [G, T]))
  }
  log reward: mean(r), least: min(roll.logp), gain: mean(gain), low: mean(label == "low")
}
"#;

/// `whole` reads the whole batch, so it must not be split.
const REWARDS: &str = "
def single(t, a, completion_ids, log_metric):
    log_metric('ids', sum(completion_ids))
    return (len(t) + len(a) + completion_ids[0]) % 5

def whole(prompts, completions, completion_ids, **others):
    ranks = sorted(completion_ids)
    return [ranks.index(ids) / 3 + len(prompt) for prompt, ids in zip(prompts, completion_ids)]
";

#[test]
fn slow_operations_across_responses_give_the_numbers_of_one_rank() {
    let baseline = Baseline::with_files("crossing", CROSSING, &[("score.py", REWARDS)]);
    let plans: [Plan; 3] = [
        ("d3", &[]),
        ("d2p2", &[("more", 0, "d4"), ("train critic", 0, "d2t2")]),
        ("d2", &[("roll", 2, "d3"), ("q", 1, "d3"), ("train student", 0, "d2t2"), ("train critic", 4, "d1")]),
    ];
    for (plan, settings) in plans.iter().zip([SMALL_SIZES, &[], SMALL_SIZES]) {
        baseline.assert_matches_with(&placement(&baseline.graph, plan), &format!("{plan:?}"), settings);
    }
}

/// A program that logs reductions of tokens within responses, groups and the batch, and trains on those with a gradient.
fn reducing_program(ops: &[Reduce]) -> String {
    let mut loss = String::from("mean(lp)");
    let mut metrics = vec![];
    for op in ops {
        let name = Builtin::Reduce(*op).name();
        for (scope, axes) in [("response", "T"), ("group", "[G, T]"), ("batch", "[B, G, T]")] {
            let reduced = match op {
                Reduce::Any | Reduce::All => format!("mean(if {name}(lp > -5, {axes}) then 1 else 0)"),
                Reduce::Std | Reduce::Var => format!("mean({name}(lp, {axes}, biased: true))"),
                Reduce::Quantile => format!("mean({name}(lp, {axes}, 0.3))"),
                _ => format!("mean({name}(1 + lp / 99, {axes}))"),
            };
            // A loss must be linear over the rows (E024).
            if op.properties().has_gradient && scope != "batch" {
                loss += &format!(" + {reduced}");
            }
            metrics.push(format!("{name}_of_{scope}: {reduced}"));
        }
    }

    let metrics = metrics.join(", ");
    format!(
        r#"
data sums = jsonl("sums.jsonl") {{ question: text }}
model policy = causal("./model", optim: adamw(1e-3, eps: 1e-3))
step over sums[B: 3], iterations: 2 {{
  roll = generate(policy, question, temperature: 1, stop: ["a", "e", "i", "o", "u"])[G: 3, T: ..12]
  train policy {{
    lp = logp(policy, roll)
    minimize {loss}
    log {metrics}
  }}
}}
"#
    )
}

#[test]
fn reductions_of_sharded_tokens_give_the_numbers_of_one_rank() {
    // `argmax` takes no ragged axis.
    let ops = Vec::from_iter(Reduce::all().filter(|op| *op != Reduce::Argmax));
    let baseline = Baseline::new("reductions", &reducing_program(&ops));
    baseline.assert_matches(&placement(&baseline.graph, &("d2", &[])), "d2");
}

/// Values of different rollouts that meet: in the terms of a loss, in a reward, and where rounds are joined.
const MEETING: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./model", optim: adamw(1e-3, eps: 1e-3))
model anchor = frozen(policy)
reward single(a: text, t: text) -> float = python("score.py:single", timeout: 60)
step over sums[B: 4], iterations: 2 {
  gold  = answer(question, answer + question)[W: ..12]
  ref   = logp(anchor, gold)
  other = generate(policy, question, temperature: 1)[U: ..4]
  roll  = generate(policy, question, temperature: 1)[G: 2, T: ..60]
  r     = single(other.text, roll.text)
  rows D = B where mean(ref, W) < 0 and mean(r, G) > 2, limit: 4, rounds: 2
  train policy {
    lp = logp(policy, other)
    minimize mean(mean(lp, U) * roll.logp * (r + chars(roll.text) + mean(ref, W))) / 99
  }
  log reward: mean(r), last: mean(last(ref, W) * chars(answer))
}
"#;

#[test]
fn slow_values_combined_across_rollouts_match_one_rank() {
    let baseline = Baseline::with_files("meeting", MEETING, &[("score.py", REWARDS)]);
    let plans: [Plan; 2] = [("d2", &[]), ("d3", &[("roll", 1, "d2")])];
    for plan in &plans {
        baseline.assert_matches_with(&placement(&baseline.graph, plan), &format!("{plan:?}"), SMALL_SIZES);
    }
}

/// Lengths are geometric, with a mean of about 50.
const UNEVEN: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./model", optim: adamw(1e-3))
model anchor = frozen(policy)
reward noted(t: text) -> float = python("score.py:noted", timeout: 60, workers: 4)
step over sums[B: 2], iterations: 1 {
  roll = generate(policy, question, temperature: 1)[G: 32, T: ..120]
  ref  = logp(anchor, roll)
  r    = chars(roll.text) + noted(roll.text)
  train policy {
    minimize mean(logp(policy, roll) * (r - mean(r, G) + ref))
  }
  log length: mean(len(roll, T))
}
"#;

/// Each worker notes the lengths of its responses in a file of its own.
const NOTING: &str = "
import os, pathlib

def noted(t, completion_ids):
    with open(pathlib.Path(__file__).with_name(f'{os.getpid()}.lengths'), 'a') as file:
        print(len(completion_ids), file=file)
    return 0
";

#[test]
fn slow_replicas_balance_tokens_and_score_responses_as_they_finish() {
    let scene = Scene::new();
    let graph = graph("uneven", UNEVEN);
    scene.write("score.py", NOTING);
    let output = run(&scene, job(&scene, &graph, &placement(&graph, &("d4", &[]))), "run");

    let counts = |rank| serde_json::from_str::<RankCounts>(&scene.read(&format!("run/{}", rank_counts(rank))));
    let ranks = Vec::from_iter((0..4).map(|rank| counts(rank).expect("counts")));
    for call in ["ref", "train policy"] {
        let tokens = Vec::from_iter(ranks.iter().map(|rank| rank.calls[call].tokens));
        let largest = tokens.iter().max().expect("ranks");
        let total: u64 = tokens.iter().sum();
        assert!(largest * 4 * 10 <= total * 11, "{call}: {tokens:?}");
    }

    let (_, length) = output.metrics.iter().find(|(name, _)| name.ends_with("length")).expect("it is logged");
    for rank in &ranks {
        assert_eq!(rank.total().text_tokens, rank.calls["roll"].tokens);
    }
    let texts: u64 = ranks.iter().map(|rank| rank.total().text_tokens).sum();
    assert_eq!(texts as f64, 64.0 * length);

    let files = std::fs::read_dir(scene.path("")).expect("a folder").flatten().map(|entry| entry.path());
    let mut scored = vec![];
    for file in files.filter(|path| path.extension().is_some_and(|end| end == "lengths")) {
        let text = std::fs::read_to_string(file).expect("a file");
        let lengths = Vec::from_iter(text.lines().map(|line| line.parse::<u64>().expect("a length")));
        // A replica decodes all its responses together, so the shortest ends first.
        assert!(lengths.len() == 16 && lengths.is_sorted(), "{lengths:?}");
        scored.push(lengths.iter().sum::<u64>());
    }

    let mut sampled = Vec::from_iter(ranks.iter().map(|rank| rank.calls["roll"].tokens));
    scored.sort_unstable();
    sampled.sort_unstable();
    assert_eq!(scored, sampled);
}
