//! `rlhf eval`: values and gradients against closed forms, and what it says of a wrong expression.

use std::sync::Mutex;

use rlhf_test_support::Scene;
use rlhf_test_support::losses;
use serde_json::{Value, json};

fn eval(words: &[&str]) -> Value {
    let scene = Scene::new();
    let args: Vec<&str> = ["eval"].iter().chain(words).copied().collect();
    let ran = scene.rlhf(&args);
    assert_eq!(ran.code, 0, "{}{}", ran.out, ran.err);
    serde_json::from_str(&ran.out).unwrap_or_else(|e| panic!("{e}: {}", ran.out))
}

/// Asserts that two nested lists have the same shape and nearly equal numbers.
fn assert_close(actual: &Value, expected: &Value) {
    match (actual, expected) {
        (Value::Array(a), Value::Array(b)) if a.len() == b.len() => {
            a.iter().zip(b).for_each(|(a, b)| assert_close(a, b));
        }
        (Value::Number(a), Value::Number(b)) => {
            let a = a.as_f64().expect("finite");
            let b = b.as_f64().expect("finite");
            assert!((a - b).abs() < 1e-9 * b.abs().max(1.0), "{a} instead of {b}");
        }
        _ => panic!("{actual} instead of {expected}"),
    }
}

#[test]
fn mean_of_ragged_rows_averages_by_token_or_by_response() {
    let x = "x[B, T]=[[1, 2, 3], [10]]";
    assert_close(&eval(&["mean(x)", "--let", x]), &4.0.into());
    let actual = eval(&["mean(mean(x, T), B)", "--let", x, "--grad", "x"]);
    assert_close(&actual["value"], &6.0.into());
    let sixth = 1.0 / 6.0;
    assert_close(&actual["grad"], &serde_json::json!([[sixth, sixth, sixth], [0.5]]));
}

#[test]
fn clipped_surrogate_has_no_gradient_outside_the_clip_range() {
    let words = [
        "sum(clipped(exp(lp - old), adv, 0.2))",
        "--use",
        "std.ppo",
        "--let",
        "lp[B]=[0.5, 0.1, -0.5, -0.5]",
        "--let",
        "old[B]=[0, 0, 0, 0]",
        "--let",
        "adv[B]=[1, 1, 1, -1]",
        "--grad",
        "lp",
    ];
    let actual = eval(&words);
    let up = 0.1f64.exp();
    let down = (-0.5f64).exp();
    assert_close(&actual["value"], &(1.2 + up + down - 0.8).into());
    assert_close(&actual["grad"], &serde_json::json!([0.0, up, down, 0.0]));
}

#[test]
fn k3_value_and_gradient_match_the_formula() {
    let words =
        ["mean(k3(p, q))", "--use", "std.kl", "--let", "p[B]=[-1, -2]", "--let", "q[B]=[-1.5, -1]", "--grad", "p"];
    let actual = eval(&words);
    let k3 = |x: f64| x.exp() - x - 1.0;
    assert_close(&actual["value"], &((k3(-0.5) + k3(1.0)) / 2.0).into());
    let gradient = |x: f64| (1.0 - x.exp()) / 2.0;
    assert_close(&actual["grad"], &serde_json::json!([gradient(-0.5), gradient(1.0)]));
}

#[test]
fn group_relative_advantage_centres_and_scales_each_group() {
    let words = ["group_relative(r, G)", "--use", "std.grpo", "--let", "r[B, G]=[[1, 0], [2, 2]]"];
    let std = 0.5f64.sqrt();
    let a = 0.5 / (std + 1e-4);
    assert_close(&eval(&words), &serde_json::json!([[a, -a], [0.0, 0.0]]));
}

#[test]
fn suffix_sum_decays_along_each_response() {
    let words = ["suffix_sum(x, T, decay: 0.5)", "--let", "x[B, T]=[[1, 2, 4], [8]]"];
    assert_close(&eval(&words), &serde_json::json!([[3.0, 4.0, 4.0], [8.0]]));
    let words = ["sum(suffix_sum(x, T, decay: 0.5))", "--let", "x[B, T]=[[1, 2, 4], [8]]", "--grad", "x"];
    let grad = &eval(&words)["grad"];
    assert_close(grad, &serde_json::json!([[1.0, 1.5, 1.75], [1.0]]));
}

#[test]
fn eval_accepts_text_inputs() {
    let words = [
        "if last_number(t) == number(a) then 1 else 0",
        "--let",
        "t[B]=[\"it is 5.\", \"none\"]",
        "--let",
        "a[B]=[\"5\", \"5\"]",
    ];
    assert_close(&eval(&words), &serde_json::json!([1, 0]));
}

#[test]
fn eval_error_shows_the_expression() {
    let scene = Scene::new();
    for (words, messages) in [
        (vec!["mean(lpp)", "--let", "lp[B]=[1, 2]"], vec!["no `lpp`", "`lp`", "mean(lpp)"]),
        (vec!["mean(lp, T)", "--let", "lp[B]=[1, 2]"], vec!["T", "mean(lp, T)"]),
        (vec!["mean(lp", "--let", "lp[B]=[1, 2]"], vec!["mean(lp"]),
        (vec!["k3(a, a)", "--let", "a=1"], vec!["`k3`", "std.kl", "k3(a, a)"]),
        (vec!["a", "--let", "a=1", "--use", "std.klo"], vec!["std.klo", "std.kl"]),
        (vec!["lp", "--let", "lp[B]=[1, 2]", "--grad", "lp"], vec!["lp"]),
    ] {
        let args: Vec<&str> = ["eval"].iter().chain(&words).copied().collect();
        let ran = scene.rlhf(&args);
        assert_eq!(ran.code, 1, "{words:?}: {}{}", ran.out, ran.err);
        for word in messages {
            assert!(ran.err.contains(word), "`{word}` of {words:?}: {}", ran.err);
        }
    }
}

#[test]
fn grad_flag_with_an_unknown_input_lists_the_inputs() {
    let scene = Scene::new();
    let ran = scene.rlhf(&["eval", "a + b", "--let", "a=1", "--let", "b=2", "--grad", "c"]);
    assert_eq!(ran.code, 2);
    assert!(ran.err.contains("`--grad c` names no input"), "{}", ran.err);
    assert!(ran.err.contains("inputs: a, b"), "{}", ran.err);
}

#[test]
fn grad_flag_refuses_non_numeric_values() {
    let scene = Scene::new();
    for (expression, message) in [
        ("x > 1", "a gradient needs a scalar, and this is bool"),
        ("x * [1", "x * [1"),
        ("name", "a gradient needs a scalar, and this is text"),
    ] {
        let ran = scene.rlhf(&["eval", expression, "--let", "x=2", "--let", "name=ann", "--grad", "x"]);
        assert_eq!(ran.code, 1, "{}{}", ran.out, ran.err);
        assert!(ran.err.contains(message), "{}", ran.err);
    }

    let ran = scene.rlhf(&["eval", "x", "--let", "x=2", "--let", "name=ann", "--grad", "name"]);
    assert_eq!(ran.code, 1);
    assert!(ran.err.contains("`name` holds text"), "{}", ran.err);
}

/// Evaluates one case with `rlhf eval`, and compares its value and gradients with the fixture.
fn assert_case_matches(scene: &Scene, fixture: &Value, case: &losses::Case) {
    let mut words = vec!["eval".to_string(), case.program.into()];
    for module in case.uses {
        words.extend(["--use".into(), module.to_string()]);
    }
    for input in losses::inputs(fixture, case) {
        let binding = format!("{}[{}]={}", input.name, input.axes.join(","), input.data);
        words.extend(["--let".into(), binding]);
    }
    for by in case.by {
        words.extend(["--grad".into(), by.to_string()]);
    }

    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let ran = scene.rlhf(&words);
    assert_eq!(ran.code, 0, "{}: {}{}", case.path, ran.out, ran.err);

    let actual: Value = serde_json::from_str(&ran.out).expect("JSON");
    let expected = losses::expected(fixture, case);
    let (value, gradients) = match case.by {
        [] => (actual, vec![]),
        [_] => (actual["value"].clone(), vec![actual["grad"].clone()]),
        by => {
            let gradients = by.iter().map(|b| actual["grad"][*b].clone());
            (actual["value"].clone(), gradients.collect())
        }
    };

    losses::assert_close(case.path, &value, &expected.value);
    for (gradient, (by, theirs)) in gradients.iter().zip(&expected.gradients) {
        losses::assert_close(&format!("{} by {by}", case.path), gradient, theirs);
    }
    if let Some(norm) = expected.norm {
        let ours = losses::logits_norm(fixture, &gradients);
        losses::assert_close(case.path, &json!(ours), &json!(norm));
    }
}

#[test]
fn slow_eval_losses_and_gradients_match_trl_and_openrlhf() {
    let fixture = losses::fixture();
    let scene = Scene::new();
    let cases = Mutex::new(losses::CASES.iter());
    // Each case is a process, and two run at a time.
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                loop {
                    let case = cases.lock().expect("no case panics with the lock").next();
                    match case {
                        Some(case) => assert_case_matches(&scene, &fixture, case),
                        None => break,
                    }
                }
            });
        }
    });
}
