//! `pick`, `top` and `rows` in whole runs, and prompts made of responses: every identity is a metric of
//! the program itself.

use rlhf_test_support::Scene;
use serde_json::Value;

fn number(line: &Value, metric: &str) -> f64 {
    let value = &line["metrics"][metric];
    value.as_f64().unwrap_or_else(|| panic!("`{metric}` is {value} in {line}"))
}

fn head(iterations: usize) -> String {
    format!(
        r#"
data sums = jsonl("sums.jsonl") {{ question: text, answer: text }}
model policy = causal("./model", dtype: f32, optim: adamw(1e-3))
step over sums[B: 3], iterations: {iterations} {{
  roll = generate(policy, question, temperature: 1)[G: 4, T: ..6]
  s    = chars(roll.text) + 0.1 * tanh(mean(roll.logp, T))
"#
    )
}

/// Runs a program whose step begins as [`head`] says.
fn run(scene: &Scene, name: &str, iterations: usize, rest: &str) -> Vec<Value> {
    let file = format!("{name}.rlhf");
    scene.write(&file, &(head(iterations) + rest));
    scene.train(&[&file, "--out", name]);
    scene.metrics(name, "step")
}

fn assert_zero(line: &Value, metrics: &[&str]) {
    for metric in metrics {
        let value = number(line, metric);
        assert!(value.abs() < 1e-5, "`{metric}` is {value}");
    }
}

#[test]
fn pick_function_keeps_the_values_of_the_chosen_responses() {
    let scene = Scene::new();
    let rest = r#"
  i    = argmax(s, G)
  best = pick(roll, G, i)
  ref  = logp(policy, roll)
  own  = logp(policy, best)
  train policy {
    lp = logp(policy, best)
    minimize -mean(mean(lp, T))
    log live: mean(abs(lp - own)), picked: mean(abs(lp - pick(ref, G, i)))
  }
  log sampled: mean(abs(best.logp - pick(roll.logp, G, i))),
    scored: mean(abs(own - pick(ref, G, i))),
    length: mean(abs(len(best, T) - pick(len(roll, T), G, i))),
    text: mean(if best.text == pick(roll.text, G, i) then 0 else 1),
    best: mean(abs(pick(s, G, i) - max(s, G))),
    ended: mean(if best.finished == pick(roll.finished, G, i) then 0 else 1)
}
"#;

    for line in run(&scene, "raft", 2, rest) {
        let gaps = ["live", "picked", "sampled", "scored", "length", "text", "best", "ended"];
        assert_zero(&line, &gaps);
        assert!(number(&line, "policy.grad_norm") > 0.0);
    }
}

#[test]
fn top_function_returns_the_best_responses_in_order() {
    let scene = Scene::new();
    let rest = r#"
  two   = top(roll, G, by: s, k: 2)
  every = top(roll, G, by: s, k: 4)
  own   = logp(policy, every)
  ref   = logp(policy, roll)
  train policy { minimize -mean(mean(logp(policy, two), T)) }
  log sampled: mean(abs(two.logp - top(roll.logp, G, by: s, k: 2))),
    same: sum(own) - sum(ref),
    largest: mean(abs(pick(top(s, G, by: s, k: 2), G, 0) - max(s, G))),
    smallest: mean(abs(pick(top(s, G, by: s, k: 4), G, 3) - min(s, G))),
    text: mean(if pick(every.text, G, 0) == pick(roll.text, G, argmax(s, G)) then 0 else 1)
}
"#;

    for line in run(&scene, "top", 2, rest) {
        assert_zero(&line, &["sampled", "same", "largest", "smallest", "text"]);
    }
}

const KEPT: &str = r#"
  rows D = B where number(answer) > 4
  ref = logp(policy, roll)
  adv = s - mean(s, G)
  train policy {
    lp = logp(policy, roll)
    ratio = exp(lp - roll.logp)
    minimize -mean(mean(ratio * adv + lp, T), [D, G])
  }
  log kept: sum(mean(s, G) * 0 + 1, D), kl: mean(ref - roll.logp, [D, G, T])
}
"#;

/// The loss of [`KEPT`], with a mask in place of `rows`.
const MASKED: &str = r#"
  d   = if number(answer) > 4 then 1 else 0
  ref = logp(policy, roll)
  adv = s - mean(s, G)
  train policy {
    lp = logp(policy, roll)
    ratio = exp(lp - roll.logp)
    minimize -mean(sum(mean(ratio * adv + lp, T) * d, B) / sum(d, B), G)
  }
  log kept: sum(d), kl: sum((ref - roll.logp) * d) / sum(len(roll, T) * d)
}
"#;

#[test]
fn loss_over_selected_rows_matches_a_masked_loss() {
    let scene = Scene::new();
    let selected = run(&scene, "part", 3, KEPT);
    let masked = run(&scene, "weighed", 3, MASKED);
    for (a, b) in selected.iter().zip(&masked) {
        for metric in ["policy.loss", "policy.grad_norm", "kept", "kl"] {
            let a = number(a, metric);
            let b = number(b, metric);
            assert!((a - b).abs() <= 1e-4 * b.abs().max(1e-2), "{metric}: {a} and {b}");
        }
    }
    let kept: Vec<f64> = selected.iter().map(|line| number(line, "kept")).collect();
    assert!(kept.iter().any(|k| *k < 3.0), "{kept:?}");
}

#[test]
fn limit_option_of_rows_statement_caps_the_selection() {
    let scene = Scene::new();
    let rest = r#"
  rows D = B where number(answer) > 0, limit: 2
  rows E = D where number(answer) > 4
  train policy { minimize -mean(mean(logp(policy, roll), T), [D, G]) }
  log some: sum(mean(s, G) * 0 + 1, D), fewer: sum(mean(s, G) * 0 + 1, E),
    sum: sum(number(answer), D)
}
"#;
    for line in run(&scene, "limit", 2, rest) {
        assert_eq!(number(&line, "some"), 2.0);
        assert!(number(&line, "fewer") <= 2.0);
    }
}

#[test]
fn empty_selection_skips_the_update_and_warns() {
    let scene = Scene::new();
    let rest = KEPT.replace("number(answer) > 4", "number(answer) > 1000");
    let file = "none.rlhf";
    scene.write(file, &(head(2) + &rest));
    let ran = scene.train(&[file, "--out", "none"]);

    let message = "no row is left for an update of `train policy`, which is skipped";
    assert_eq!(ran.err.matches(message).count() + ran.out.matches(message).count(), 1, "{}", ran.err);
    for line in scene.metrics("none", "step") {
        assert_eq!(line["metrics"]["policy.loss"], Value::Null, "{line}");
        assert_eq!(number(&line, "kept"), 0.0);
        assert_eq!(number(&line, "kl"), 0.0);
    }

    let weights = |dir: &str| {
        let bytes = scene.bytes(&format!("{dir}/model.safetensors"));
        let file = safetensors::SafeTensors::deserialize(&bytes).expect("a checkpoint");
        let tensor = file.tensor("model.norm.weight").expect("the last norm");
        tensor.data().to_vec()
    };
    assert_eq!(weights("none/policy"), weights("model"));
}

#[test]
fn minibatch_sees_only_its_own_selected_rows() {
    let scene = Scene::new();
    let split = KEPT.replace(
        "train policy {",
        "train policy, minibatch: 1, shuffle: false {\n log here: sum(mean(s, G) * 0 + 1, D)",
    );
    for line in run(&scene, "cut", 2, &split) {
        // Minibatches without a selected row are skipped, and each of the others has exactly one.
        assert_eq!(number(&line, "here"), 1.0, "{line}");
    }
}

#[test]
fn per_response_prompts_are_sampled_independently() {
    let scene = Scene::new();
    let rest = r#"
  again = generate(policy, if roll.text == "never" then "a" else "b", temperature: 1)[U: ..6]
  more  = generate(policy, roll.text + "?", temperature: 1)[K: 2, V: ..6]
  gold  = answer(roll.text + "=", answer)[W: ..8]
  own   = logp(policy, again)
  of_gold = logp(policy, gold)
  train policy {
    minimize -mean(mean(logp(policy, again), U), [B, G]) - mean(mean(logp(policy, more), V), [B, G, K])
  }
  log again: mean(abs(own - again.logp)), count: count(len(again, U)), more: count(len(more, V)),
    gold: mean(of_gold)
}
"#;

    for line in run(&scene, "over", 2, rest) {
        assert_zero(&line, &["again"]);
        assert_eq!(number(&line, "count"), 12.0);
        assert_eq!(number(&line, "more"), 24.0);
        assert!(number(&line, "gold") < 0.0);
    }

    let samples = scene.lines("over/samples.jsonl");
    let samples_of =
        |call: &str| -> Vec<&Value> { samples.iter().filter(|s| s["call"] == call && s["iteration"] == 1).collect() };
    let again = samples_of("again");
    assert_eq!(again.len(), 12);
    let mut texts: Vec<&str> = again.iter().filter_map(|s| s["response"].as_str()).collect();
    texts.sort_unstable();
    texts.dedup();
    assert!(texts.len() > 10, "{texts:?}");

    let first = samples_of("roll");
    let second = samples_of("more");
    assert_eq!(second.len(), 24);
    for (i, sample) in second.iter().enumerate() {
        // Two samples to each of the four responses to a row.
        let parent = &first[i / 2];
        assert_eq!(sample["row"], parent["row"]);
        assert_eq!(sample["sample"], i % 8);
        let prompt = format!("{}?", parent["response"].as_str().expect("text"));
        assert_eq!(sample["prompt"], prompt);
    }
}

#[test]
fn rows_chosen_by_top_function_can_be_sampled_again() {
    let scene = Scene::new();
    let rest = r#"
  far  = top(question, B, by: number(answer), k: 2)
  more = generate(policy, far, temperature: 1)[K: 2, V: ..6]
  own  = logp(policy, more)
  c    = top(s, B, by: number(answer), k: 2)
  train policy, minibatch: 1 {
    lp = logp(policy, more)
    minimize -mean(mean(lp, V)) + 0.1 * mean(mean(logp(policy, roll), T))
    log live: sum(mean(lp - own, V) * 0 + 1)
  }
  log same: mean(abs(own - more.logp)), s: mean(c), top: mean(top(number(answer), B, by: number(answer), k: 1)) - max(number(answer))
}
"#;

    for line in run(&scene, "far", 2, rest) {
        assert_zero(&line, &["same", "top"]);
        // Of three minibatches two have a chosen row with two responses.
        assert!((number(&line, "live") - 4.0 / 3.0).abs() < 1e-9, "{line}");
    }

    let samples = scene.lines("far/samples.jsonl");
    let rows = |call: &str| -> Vec<u64> {
        let of_call = samples.iter().filter(|s| s["call"] == call && s["iteration"] == 1);
        of_call.filter_map(|s| s["row"].as_u64()).collect()
    };
    let batch_rows = rows("roll");
    let chosen_rows = rows("more");
    assert_eq!(chosen_rows.len(), 4);
    assert!(chosen_rows.iter().all(|row| batch_rows.contains(row)));
    assert_eq!((chosen_rows[0], chosen_rows[2]), (chosen_rows[1], chosen_rows[3]));

    let answers = scene.lines("sums.jsonl");
    let answer = |row: u64| -> u32 {
        let text = answers[row as usize]["answer"].as_str().expect("text");
        text.parse().expect("a sum")
    };
    let lowest_chosen = chosen_rows.iter().map(|r| answer(*r)).min();
    let highest_other = batch_rows.iter().filter(|r| !chosen_rows.contains(r)).map(|r| answer(*r)).max();
    assert!(lowest_chosen >= highest_other, "{chosen_rows:?} of {batch_rows:?}");
}

#[test]
fn reward_is_called_only_where_its_condition_holds() {
    let scene = Scene::with(&[("odd.py", "def odd(n):\n    assert n % 2 == 1\n    return n\n")]);
    let rest = r#"
  n = index(G) + number(answer)
  r = odd(n, where: n % 2 == 1)
  log gap: max(abs(r - n * (n % 2)))
}
reward odd(n: float) -> float = python("odd.py:odd")
"#;
    assert_zero(&run(&scene, "odd", 1, rest)[0], &["gap"]);
}

#[test]
fn stop_string_in_a_prefix_does_not_end_the_response() {
    let rest = r#"
  led = generate(policy, question, prefix: "a.b", stop: ".")[K: 4, U: ..9]
  log other: mean(not matches(led.text, "^a[.]b")), sampled: mean(sum(not led.given, U))
}
"#;
    let line = &run(&Scene::new(), "led", 1, rest)[0];
    assert_zero(line, &["other"]);
    assert!(number(line, "sampled") > 2.0);
}

#[test]
fn stop_string_may_begin_in_the_prefix() {
    let stops = Vec::from_iter(('a'..='z').map(|letter| format!("q{letter}")));
    let rest = format!(
        r#"
  led = generate(policy, question, prefix: "q", stop: {stops:?})[K: 16, U: ..6]
  hit = matches(led.text, "^q[a-z]")
  log hits: sum(hit), continued: sum(hit and len(led, U) > 2)
}}
"#
    );
    let line = &run(&Scene::new(), "led", 1, &rest)[0];
    assert_zero(line, &["continued"]);
    assert!(number(line, "hits") > 0.0);
}

#[test]
fn latest_function_gives_each_row_its_own_newest_entry() {
    let rest = r#"
  stamp = latest(seen.stamp, otherwise: -1)
  next seen = append(B, stamp: 100 * number(answer) + iteration)
  next expected = 100 * number(answer) + iteration
  log gap: max(abs(stamp - expected))
}
data seen = pool(size: 2, per: sums) { stamp: float }
state expected: float[sums] = -1
"#;
    run(&Scene::new(), "seen", 7, rest).iter().for_each(|line| assert_zero(line, &["gap"]));
}
