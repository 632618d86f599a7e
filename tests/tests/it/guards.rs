//! The warnings about a loss that need its batch. One program holds many cases, each with a rollout of its own.

use rlhf_test_support::Scene;

const HEAD: &str = r#"use std.grpo { group_relative }
use std.ppo { clipped }
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./model", optim: adamw(1e-5))
"#;
const TEAM: &str = r#"model worker = causal("./model", optim: adamw(1e-5))
env team(question: text) = agent("team.py:solve", turns: 4, timeout: 100, otherwise: 0)
"#;
const PLAY: &str = "generate({ planner: policy, worker: worker }, with: team(question))";
const OTHER_APART: &str = "place p on cluster(nodes: 1, gpus: 2) {
  roll on gpus(0, 1) { dp: 1 }
  other on gpus(0, 1) { dp: 1 }
  train policy on gpus(1, 2) { dp: 1 }
}
";

/// Terms to maximize, each with whether it is a mistake. `$` is the rollout, `LP` its live `logp` and `R` its reward.
struct Cases {
    code: &'static str,
    items: &'static str,
    call: &'static str,
    terms: &'static [(bool, &'static str)],
}

const ROLES: Cases = Cases {
    code: "R422",
    items: TEAM,
    call: PLAY,
    terms: &[
        (true, r#"if $.role == "worker" then clipped(exp(LP - $.logp), R) else 0"#),
        (true, "LP * R"),
        (false, r#"LP * (if $.role == "planner" then R else 0.1)"#),
        (false, "(if $.turn % 2 == 1 then 0 else LP * R) - 0.1 * (LP - $.logp) ^ 2"),
    ],
};

const BASELINES: Cases = Cases {
    code: "R423",
    items: "",
    call: "generate(policy, question, where: wanted)",
    terms: &[
        (true, "LP * (R - mean(R, G))"),
        (true, "LP * group_relative(R, G)"),
        (true, "LP * (R - mean(R))"),
        (true, "LP * (R - sum(if wanted then R else 0, G) / 3)"),
        (true, "LP * (R - mean(R, G, by: wanted)) / (std(R, G) + 1)"),
        (true, "LP * (mean(len($, T$), G) - len($, T$))"),
        (false, "LP * (R - mean(R, G, by: wanted))"),
        (false, "LP * (R - sum(if wanted then R else 0, G) / max(sum(wanted, G), 1))"),
        (false, "LP * (R - mean(R * len($, T$), G) / max(mean(len($, T$), G), 0.1))"),
        (false, "LP * (R - max(R, G))"),
        (false, "LP * (R - mean(if wanted then R else chars(tried.text), G))"),
    ],
};

const PREFIXES: Cases = Cases {
    code: "R424",
    items: "",
    call: r#"generate(policy, question, prefix: "abc", keep: if index(G) == 0 then 2 else 0)"#,
    terms: &[
        (true, "clipped(exp(LP - $.logp), R)"),
        (true, "exp(mean(LP - $.logp, T$)) * R"),
        (true, "stop(min(exp(LP - $.logp), 2)) * R * LP"),
        (true, "LP * R + (if $.given then LP else 0)"),
        (true, "if $.given then LP * R else 0"),
        (true, "if index(T$) >= 1 then LP * R else 0"),
        (false, "(if index(T$) >= 2 then LP * R else 0) + 0.1 * LP"),
        (false, "if $.given then LP else LP * R"),
        (false, "LP * (if $.given then 1 else R)"),
        (false, "if index(G) == 0 then LP else LP * R"),
        (false, "if $.given then exp(LP) * R else LP * R"),
        (false, "sum(LP, T$) / len($, T$)"),
    ],
};

#[test]
fn role_guard_finds_a_policy_gradient_on_another_model() {
    assert_warnings(&ROLES, "", &[]);
}

#[test]
fn baseline_guard_finds_skipped_responses() {
    assert_warnings(&BASELINES, "", &[]);
}

#[test]
fn prefix_guard_distinguishes_a_policy_gradient_from_sft() {
    assert_warnings(&PREFIXES, "", &[]);
}

#[test]
fn slow_guards_agree_on_other_layouts_and_on_selected_rows() {
    assert_warnings(&ROLES, "", &["--plan", "apart.plan"]);
    assert_warnings(&BASELINES, "", &["--plan", "apart.plan"]);
    assert_warnings(&PREFIXES, " over D, minibatch: 1", &["--layout", "d3"]);
}

#[test]
fn role_guard_finds_a_whole_loss_on_another_model_and_can_be_allowed() {
    let step = format!(
        r#"step over sums[B: 2], iterations: 2 {{
  play = {PLAY}[T: ..12]
  // allow(R422): the planner imitates the worker
  train policy {{ minimize -mean(if play.role == "worker" then logp(policy, play) else 0) }}
  train worker {{ minimize -mean(if play.role == "planner" then logp(worker, play) else 0) }}
}}"#
    );
    let messages = warnings(&run(&format!("{TEAM}{step}"), &[]), "R422");
    assert_eq!(
        messages,
        [r#"`worker` is trained on tokens of `play` that another model sampled, in the role "planner""#]
    );
}

#[test]
fn baseline_guard_checks_an_untrained_rollout_or_reports_skipping_it() {
    let program = r#"reward size(response: text) -> float = command("sed s/.*/1/", timeout: 100, otherwise: 0)
step over sums[B: 2], iterations: 1 {
  roll = generate(policy, question)[G: 3, T: ..4]
  other = generate(policy, question, where: index(G) < 2)[G, U: ..4]
  baseline = mean(size(other.text), G)
  train policy { minimize -mean(logp(policy, roll) * (chars(roll.text) - baseline)) }
}"#;
    let messages = warnings(&run(program, &[]), "R423");
    assert_eq!(
        messages,
        ["the `mean` along `G` counts responses of `other` that `where:` skipped: 1 of 3 in one group"]
    );

    let apart = run(program, &["--plan", "other-apart.plan"]).lines("run/diagnostics.jsonl");
    let expected = "this loss is not checked for R423: the plan keeps `other` on other ranks";
    assert!(apart.iter().any(|line| line["message"] == expected), "{apart:?}");
}

#[test]
fn drift_excludes_prefix_tokens() {
    let step = r#"step over sums[B: 4], iterations: 1 {
  roll = generate(policy, question, prefix: "abc")[G: 4, T: ..8]
  train policy { minimize -mean(if roll.given then 0 else logp(policy, roll) * chars(roll.text)) }
}"#;
    let drift = run(step, &[]).metrics("run", "step")[0]["metrics"]["policy.drift"].as_f64().unwrap();
    assert!(drift < 1e-4, "{drift}");
}

/// Asserts one warning in two iterations for each mistake, and no other.
fn assert_warnings(cases: &Cases, train_options: &str, flags: &[&str]) {
    let mut calls = String::new();
    let mut loss = String::new();
    for (index, (_, term)) in cases.terms.iter().enumerate() {
        calls += &format!("  c{index} = {}[G, T{index}: ..8]\n  r{index} = 1 + chars(c{index}.text)\n", cases.call);
        let term = term
            .replace("LP", "logp(policy, $)")
            .replace('R', &format!("r{index}"))
            .replace("T$", &format!("T{index}"));
        loss += &format!(" - mean({})", term.replace('$', &format!("c{index}")));
    }
    let program = format!(
        "{}step over sums[B: 3], iterations: 2 {{
  tried = generate(policy, question)[G: 3, U: ..2]
  wanted = index(G) < 2
  rows D = B where index(B) > 0
{calls}  train policy{train_options} {{ minimize {loss} }}
}}",
        cases.items
    );

    let messages = warnings(&run(&program, flags), cases.code);
    for (index, (is_mistake, term)) in cases.terms.iter().enumerate() {
        let count = messages.iter().filter(|message| message.contains(&format!("`c{index}`"))).count();
        assert_eq!(count, usize::from(*is_mistake), "{term} with {flags:?}: {messages:#?}");
    }
}

fn run(program: &str, flags: &[&str]) -> Scene {
    let scene = Scene::with(&[
        ("p.rlhf", &format!("{HEAD}{program}\n")),
        ("team.py", include_str!("../../methods/team.py")),
        ("other-apart.plan", OTHER_APART),
        ("apart.plan", "place p on cluster(nodes: 1, gpus: 3) {\n  train policy on gpus(1, 3) { pp: 2 }\n}\n"),
    ]);
    scene.train(&[&["p.rlhf", "--out", "run", "--no-save"], flags].concat());
    scene
}

fn warnings(scene: &Scene, code: &str) -> Vec<String> {
    let lines = scene.lines("run/diagnostics.jsonl").into_iter().filter(|line| line["code"] == code);
    lines.map(|line| line["message"].as_str().unwrap().into()).collect()
}
