//! The standard library as texts inside the binary.
//!
//! A module is a `.rlhf` file of documented functions. The language parses it when a program imports it.

/// Modules by path.
const MODULES: &[(&str, &str)] = &[
    ("std.prelude", include_str!("../std/prelude.rlhf")),
    ("std.advantage", include_str!("../std/advantage.rlhf")),
    ("std.dpo", include_str!("../std/dpo.rlhf")),
    ("std.grpo", include_str!("../std/grpo.rlhf")),
    ("std.kl", include_str!("../std/kl.rlhf")),
    ("std.kto", include_str!("../std/kto.rlhf")),
    ("std.optim", include_str!("../std/optim.rlhf")),
    ("std.ppo", include_str!("../std/ppo.rlhf")),
    ("std.preference", include_str!("../std/preference.rlhf")),
    ("std.raft", include_str!("../std/raft.rlhf")),
    ("std.remax", include_str!("../std/remax.rlhf")),
    ("std.reward", include_str!("../std/reward.rlhf")),
    ("std.sft", include_str!("../std/sft.rlhf")),
    ("std.value", include_str!("../std/value.rlhf")),
];

/// The paths a program can import from; the prelude is in scope without an import.
const PATHS: &[&str] = &[
    "std.advantage",
    "std.dpo",
    "std.grpo",
    "std.kl",
    "std.kto",
    "std.optim",
    "std.ppo",
    "std.preference",
    "std.raft",
    "std.remax",
    "std.reward",
    "std.sft",
    "std.value",
];

/// The text of a module such as `std.kl`.
pub fn module(path: &str) -> Option<&'static str> {
    MODULES.iter().find(|(name, _)| *name == path).map(|(_, text)| *text)
}

/// The modules a program can import from.
pub fn modules() -> &'static [&'static str] {
    PATHS
}

/// The source of a Python module of rewards or environments, as `python("std.maths:equal")` names.
pub fn python(path: &str) -> Option<&'static str> {
    match path {
        "std.classifier" => Some(include_str!("../std/classifier.py")),
        "std.envs" => Some(include_str!("../std/envs.py")),
        "std.maths" => Some(include_str!("../std/maths.py")),
        _ => None,
    }
}
