//! Models that are trained through adapters, on a base in full or in four bits.

use rlhf_plan::job::{Job, RESUME};

use super::{Baseline, GRPO, PPO, Plan, REMAX, SMALL_SIZES, assert_plans_match, job, placement, run_with};

fn adapted(program: &str, lora: &str) -> String {
    program.replace("optim:", &format!("lora: {{rank: 3, alpha: 5{lora}}}, optim:"))
}

#[test]
fn slow_lora_actor_and_critic_match_on_every_plan() {
    assert_plans_match(
        "ppo",
        &adapted(PPO, ""),
        &[
            ("t2sprc", &[("roll", 0, "d2"), ("ref", 1, "d1")]),
            ("p2m1", &[("s", 1, "d1"), ("old", 0, "d1")]),
            ("d2z3", &[("train critic", 1, "t2")]),
            ("d2z2oh", &[("train actor", 2, "d1")]),
            ("t4", &[("ref", 0, "d2z3")]),
        ],
    );
}

#[test]
fn slow_qlora_matches_on_every_plan() {
    // Where all rewards of a group are equal, AdamW would blow up mere rounding.
    let uneven = GRPO.replace("len(roll, T) +", "mean(roll.logp, T) +");
    assert_plans_match(
        "grpo",
        &adapted(&uneven, ", bits: 4, targets: [\"v_proj\", \"o_proj\", \"up_proj\"]"),
        &[("t4", &[("roll", 0, "d2")]), ("d2p2z3", &[("ref", 1, "t2")]), ("d2c2rc", &[])],
    );
}

#[test]
fn slow_qlora_on_moe_matches_on_every_plan() {
    assert_plans_match(
        "remax",
        &adapted(REMAX, ", bits: 4"),
        &[("t2", &[]), ("t2e2sp", &[("roll", 0, "d2")]), ("d2e2", &[])],
    );
}

/// An MoE with stale sampling and an EMA reference, so that its adapters are resharded, stored twice and merged.
const EXPERTS: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./mixture", optim: adamw(1e-2, eps: 1e-4, clip: 0.01))
model anchor = frozen(policy)
step over sums[B: 4], iterations: 3 {
  roll = generate(policy, question, temperature: 1, stale: 1)[T: ..5]
  ref  = logp(anchor, roll)
  train policy { minimize mean(ref * logp(policy, roll)) }
  next anchor = lerp(anchor, policy, 0.5)
  log sampled: mean(roll.logp), reference: mean(ref)
}
"#;

/// Runs each iteration under another plan, and compares the result with that of one rank.
fn assert_resumes_across(lora: &str, plans: [Plan; 3]) {
    let baseline = Baseline::new("experts", &adapted(EXPERTS, lora));
    let Baseline { scene, graph, .. } = &baseline;

    let outputs = Vec::from_iter((1..).zip(&plans).map(|(iteration, plan)| {
        let resume = (iteration > 1).then(|| scene.path("resumed").join(RESUME).display().to_string());
        let job = Job { resume, iterations: Some(iteration), ..job(scene, graph, &placement(graph, plan)) };
        run_with(scene, job, "resumed", SMALL_SIZES)
    }));
    baseline.assert_output_matches(&outputs[2], &format!("{plans:?}"));
}

#[test]
fn expert_adapters_resume_under_other_layouts() {
    assert_resumes_across("", [("d1", &[]), ("d2e2", &[("roll", 0, "p2")]), ("p2", &[("roll", 0, "t2e2")])]);
}

#[test]
fn slow_expert_adapters_resume_where_several_ranks_hold_the_same() {
    let plans: [Plan; 3] = [("t4e2", &[("ref", 0, "p2")]), ("d4e2z3", &[("roll", 1, "p2")]), ("t2p2sp", &[])];
    assert_resumes_across(r#", targets: ["all-linear", "lm_head"]"#, plans);
}

#[test]
fn slow_expert_adapters_resume_where_some_ranks_hold_none() {
    let plans: [Plan; 3] = [("d2t2e4", &[]), ("t4e2", &[("roll", 0, "p2")]), ("d2p2", &[])];
    assert_resumes_across(r#", targets: ["experts.0.w2", "experts.1.w1"]"#, plans);
}
