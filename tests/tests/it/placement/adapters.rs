//! Models that are trained through adapters, on a base in full or in four bits.

use super::{GRPO, PPO, REMAX, assert_plans_match};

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
