//! Variations on the shipped programs that people train with: no lint may warn about them.

use super::{check, messages};
use crate::settings::shipped;

/// A shipped program and what is replaced in it.
type Variation = (&'static str, &'static [(&'static str, &'static str)]);

const VARIATIONS: &[Variation] = &[
    ("grpo", &[("    loss = beta", "    h = entropy(policy, roll)\n    loss = -0.01 * h + beta")]),
    ("grpo", &[("k3", "k2")]),
    (
        "grpo",
        &[(
            "beta * k3(lp, ref) - clipped(exp(lp - roll.logp), adv, clip)",
            "-(clipped(exp(lp - roll.logp), adv, clip) - beta * k3(lp, ref))",
        )],
    ),
    (
        "grpo",
        &[
            ("adv  = group_relative(r, G)", "adv  = -group_relative(r, G)"),
            (
                "beta * k3(lp, ref) - clipped(exp(lp - roll.logp), adv, clip)",
                "beta * k3(lp, ref) + max(exp(lp - roll.logp) * adv, clamp(exp(lp - roll.logp), 0.8, 1.2) * adv)",
            ),
            ("use std.ppo { clipped }\n", ""),
        ],
    ),
    (
        "grpo",
        &[
            ("clipped(exp(lp - roll.logp), adv, clip)", "min(ratio * adv, clamp(ratio, 1 - clip, 1 + clip) * adv)"),
            ("    loss =", "    ratio = exp(lp - roll.logp)\n    loss ="),
            ("use std.ppo { clipped }\n", ""),
        ],
    ),
    ("grpo", &[("beta * k3(lp, ref)", "beta * k3(lp, ref) + beta * k2(lp, roll.logp)"), ("{ k3 }", "{ k2, k3 }")]),
    ("grpo", &[("clipped(", "dual_clipped("), ("{ clipped }", "{ dual_clipped }")]),
    (
        "grpo",
        &[
            ("group_relative(r, G)", "opo(r - beta * sum(k1(roll.logp, ref), T), len(roll, T), G)"),
            ("group_relative", "opo"),
            ("beta * k3(lp, ref) - ", "-"),
            ("{ k3 }", "{ k1, k3 }"),
        ],
    ),
    ("rloo", &[("rloo(r - beta * kl, G)", "rloo(r, G) - beta * (kl - mean(kl, G))")]),
    (
        "rloo",
        &[
            ("kl   = sum(k1(roll.logp, ref), T)", "kl   = -sum(k1(roll.logp, ref), T)"),
            ("r - beta * kl", "r + beta * kl"),
        ],
    ),
    (
        "rloo",
        &[
            ("kl   = sum(k1(roll.logp, ref), T)", "kl   = sum(k1(ref, roll.logp), T)"),
            ("r - beta * kl", "r + beta * kl"),
        ],
    ),
    (
        "grpo",
        &[("clipped(exp(lp - roll.logp), adv, clip)", "vespo(lp, roll.logp, adv, T)"), ("{ clipped }", "{ vespo }")],
    ),
    (
        "grpo",
        &[
            (
                "beta * k3(lp, ref) - clipped(exp(lp - roll.logp), adv, clip)",
                "beta * mean(k3(lp, ref), T) - gmpo(lp, roll.logp, adv, T)",
            ),
            ("mean(loss, T)", "loss"),
            ("{ clipped }", "{ gmpo }"),
        ],
    ),
    ("grpo", &[("clipped(exp(lp - roll.logp), adv, clip)", "dro(lp, roll.logp, adv)"), ("{ clipped }", "{ dro }")]),
    (
        "grpo",
        &[("clipped(exp(lp - roll.logp), adv, clip)", "sapo(exp(lp - roll.logp), adv)"), ("{ clipped }", "{ sapo }")],
    ),
    (
        "grpo",
        &[
            (
                "clipped(exp(lp - roll.logp), adv, clip)",
                "truncated_weight(lp, roll.logp) * clipped(exp(lp - roll.logp), adv, clip)",
            ),
            ("{ clipped }", "{ clipped, truncated_weight }"),
        ],
    ),
    ("dpo", &[("{ dpo }", "{ robust }"), ("dpo(w - l", "robust(w - l")]),
    ("dpo", &[("{ dpo }", "{ hinge }"), ("dpo(w - l", "hinge(w - l")]),
    ("dpo", &[("{ dpo }", "{ exo }"), ("dpo(w - l", "exo(w - l")]),
    ("dpo", &[("{ dpo }", "{ discopop }"), ("dpo(w - l", "discopop(w - l")]),
    ("dpo", &[("{ dpo }", "{ nca }"), ("dpo(w - l", "nca(w, l")]),
    ("dpo", &[("{ dpo }", "{ bco }"), ("dpo(w - l", "bco(w, l")]),
    ("dpo", &[("{ dpo }", "{ sppo }"), ("dpo(w - l", "sppo(w, l")]),
    ("dpo", &[("{ dpo }", "{ apo_zero }"), ("dpo(w - l", "apo_zero(w, l")]),
    ("dpo", &[("{ dpo }", "{ apo_down }"), ("dpo(w - l", "apo_down(w, l")]),
    ("dpo", &[("dpo(w - l, beta)", "dpo(w - l, beta, smooth: 0.1)")]),
    ("dpo", &[("{ dpo }", "{ dpo, forward_kl }"), ("dpo(w - l", "dpo(forward_kl(w) - forward_kl(l)")]),
    ("dpo", &[("sft_weight * mean(lp)", "0.1 * mean(mean(lp, W))")]),
    ("reward", &[("center * centering", "0.01 * centering")]),
    ("distill", &[("full_kl(q, p, V)", "full_jsd(q, p, V)"), ("{ full_kl,", "{ full_jsd, full_kl,")]),
    (
        "grpo",
        &[
            ("group_relative(r, G)", "reinforce_pp_baseline(r, G, [B, G])"),
            ("std.grpo { group_relative }", "std.advantage { reinforce_pp_baseline }"),
        ],
    ),
    ("rloo", &[("r - beta * kl", "(r - beta * kl) / 2")]),
    ("rloo", &[("r - beta * kl", "clamp(r, -1, 1) - beta * clamp(kl, -10, 10)")]),
];

#[test]
fn lints_accept_common_variations_of_shipped_programs() {
    let mut failures = String::new();
    for (name, changes) in VARIATIONS {
        let mut text = shipped(name).to_string();
        for (from, to) in *changes {
            assert!(text.contains(from), "{name} has no {from}");
            text = text.replace(from, to);
        }
        let mut compiled = check(&text, &[]);
        // A param that the variation leaves out is no concern here.
        compiled.diagnostics.retain(|d| d.code != "L002");
        let warnings = messages(&compiled);
        if !warnings.is_empty() {
            failures += &format!("{name} with {changes:?}:\n{warnings}");
        }
    }
    assert!(failures.is_empty(), "{failures}");
}
