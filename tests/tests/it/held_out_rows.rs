//! Held-out rows whose prompts are in the training data.

use rlhf_test_support::Scene;

const PROGRAM: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
data held = jsonl("held.jsonl") { question: text, answer: text }
model policy = causal("./model", optim: adamw(1e-4))
step over sums[B: 2] where answer != "19", iterations: 1 {
  demo = answer(question, answer)[T: ..4]
  train policy { minimize -mean(logp(policy, demo)) }
}
eval every 1 over held {
  gold = answer(question, answer)[S: ..4]
  lp   = logp(policy, gold)
  log loss: -mean(lp), total: sum(number(answer))
}
"#;

/// A scene whose held-out rows have these questions, with the answers 1, 10, 100 and so on.
fn scene(program: &str, questions: &[&str]) -> Scene {
    let row = |(question, power)| format!("{{\"question\": \"{question}\", \"answer\": \"{}\"}}\n", 10_u32.pow(power));
    Scene::with(&[("p.rlhf", program), ("held.jsonl", &String::from_iter(questions.iter().zip(0..).map(row)))])
}

fn totals(scene: &Scene) -> Vec<f64> {
    scene.metrics("run", "eval").iter().map(|line| line["metrics"]["total"].as_f64().unwrap()).collect()
}

#[test]
fn evaluation_leaves_out_trained_prompts_on_every_rank() {
    // The step's filter skips the training row of the third question.
    let scene = scene(PROGRAM, &["1 + 1 =", "9 + 9 =", "12 + 7 =", "2 + 3 ="]);
    let ran = scene.train(&["p.rlhf", "--out", "run", "--layout", "d2"]);

    assert_eq!(totals(&scene), [110.0, 110.0]);
    assert!((ran.out + &ran.err).contains("2 of 4 rows of `held`"));
}

#[test]
fn run_stops_if_all_held_out_prompts_are_trained_unless_it_allows_that() {
    let scene = scene(PROGRAM, &["1 + 1 =", "2 + 3 ="]);
    for verb in ["check", "run"] {
        let ran = scene.rlhf(&[verb, "p.rlhf"]);
        let output = ran.out + &ran.err;
        assert!(ran.code != 0 && output.contains("M118") && output.contains("held=0.1"), "{output}");
    }

    scene.write("p.rlhf", &PROGRAM.replace("eval every", "// allow(M118): it measures memorisation\neval every"));
    assert_eq!(scene.rlhf(&["check", "p.rlhf"]).code, 0);
    scene.train(&["p.rlhf", "--out", "run"]);
    assert_eq!(totals(&scene), [11.0, 11.0]);
}
