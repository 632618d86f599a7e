//! The trial of a loss (M145) on each kind of slip in several spellings, and on right programs that resemble them.

use super::{check, messages};

const PROGRAM: &str = r#"use std.advantage { gae, whiten }
use std.grpo { group_relative }
use std.kl { full_jsd, full_kl, k3 }
use std.ppo { clipped, value_loss }
data d = jsonl("d.jsonl") { q: text, a: text, b: text }
reward f(t: text) -> float = python("f.py:f", timeout: 9, otherwise: 0)
reward g(t: text) -> bool = python("f.py:g", timeout: 9, otherwise: 0)
env game() = python("f.py:Game", turns: 3, timeout: 9, otherwise: 0)
model policy = causal("model", optim: adamw(lr: 1e-6))
model rival = causal("other", optim: adamw(lr: 1e-6))
model anchor = frozen(policy)
model twin = causal("model")
model judge = scalar("judge", per: response)
model critic = scalar("judge", per: token, optim: adamw(lr: 1e-6))
step over d[B: 4], iterations: 40 {
  roll = generate(policy, chat(q)WITH)[G: 4, T: ..64]
  BODY
}
"#;
const SURROGATE: &str = "clipped(exp(logp(policy, roll) - roll.logp), adv)";

const REWARDS: &[&str] = &[
    "r = if contains(roll.text, a) then 1 else 0",
    "r = if abs(last_number(roll.text) - number(a)) < 0.01 then 1 else -1",
    "r = if matches(roll.text, \"[0-9]\") then 1 else 0",
    "r = f(roll.text)",
    "r = if g(roll.text) then 1 else 0",
    "r = score(judge, roll)",
    "r = roll.reward",
    "r = sum(1, G, by: last_number(roll.text)) / 4",
    "r = f(roll.text) + (if matches(roll.text, \"so\") then 0.1 else 0)",
    "r = f(roll.text) - (if matches(roll.text, \"sorry\") then 0.1 else 0) - 0.001 * chars(roll.text)",
    "r = f(roll.text) - 0.01 * len(roll, T) - (if roll.finished then 0 else 1)",
    "r = (if roll.text == a then 1 else 0) - f(roll.text)",
    "s = score(judge, roll); r = s + 0.1 * f(roll.text)",
    "again = generate(policy, chat(roll, \"Sure?\"))[U: ..8]; r = if again.text == a then 1 else 0",
    "mark = generate(twin, chat(roll.text))[U: ..8]; r = last_number(mark.text, otherwise: 0)",
];

/// The warnings about the mathematics of a step. `; ` separates statements, and `adv` gets a default loss.
fn warnings(body: &str) -> String {
    let over = if body.contains("rows D") { " over D" } else { "" };
    let mut body = body.replace("; ", "\n");
    if !body.contains("train policy") {
        body += &format!("\ntrain policy{over} {{ minimize -mean({SURROGATE}) }}");
    }
    let with = if body.contains("reward") { ", with: game()" } else { "" };
    let mut compiled = check(&PROGRAM.replace("WITH", with).replace("BODY", &body), &[]);
    compiled.diagnostics.retain(|d| !["L001", "L002", "L003"].contains(&&*d.code));
    messages(&compiled)
}

/// Checks each case after each opening. A case is a body and a substring of its warning, or `""` if it is correct.
fn assert_cases(openings: &[&str], cases: &[(&str, &str)]) {
    let mut failures = String::new();
    for opening in openings {
        for (body, expected) in cases {
            let actual = warnings(&format!("{opening}; {body}"));
            if !actual.contains(expected) || actual.is_empty() != expected.is_empty() {
                failures += &format!("{opening}; {body}\n  expected {expected:?}, found {actual:?}\n");
            }
        }
    }
    assert!(failures.is_empty(), "{failures}");
}

#[test]
fn trial_finds_sign_and_filter_mistakes_for_every_kind_of_reward() {
    let cases = [
        ("adv = r - mean(r, G)", ""),
        ("adv = group_relative(r, G); rows D = B where std(r, G) > 0", ""),
        ("adv = mean(r, G) - r", "less likely"),
        ("adv = (mean(r) - r) / (std(r) + 1e-6)", "less likely"),
        ("v = value(critic, roll); adv = v - r", "less likely"),
        ("adv = -group_relative(r, G)", "less likely"),
        ("adv = r + mean(r, G)", "adds the group's mean"),
        ("adv = mean(r, G)", "no more likely"),
        ("adv = r - mean(r, G, by: r)", "no more likely"),
        ("adv = r - mean(r, G); rows D = B where std(r, G) == 0", "no more likely"),
        ("adv = r - mean(r, G); rows D = B where std(r, G) < 1e-6", "no more likely"),
        ("adv = group_relative(r, G); rows D = B where max(r, G) == min(r, G)", "no more likely"),
        ("train policy { minimize mean(logp(policy, roll) * (r - mean(r, G))) }", "less likely"),
        ("best = top(roll, G, by: r, k: 2); train policy { minimize -mean(logp(policy, best)) }", ""),
        ("adv = prefix_sum(at_last(r - mean(r, G), T), T)", "only the last token"),
    ];
    assert_cases(REWARDS, &cases);
}

#[test]
fn trial_counts_all_numbers_and_only_true_booleans() {
    let cases = [
        ("adv = r - (sum(r, G) - r) / (count(r, G) - 1)", ""),
        ("adv = (sum(r, G) - r) / (count(r, G) - 1) - r", "less likely"),
        ("adv = (r - mean(r, G)) * (count(index(G), G) - 3.5)", ""),
        ("adv = (r - mean(r, G)) * (count(r > 0.5, G) + count(r < 0.5, G) - 5)", "less likely"),
        ("adv = (r - mean(r, G)) * (count(index(G), G, by: index(G)) - 0.5)", ""),
        ("adv = (r - mean(r, G)) * (count(r > 0.5, G, by: r) * count(r < 0.5, G, by: r) - 0.5)", "less likely"),
    ];
    assert_cases(&REWARDS[..1], &cases);
}

#[test]
fn trial_continues_past_the_spread_of_equal_outputs() {
    let loss = |sign: &str| {
        let terms = "mean(lp * (r - mean(r, G))) + mean(std(lp, G))";
        format!("train policy {{ lp = sum(logp(policy, roll), T); minimize {sign}{terms} }}")
    };
    assert_cases(&REWARDS[..1], &[(&loss("-"), ""), (&loss(""), "less likely")]);
}

#[test]
fn trial_accepts_costs_opponents_and_thresholds() {
    let right = [
        "adv = group_relative(-r, G)",
        "adv = group_relative(1 - r, G)",
        "adv = group_relative(if roll.text == a then r / 10 else 0.2, G)",
        "adv = group_relative(if roll.text == a and r > 5 then 1 else 0, G)",
        "adv = group_relative(if roll.text == a then 1 else 0, G); rows D = B where min(r, G) > 5",
        "more = generate(policy, q)[K: 8, U: ..8]; s = f(more.text); adv = r; rows D = B where std(s, K) > 0",
        "more = generate(rival, roll.text)[K: 8, U: ..8]; s = mean(g(more.text), K); adv = r * s * (1 - s)",
        "v = value(critic, roll); adv = gae(at_last(r, T), v, 1, 0); rows D = B where std(r, G) > 0",
        "v = value(critic, roll); adv = r - first(v, T)",
        "adv = group_relative(r, G) * (if index(T) > 10 then 1 else 0)",
        "adv = group_relative(r, G) * min(1, index(T) / 10)",
        "adv = group_relative(r, G) * clamp(index(T) - 10, 0, 1)",
        "adv = if index(T) > 10 + r then group_relative(r, G) else 0",
        "adv = group_relative(if len(roll, T) * r > 60 then 1 else 0, G)",
        "adv = max(r, G) - mean(max(r, G), B)",
        "adv = group_relative(r + relu(len(roll, T) - 10) / 64, G)",
        "adv = group_relative(1 / (1 + r), G)",
        "adv = group_relative(-abs(r - 0.5), G)",
        "adv = group_relative(if r > 7 then 1 else 0, G)",
        "adv = group_relative(if r == 3 then 1 else 0, G)",
        "adv = group_relative(floor(r / 10), G)",
        "adv = group_relative(r - (if contains(roll.text, b) then 1 else 0), G)",
        "adv = group_relative(-r - (if contains(roll.text, q) then 1 else 0), G)",
        "adv = group_relative(if roll.text == a then 1 else 0, G) - group_relative(r, G)",
        "adv = group_relative(len(roll, T), G) - group_relative(r, G)",
        "adv = mean(r, G) * group_relative(-len(roll, T), G)",
        "adv = group_relative(r + 0.01 * len(roll, T), G)",
        "adv = group_relative(r, G) * (if roll.finished then 1 else 0)",
        "adv = group_relative(r, G); rows D = B where mean(r, G) > 2 and mean(r, G) < 4",
        "adv = group_relative(r, G); rows D = B where std(r, G) > 5",
        "adv = group_relative(r, G); rows D = B where std(r, G) < 0.2",
        "adv = group_relative(-len(roll, T), G); rows D = B where std(r, G) == 0",
        "t = logp(rival, roll); adv = (1 - mean(r, G)) * (t - roll.logp)",
        "t = logp(rival, roll)[V]; train policy { minimize mean(r * full_kl(logp(policy, roll)[V], t, V)) }",
        "t = logp(rival, roll); train policy { minimize mean(r * k3(logp(policy, roll), t)) }",
        "t = logp(anchor, roll); train policy { minimize mean(r * k3(logp(policy, roll), t) - logp(policy, roll)) }",
    ];
    assert_cases(&["r = f(roll.text)"], &right.map(|body| (body, "")));
    let reply = "reply = generate(rival, chat(roll.text))[U: ..8]; r = if reply.text == a then 1 else 0";
    let opponents = [
        ("adv = group_relative(1 - r, G)", ""),
        ("adv = mean(r, G) - r; train rival { minimize -mean(logp(rival, reply) * (r - mean(r, G))) }", ""),
    ];
    assert_cases(&[reply], &opponents);
}

#[test]
fn trial_handles_any_group_size() {
    for size in [2, 3, 16, 64] {
        let body = format!(
            "r = f(roll.text)\nadv = group_relative(r, G)\nrows D = B where std(r, G) == 0\ntrain policy over D {{ minimize -mean({SURROGATE}) }}"
        );
        let text = PROGRAM.replace("WITH)[G: 4", &format!(")[G: {size}")).replace("BODY", &body);
        assert!(messages(&check(&text, &[])).contains("M145"), "{size}");
    }
}

#[test]
fn none_in_loss_lint_suggests_no_default_for_a_grouping_key() {
    let body = "said = last_number(roll.text)\ntrain policy { minimize -mean(logp(policy, roll) * (said + sum(1, G, by: said))) }";
    let actual = check(&PROGRAM.replace("WITH", "").replace("BODY", body), &[]).diagnostics;
    let help = actual.into_iter().find(|d| d.code == "M134").and_then(|d| d.help);
    assert!(help.is_some_and(|help| help.contains("this use alone")));
}

#[test]
fn loss_trial_finds_mistakes_through_selections_and_keyed_reductions() {
    let cases = [
        ("best = pick(roll, G, argmax(-r, G)); train policy { minimize -mean(logp(policy, best)) }", "less likely"),
        ("best = top(roll, G, by: -r, k: 2); train policy { minimize -mean(logp(policy, best)) }", "less likely"),
        ("adv = quantile(r, G, 0.5) - r", "less likely"),
        ("adv = r - mean(r, [B, G], by: b)", ""),
        ("adv = mean(r, [B, G], by: b) - r", "less likely"),
        ("adv = r - mean(r, G, by: said)", "no more likely"),
        ("adv = r - mean(r, G, by: roll.text)", "no more likely"),
        ("adv = group_relative(r / sum(1, G, by: said), G)", ""),
        ("adv = group_relative(1 / (1 + sum(1, G, by: said)), G)", ""),
        ("adv = group_relative(mean(said, G, by: said), G)", ""),
        ("adv = r + mean(said, G, by: b)", "M134"),
    ];
    assert_cases(&["said = last_number(roll.text); r = if said == number(a) then 1 else 0"], &cases);
}

#[test]
fn trial_reports_a_reward_for_empty_responses() {
    let cases = [
        ("contains(a, roll.text)", "empty response"),
        ("roll.finished and starts_with(lower(a), trim(lower(roll.answer)))", "empty response"),
        ("contains(a, extract(roll.text, \"is (.+)\", otherwise: \"\"))", "empty response"),
        ("contains(q, roll.text)", "empty response"),
        ("contains(roll.text, a) or contains(a, roll.text)", "empty response"),
        ("contains(a, extract(roll.text, \"is (.+)\"))", ""),
        ("roll.text != \"\" and contains(a, roll.text)", ""),
        ("contains(a, roll.text) and words(roll.text) > 2", ""),
    ];
    for (condition, expected) in cases {
        assert_cases(&[&format!("r = if {condition} then 1 else 0")], &[("adv = r - mean(r, G)", expected)]);
    }
}

#[test]
fn trial_reports_votes_by_a_default_answer() {
    let votes = "adv = group_relative(sum(1, G, by: said), G)";
    let majority = "adv = group_relative(if said == pick(said, G, argmax(sum(1, G, by: said), G)) then 1 else 0, G)";
    let guarded = "adv = group_relative(if matches(roll.text, \"[0-9]\") then sum(1, G, by: said) else 0, G)";
    let defaults =
        ["said = last_number(roll.text, otherwise: 0)", "said = extract(roll.text, \"[0-9]\", otherwise: \"\")"];
    assert_cases(&defaults, &[(votes, "vote together"), (majority, "vote together"), (guarded, "")]);
    assert_cases(&["said = last_number(roll.text)", "said = trim(roll.text)"], &[(votes, ""), (majority, "")]);
}

#[test]
fn trial_reports_a_critic_target_that_is_not_the_return() {
    let opening =
        "r = at_last(f(roll.text), T); v = value(critic, roll); raw = gae(r, v, 0.99); adv = whiten(raw, [B, G, T])";
    let targets = [
        ("raw + v", ""),
        ("v + 0.5 * raw", ""),
        ("suffix_sum(r, T)", ""),
        ("r + shift(v, T, by: -1)", ""),
        ("whiten(raw + v, [B, G, T])", ""),
        ("adv + v", "does not correct"),
        ("raw - mean(raw, [B, G, T]) + v", "does not correct"),
        ("raw / (std(raw) + 1e-8) + v", "not the return"),
        ("v - raw", "does not correct"),
        ("v", "does not correct"),
        ("raw", "not the return"),
        ("adv", "not the return"),
        ("raw - v", "not the return"),
        ("r", "only the last token"),
        ("prefix_sum(r, T)", "only the last token"),
    ];
    for (target, expected) in targets {
        let squared = "train critic { minimize mean((value(critic, roll) - ret) ^ 2) }";
        let clipped = "train critic { minimize mean(value_loss(value(critic, roll), v, ret)) }";
        assert_cases(&[&format!("{opening}; ret = {target}")], &[(squared, expected), (clipped, expected)]);
    }
}

#[test]
fn trial_reports_credit_from_earlier_turns() {
    let cases = [
        ("ret = suffix_sum(r, S, decay: 0.9); adv = whiten(ret, [G, S])", ""),
        ("adv = r - mean(r, [G, S])", ""),
        ("adv = (1 + index(S)) * group_relative(sum(r, S), G)", ""),
        ("adv = sum(r, S) - prefix_sum(r, S) + r", ""),
        ("adv = r - shift(r, S, by: 1)", ""),
        ("ret = prefix_sum(r, S); adv = ret - mean(ret, [G, S], by: index(S))", "rewards before it"),
        ("adv = whiten(prefix_sum(r, S, decay: 0.9), [G, S]) + group_relative(sum(r, S), G)", "rewards before it"),
        ("adv = r + shift(r, S, by: 1)", "rewards before it"),
        ("adv = prefix_sum(at_last(r, T), T)", "rewards before it"),
        ("ret = suffix_sum(r, S); adv = mean(ret, [G, S]) - ret", "less likely"),
        ("// allow(M145): meant; adv = prefix_sum(r, S)", ""),
    ];
    let turns = "turns = split(roll)[S: ..3]; r = turns.reward; log total: mean(roll.reward)";
    assert_cases(&[turns, "steps = split(roll, \".\")[S: ..8]; r = f(steps.text)"], &cases);
    let values = [
        ("adv = r + shift(v, T, by: -1) - v", ""),
        ("adv = r + shift(v, T, by: 1) - v", "value before it"),
        ("adv = suffix_sum(r + shift(v, T, by: 1) - v, T, decay: 0.9)", "value before it"),
        ("adv = prefix_sum(r + shift(v, T, by: -1) - v, T, decay: 0.9)", "before it"),
        ("adv = r + v - shift(v, T, by: 1)", ""),
    ];
    assert_cases(
        &["v = value(critic, roll); r = roll.turn_reward", "v = value(critic, roll); r = at_last(f(roll.text), T)"],
        &values,
    );
}

#[test]
fn trial_reports_a_teacher_identical_to_its_student() {
    let teachers = [
        ("logp(anchor, roll)", "is 0 from the start"),
        ("logp(twin, roll)", "is 0 from the start"),
        ("logp(anchor, roll, prompt: chat(q))", "is 0 from the start"),
        ("logp(anchor, roll, prompt: chat(q + a))", ""),
        ("logp(rival, roll)", ""),
    ];
    for (teacher, expected) in teachers {
        let full = [
            ("train policy { minimize mean(full_kl(logp(policy, roll)[V], t, V)) }", expected),
            ("train policy { minimize mean(full_jsd(t, logp(policy, roll)[V], V)) }", expected),
        ];
        assert_cases(&[&format!("t = {teacher}[V]")], &full);
        let sampled = [
            ("adv = t - roll.logp", expected),
            ("train policy { minimize mean(k3(logp(policy, roll), t)) }", expected),
            ("adv = group_relative(mean(t, T), G)", ""),
        ];
        assert_cases(&[&format!("t = {teacher}")], &sampled);
    }
}
