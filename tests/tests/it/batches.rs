//! The rows that a step reads and trains on, and values per row and per step, against closed-form numbers.

use rlhf_test_support::Scene;

/// The answers of `sums` are 2, 5, 5, 7, 6 and 19, those of `held` 3 and 16.
const ITEMS: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text, n: int from "answer" }
data held = jsonl("held.jsonl") { m: int from "answer" }
model policy = causal("./model", optim: adamw(1e-5))
"#;

fn assert_run_logs(scene: &Scene, program: &str, expected: &[(&str, &[f64])]) {
    scene.write("mine.rlhf", &format!("{ITEMS}{program}"));
    scene.train(&["mine.rlhf", "--out", "run"]);
    assert_metrics(scene, expected);
}

fn assert_metrics(scene: &Scene, expected: &[(&str, &[f64])]) {
    for (name, expected) in expected {
        let lines = scene.metrics("run", "step");
        let actual: Vec<f64> =
            lines.iter().filter_map(|line| line["metrics"][name].as_f64()).map(|x| (x * 1e4).round() / 1e4).collect();
        assert_eq!(&actual, expected, "{name}");
    }
}

#[test]
fn rounds_option_reads_rows_up_to_the_limit_and_advances_the_cursor() {
    let program = "step over sums[B: 2], iterations: 3, shuffle: false {
      gold = answer(question, answer)[T: ..8]
      old = logp(policy, gold)[V]
      rows D = B where n > 5, limit: 2, rounds: 2
      train policy over D {
        minimize -mean(logp(policy, gold))
        log kept: sum(n), off: max(abs(logp(policy, gold)[V] - old))
      }
      log read: sum(n)
    }";
    assert_run_logs(
        &Scene::new(),
        program,
        &[
            ("read", &[19.0, 25.0, 19.0]),
            ("kept", &[7.0, 25.0, 7.0]),
            ("D.rounds", &[2.0, 1.0, 2.0]),
            ("off", &[0.0; 3]),
        ],
    );
}

#[test]
fn where_clause_filters_rows_by_columns_and_states() {
    let program = "state seen: int[sums] = 0
    step over sums[B: 2] where n != 5 and seen < 1, held[C: 1], iterations: 4, shuffle: false {
      next seen = if n > 2 then 1 else 0
      log n: sum(n), m: sum(held.m)
    }";
    assert_run_logs(&Scene::new(), program, &[("n", &[9.0, 25.0, 4.0, 4.0]), ("m", &[3.0, 16.0, 3.0, 16.0])]);
}

#[test]
fn where_clause_with_too_few_rows_warns_once() {
    let scene = Scene::new();
    let program = "step over sums[B: 2] where n > 10, iterations: 2 { log n: sum(n) }";
    scene.write("mine.rlhf", &format!("{ITEMS}{program}"));
    let ran = scene.train(&["mine.rlhf", "--out", "run"]);
    assert_eq!(ran.err.matches("this condition").count(), 1, "{}", ran.err);
    assert_metrics(&scene, &[("n", &[38.0, 38.0])]);
}

#[test]
fn top_function_chooses_rows_of_a_rollout_and_minibatches_count_them() {
    let program = "step over sums[B: 6], held[C: 1], iterations: 1 {
      gold = answer(question, answer)[T: ..8]
      hard = top(gold, B, by: n, k: 4)
      size = len(hard, T)
      rows D = B where size > 2
      train policy, minibatch: 2 {
        minimize -mean(logp(policy, hard))
        log squared: count(size) ^ 2, others: count(m)
      }
      log long: sum(size, D), third: quantile(n, B, 0.7), mark: mean(number(question, otherwise: n))
    }";
    assert_run_logs(
        &Scene::new(),
        program,
        &[("squared", &[4.0]), ("others", &[1.0]), ("long", &[3.0]), ("third", &[6.5]), ("mark", &[7.3333])],
    );
}

#[test]
fn split_steps_keep_their_tokens_and_can_be_resampled() {
    let program = r#"step over sums[B: 2], iterations: 1 {
      gold = answer(question, "a\nbcd\nef\ng")[T: ..16]
      steps = split(gold, "\n")[S: ..3]
      whole = logp(policy, gold)
      each = logp(policy, steps)
      best = generate(policy, question, temperature: 0)[U: ..8]
      parts = split(best, "�")[P: ..3]
      on = generate(policy, parts, temperature: 0)[W: ..1]
      log off: max(abs(suffix_sum(sum(each, T), S) - suffix_sum(whole, T)) * (steps.step - shift(steps.step, T)))
      log ends: sum(at_last(chars(steps.text), T) * index(T)), before: sum(chars(steps.before))
      log again: max(abs(first(on.logp, W) - first(parts.logp, U))), parts: max(len(parts, P))
      log middle: mean(quantile(index(T), T, 0.25))
    }"#;
    assert_run_logs(
        &Scene::new(),
        program,
        &[
            ("off", &[0.0]),
            ("ends", &[2.0 * (2.0 + 4.0 * 5.0 + 4.0 * 10.0)]),
            ("before", &[16.0]),
            ("again", &[0.0]),
            ("parts", &[3.0]),
            ("middle", &[2.5]),
        ],
    );
}

#[test]
fn text_reward_of_the_wrong_type_gets_its_fallback_value() {
    let scene = Scene::new();
    scene.write("say.py", "def say(n):\n    return 'é' * n if n > 2 else 0\n");
    let program = r#"reward say(n: int) -> text = python("say.py:say", timeout: 60, otherwise: "?")
    step over sums[B: 2], iterations: 1, shuffle: false { log letters: sum(chars(say(n))) }"#;
    assert_run_logs(&scene, program, &[("letters", &[6.0])]);
}

#[test]
fn maths_equal_accepts_equivalent_notations() {
    let scene = Scene::new();
    let responses =
        ["0.5", r"50\%", r"So it is $\frac{2}{4}$.", r"\boxed{1/2}", "The answer is 0.5.", "12", r"\frac13", "no idea"];
    scene.write(
        "said.jsonl",
        &responses.map(|t| format!("{}\n", serde_json::json!({"t": t, "answer": r"\frac12"}))).concat(),
    );
    scene.write(
        "mine.rlhf",
        r#"data said = jsonl("said.jsonl") { t: text, answer: text }
    reward equal(t: text, answer: text) -> bool = python("std.maths:equal", timeout: 60, otherwise: 0)
    step over said[B: 1], epochs: 1, shuffle: false { log equal: sum(equal(t, answer)) }"#,
    );

    let python = std::env::var("RLHF_TOOLS_PYTHON").expect("./test sets it");
    let ran = scene.command(&["run", "mine.rlhf", "--out", "run"]).env("RLHF_PYTHON", python).output().unwrap();
    assert!(ran.status.success(), "{ran:?}");
    assert_metrics(&scene, &[("equal", &[1.0, 1.0, 1.0, 1.0, 1.0, 0.0, 0.0, 0.0])]);
}
