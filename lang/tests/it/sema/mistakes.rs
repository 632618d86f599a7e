//! The general checks (ranges, patterns, the trial of the loss) on variants of one program, wrong ones and right ones.

use rlhf_lang::diag::Level;

use super::check;

const PROGRAM: &str = r#"use std.grpo { soft_overlong }
use std.ppo { clipped }
data d = jsonl("d.jsonl") { question: text, answer: text }
model policy = causal("model", optim: adamw(lr: cosine(1e-6, 5)))
step over d[B: 4], iterations: 40 {
  roll = generate(policy, chat(question))[G: 8, T: ..64]
  said = extract(roll.text, "(yes|no)")
  form = matches(roll.text, "so")
  penalty = if roll.finished then 0 else 0.5
  r = (if form and said == answer then 1 else 0) + soft_overlong(len(roll, T), 64, 16) - penalty
  adv = r - mean(r, G)
  rows D = B where std(r, G) > 0
  train policy over D {
    gain = clipped(exp(logp(policy, roll) - roll.logp), adv)
    minimize mean(-gain)
  }
}
"#;

/// A text of the program, its replacement, and the codes of the warnings.
#[rustfmt::skip]
const VARIANTS: &[(&str, &str, &str)] = &[
    ("cosine(1e-6, 5)", "linear(1e-6, 40)", ""),
    ("cosine(1e-6, 5)", "cosine(1e-6, 500)", "M143"),
    ("cosine(1e-6, 5)", "warmup(1e-6, 500)", "M143"),
    ("cosine(1e-6, 5)", "1e-6 * (1 - iteration / 30)", "M143"),
    ("cosine(1e-6, 5)", "1e-6 * (1 - iteration / 41)", ""),
    ("std(r, G) > 0", "mean(r, G) > 0 or 1 > mean(r, G)", "M143"),
    ("std(r, G) > 0", "mean(r, G) > 0 and 1 > mean(r, G)", ""),
    ("if roll.finished", "if words(roll.text) < 300", "M143"),
    ("\"so\"", "\"[ANSWER]\"", "M144"),
    ("matches(roll.text, \"so\")", "matches(lower(roll.text), \"is [A-D]\")", "M144"),
    ("matches(roll.text, \"so\")", "matches(lower(roll.text), \"(?i)is [A-D]\")", ""),
    ("matches(roll.text, \"so\")", "starts_with(\"So\", roll.text)", "M144"),
    ("r - mean(r, G)", "sum(1, G, upto: -r) - 2.5", "M145"),
    ("r - mean(r, G)", "sum(1, G, upto: r) - 2.5", ""),
    ("std(r, G) > 0", "sum(if said == answer then 1 else 0, G) == 3", ""),
    ("64, 16", "2048, 512", "M143"),
    ("if roll.finished", "if len(roll, T) <= 64", "M143"),
    ("if roll.finished", "if len(roll, T) < 64", ""),
    ("if roll.finished", "if roll.finished or iteration % 50 == 0", "M143"),
    ("if roll.finished", "if mean(roll.logp, T) > 0.5", "M143"),
    ("std(r, G) > 0", "std(r, G) >= 0", "M143"),
    ("std(r, G) > 0", "mean(r, G) > 50", "M143"),
    ("\"so\"", "\"<think>.*</think>\"", "M144"),
    ("\"so\"", "\"(?s)<think>.*</think>\"", ""),
    ("\"so\"", r#"r"\boxed\{""#, "M144"),
    ("\"so\"", r#"r"\\boxed\{""#, ""),
    ("\"so\"", "\"$[0-9]+\"", "M144"),
    ("\"so\"", "\"[0-9]*\"", "M144"),
    ("(yes|no)", "[yes|no]", "M144"),
    ("(yes|no)", "is (.*?)", "M144"),
    ("(yes|no)", "([0-9])+", "M144"),
    ("form and", "form and said != \"Yes\" and", "M144"),
    ("matches(roll.text, \"so\")", "contains(lower(roll.text), \"So\")", "M144"),
    ("matches(roll.text, \"so\")", "contains(roll.text, \"a.*b\")", "M144"),
    ("std(r, G) > 0", "std(r, G) == 0", "M145"),
    ("std(r, G) > 0", "mean(r, G) < 0.5", ""),
    ("then 1 else 0", "then 0 else 1", "M145"),
    ("said == answer", "said != answer", "M145"),
    ("r - mean(r, G)", "mean(r, G) - r", "M145"),
    ("r - mean(r, G)", "mean(r, G)", "M145"),
    ("+ soft_overlong", "- soft_overlong", "M145"),
    ("- penalty", "+ penalty", "M145"),
    ("- penalty", "+ chars(roll.text) * penalty", ""),
    ("-gain", "0.01 * entropy(policy, roll) - gain", "M145"),
    ("-gain", "-0.01 * entropy(policy, roll) - gain", ""),
    ("-gain", "0.01 * len(roll, T) - gain", "M126"),
    ("adv)", "adv, 0.8, hi: 1.28)", "M129"),
    ("adv)", "adv, 0.2, hi: 0.28)", ""),
    ("-gain", "mean(gain, T, by: adv) - gain", "E025"),
    ("-gain", "-gain * exp(mean(stop(gain)))", ""),
];

const PREFIX_RFT: &str = include_str!("../../../../tests/stored/programs/prefix_rft.rlhf");

#[rustfmt::skip]
const PREFIX_VARIANTS: &[(&str, &str, &str)] = &[
    ("prefix: demo,", "prefix: demo, where: cut > 1,", ""),
    ("prefix: demo,", "", "E016"),
    ("if index(G) == 0 then cut else 0", "0.5", "E018"),
    ("prefix: demo,", "prefix: chat(question),", "E017"),
    ("prefix: demo,", "prefix: demo, where: index(W) > 1,", "E037"),
    ("roll = generate(policy,", "roll = generate({ a: policy },", "E033"),
    ("floor(len(demo, W) * (0.05 + 0.9 * uniform(B)))", "latest(sums.answer)", "E017"),
];

#[test]
fn lints_report_exactly_the_expected_codes_per_variant() {
    assert_codes(PROGRAM, VARIANTS);
}

#[test]
fn misused_prefixes_conditions_and_roles_are_refused() {
    assert_codes(PREFIX_RFT, PREFIX_VARIANTS);
    let rema = include_str!("../../../../tests/methods/rema.rlhf");
    let misspelt = ("\"planner\" then clipped", "\"planer\" then clipped", "M144");
    let rescored = ("exp(logp(worker, play) - play.logp)", "exp(logp(worker, play) - stop(logp(worker, play)))", "");
    assert_codes(rema, &[misspelt, rescored]);
}

#[test]
fn stale_ratio_lint_accepts_a_regression_on_rewards() {
    let program =
        PROGRAM.replace("over D {", "over D, epochs: 2 {").replace("chat(question))", "chat(question), stale: 1)");
    for (gain, warns) in [
        ("-((adv - 0.1 * X) ^ 2)", false),
        ("-0.5 * (adv - X) * (adv - X)", false),
        ("-var(adv - X, G)", false),
        ("-((adv - sum(logp(policy, roll), T)) ^ 2)", false),
        ("adv * X - (adv - X) ^ 2", true),
        ("adv * X", true),
        ("(adv * X) ^ 2", true),
    ] {
        let gain = gain.replace('X', "sum(logp(policy, roll) - roll.logp, T)");
        let diagnostics =
            check(&program.replace("clipped(exp(logp(policy, roll) - roll.logp), adv)", &gain), &[]).diagnostics;
        assert!(diagnostics.iter().all(|d| d.level != Level::Error), "{gain}: {diagnostics:?}");
        assert_eq!(diagnostics.iter().any(|d| d.code == "M111" || d.code == "M141"), warns, "{gain}");
    }
}

#[test]
fn stale_weight_lint_needs_a_ratio_that_multiplies_the_advantage() {
    let bindings = "old = logp(policy, roll)\n  ref = logp(anchor, roll)\n  weight = exp(old - roll.logp)\n  rows D";
    let program = PROGRAM
        .replace(
            "{ clipped }",
            "{ cispo, clipped, decoupled, dppo, dro, gmpo, masked_weight, sapo, vespo }\nuse std.kl { k3 }",
        )
        .replace("step over", "model anchor = frozen(policy)\nstep over")
        .replace("chat(question))", "chat(question), stale: 1)")
        .replace("rows D", bindings)
        .replace("gain =", "lp = logp(policy, roll)\n    gain =");
    for (gain, warns) in [
        ("clipped(exp(lp - old), adv - 0.1 * (roll.logp - ref))", true),
        ("clipped(exp(lp - old), adv - 0.1 * k3(roll.logp, ref))", true),
        ("clipped(exp(lp - old), adv) - 0.1 * (lp - roll.logp) ^ 2", true),
        ("lp * adv - 0.1 * k3(lp, roll.logp)", true),
        ("lp * adv - 0.1 * weight * k3(lp, ref)", true),
        ("lp * adv * exp(roll.logp)", true),
        ("(lp - roll.logp) * adv", true),
        ("if weight < 2 then lp * adv else 0", true),
        ("clipped(exp(lp - roll.logp), adv - 0.1 * (roll.logp - ref))", false),
        ("min(weight, 2) * lp * adv", false),
        ("adv * exp(lp) / exp(roll.logp)", false),
        ("if adv > 0 then exp(-(roll.logp - lp)) else 0", false),
        ("masked_weight(old, roll.logp) * lp * adv", false),
        ("decoupled(lp, old, roll.logp, adv)", false),
        ("cispo(exp(lp - roll.logp), adv, lp)", false),
        ("sapo(exp(lp - roll.logp), adv)", false),
        ("gmpo(lp, roll.logp, adv, T)", false),
        ("vespo(lp, roll.logp, adv, T)", false),
        ("dppo(lp, roll.logp, adv)", false),
        ("dro(lp, roll.logp, adv)", false),
    ] {
        let diagnostics =
            check(&program.replace("clipped(exp(logp(policy, roll) - roll.logp), adv)", gain), &[]).diagnostics;
        assert!(diagnostics.iter().all(|d| d.level != Level::Error), "{gain}: {diagnostics:?}");
        assert_eq!(diagnostics.iter().any(|d| d.code == "M141"), warns, "{gain}");
    }
}

#[test]
fn end_option_of_answer_verb_must_be_a_boolean() {
    let variants = [(")[W:", ", end: false)[W:", ""), (")[W:", ", end: 0)[W:", "E017")];
    assert_codes(PREFIX_RFT, &variants);
}

#[test]
fn name_used_after_its_train_block_points_at_its_binding() {
    let program =
        include_str!("../../../../algorithms/grpo.rlhf").replace("log reward:", "log cost: mean(loss), reward:");
    let diagnostics = check(&program, &[]).diagnostics;

    let error = diagnostics.iter().find(|diagnostic| diagnostic.code == "E010").expect("`loss` is unknown");
    assert_eq!(Some(error.labels[1].span.lo as usize), program.find("loss ="));
}

fn assert_codes(program: &str, variants: &[(&str, &str, &str)]) {
    let wrong = variants.iter().filter_map(|(old, new, expected)| {
        assert!(program.contains(old), "{old}");
        let diagnostics = check(&program.replace(old, new), &[]).diagnostics;
        let codes =
            Vec::from_iter(diagnostics.iter().filter(|d| d.level != Level::Hint).map(|d| d.code.as_str())).join(" ");
        (codes != *expected).then(|| format!("{new}: {codes}"))
    });
    assert_eq!(Vec::from_iter(wrong), [""; 0]);
}
