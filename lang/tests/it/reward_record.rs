//! The compiler's record of each rollout's reward, and of what a summary may conclude from a metric.

use rlhf_lang::compile::Compiled;
use rlhf_lang::graph::{Direction, Graph, MetricFacts, RewardOrigin, Scope};

use crate::sema::{check, messages};

const POLICY_GRADIENT: &str = "train policy { minimize -mean(clipped(exp(logp(policy, roll) - roll.logp), adv)) }";

/// A program whose step has these statements after `roll`, `right` and `cut`.
fn step(statements: &str) -> Compiled {
    let text = format!(
        "use std.advantage {{ gae, whiten }}
         use std.grpo {{ group_relative }}
         use std.ppo {{ clipped }}
         data d = jsonl(\"d.jsonl\") {{ question: text, answer: text }}
         data held = jsonl(\"held.jsonl\") {{ question: text, answer: text }}
         model policy = causal(\"model\", optim: adamw(1e-5))
         step over d[B: 4], iterations: 10 {{
           roll  = generate(policy, question)[G: 4, T: ..32]
           cut   = if roll.finished then 0 else 1
           right = if roll.text == answer then 1 else 0
           {statements}
         }}"
    );
    check(&text, &[])
}

fn graph(compiled: Compiled) -> Graph {
    let problems = messages(&compiled);
    compiled.graph.unwrap_or_else(|| panic!("{problems}"))
}

fn shipped(name: &str, overrides: &[(&str, &str)]) -> Graph {
    let (_, text) = rlhf_shipped::algorithms().iter().find(|(known, _)| *known == name).expect("it is shipped");
    graph(check(text, overrides))
}

/// Each rewarded call of the step, with the name of its reward and whether training reads that.
fn step_rewards(graph: &Graph) -> Vec<(&str, &str, bool)> {
    let rewards = graph.rewards_in(Scope::Step);
    rewards
        .map(|r| (&*graph.rollout(r.rollout).name, graph.reward_name(r).unwrap_or("unnamed"), r.is_trained_on))
        .collect()
}

#[test]
fn reward_record_finds_the_value_that_the_loss_raises() {
    let total = "total = right - 0.1 * cut";
    for (statements, expected) in [
        (format!("{total}\nadv = group_relative(total, G)\n{POLICY_GRADIENT}\nlog accuracy: mean(right)"), "total"),
        (format!("{total}\nadv = (total - mean(total, G)) / len(roll, T)\n{POLICY_GRADIENT}"), "total"),
        (format!("adv = whiten(gae(at_last(right, T), 0 * roll.logp), [B, G, T])\n{POLICY_GRADIENT}"), "right"),
        (format!("adv = group_relative(right - 0.1 * cut, G)\n{POLICY_GRADIENT}"), "unnamed"),
        // The product with the log-probability has the reward negated.
        ("train policy { minimize mean(-right * logp(policy, roll)) }".into(), "right"),
        // Only the choice of a response reads the reward.
        ("best = pick(roll, G, argmax(right, G))\ntrain policy { minimize -mean(logp(policy, best)) }".into(), "right"),
    ] {
        let graph = graph(step(&statements));
        assert_eq!(step_rewards(&graph), [("roll", expected, true)], "{statements}");
        assert_eq!(graph.reward_record.rollouts[0].origin, RewardOrigin::Loss);
    }
}

#[test]
fn reward_record_prefers_the_logged_reward() {
    let statements = format!("adv = group_relative(right - 0.1 * cut, G)\n{POLICY_GRADIENT}\nlog reward: mean(right)");
    let graph = graph(step(&statements));
    assert_eq!(step_rewards(&graph), [("roll", "right", true)]);
    assert_eq!(MetricFacts::of(&graph).step_rewards, ["reward"]);
}

#[test]
fn reward_record_takes_no_length_or_advantage_for_a_reward() {
    let loss = "train policy { minimize -mean(sum(logp(policy, roll), T) / len(roll, T)) }";
    let graph = graph(step(&format!("{loss}\nlog truncated: mean(cut), words: mean(words(roll.text))")));
    assert_eq!(step_rewards(&graph), []);
}

#[test]
fn reward_record_is_empty_and_says_so_if_training_follows_two_scores() {
    let brief = "brief = if words(roll.text) < 5 then 1 else 0";
    let compiled =
        step(&format!("{brief}\nadv = group_relative(right, G) + group_relative(brief, G)\n{POLICY_GRADIENT}"));
    assert!(compiled.diagnostics.iter().any(|diagnostic| diagnostic.code == "L021"));
    assert_eq!(step_rewards(&graph(compiled)), []);
}

#[test]
fn reward_record_of_shipped_programs_has_each_call_with_its_own_reward() {
    assert_eq!(step_rewards(&shipped("remax", &[])), [("roll", "r", true), ("greedy", "base_r", true)]);
    assert_eq!(step_rewards(&shipped("ppo", &[])), [("roll", "s", true)]);
    assert_eq!(step_rewards(&shipped("dapo", &[])), [("roll", "r", true)]);
    assert_eq!(step_rewards(&shipped("best_of_n", &[])), [("roll", "right", false)]);
    assert_eq!(step_rewards(&shipped("opsd", &[])), [("roll", "unnamed", false)]);
}

#[test]
fn pass_at_k_goes_to_the_judgement_in_any_order_of_the_metrics() {
    for metrics in ["size: mean(len(best, T)), solved: mean(ok)", "solved: mean(ok), size: mean(len(best, T))"] {
        let evaluation = format!(
            "adv = group_relative(right, G)\n{POLICY_GRADIENT}\n}}
             eval every 5 over held {{
               best = generate(policy, question)[T: ..32]
               ok = best.text == answer
               log {metrics}"
        );
        assert_eq!(graph(step(&evaluation)).pass_at_k_metrics(0), ["solved"]);
    }
}

#[test]
fn reward_record_lists_only_the_means_among_the_metrics() {
    let metrics = "log spread: std(right), earned: mean(right)";
    let graph = graph(step(&format!("adv = group_relative(right, G)\n{POLICY_GRADIENT}\n{metrics}")));
    assert_eq!(MetricFacts::of(&graph).step_rewards, ["earned"]);
}

#[test]
fn metric_facts_know_which_evaluations_start_at_a_fixed_value() {
    assert_eq!(MetricFacts::of(&shipped("dpo", &[])).relative_to_start, ["held_accuracy", "held_margin"]);
    assert_eq!(MetricFacts::of(&shipped("reward", &[])).of_trained_head, ["held_accuracy", "held_gap"]);
    for name in ["simpo", "sft", "grpo"] {
        let facts = MetricFacts::of(&shipped(name, &[]));
        assert!(facts.relative_to_start.is_empty() && facts.of_trained_head.is_empty(), "{name}");
    }
}

#[test]
fn metric_direction_follows_the_record_and_the_name() {
    let facts = MetricFacts { eval_rewards: vec!["solved".into()], ..MetricFacts::default() };
    for name in ["solved", "held_measure", "held_reward", "kl_reward", "Accuracy"] {
        assert_eq!(facts.direction(name), Some(Direction::HigherIsBetter), "{name}");
    }
    for name in ["held_nll", "loss_of_critic", "reward_error", "ppl"] {
        assert_eq!(facts.direction(name), Some(Direction::LowerIsBetter), "{name}");
    }
    assert_eq!(facts.direction("toxicity_score"), None);
}

#[test]
fn metrics_of_a_scores_terms_describe_the_trained_responses() {
    let (_, text) = rlhf_shipped::algorithms().iter().find(|(name, _)| *name == "remax").expect("it is shipped");
    let (trained, baseline) = ("  r      = score(roll)\n", "  base_r = score(greedy)\n");
    let swapped = text.replace(&[trained, baseline].concat(), &[baseline, trained].concat());
    assert_ne!(swapped, *text);

    let graph = graph(check(&swapped, &[("score", "task,mine.py:short")]));
    let parts_of = |name: &str| graph.unfolded(graph.metrics.iter().find(|metric| metric.name == name).unwrap().expr);
    let only_in_reward = |part| parts_of("reward").contains(part) && !parts_of("greedy").contains(part);
    assert!(parts_of("score.short").iter().any(only_in_reward));
}
