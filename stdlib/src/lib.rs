//! The standard library and the shipped programs as texts inside the binary.
//!
//! A module is a `.rlhf` file of documented functions; a program is a complete algorithm. Nothing here
//! is parsed: the language does that when a program imports a module.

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

/// Programs by name: the tutorial's three first.
const ALGORITHMS: &[(&str, &str)] = &[
    ("sft", include_str!("../../algorithms/sft.rlhf")),
    ("reward", include_str!("../../algorithms/reward.rlhf")),
    ("ppo", include_str!("../../algorithms/ppo.rlhf")),
    ("ppo_ema", include_str!("../../algorithms/ppo_ema.rlhf")),
    ("dpo", include_str!("../../algorithms/dpo.rlhf")),
    ("raft", include_str!("../../algorithms/raft.rlhf")),
    ("grpo", include_str!("../../algorithms/grpo.rlhf")),
    ("remax", include_str!("../../algorithms/remax.rlhf")),
    ("rloo", include_str!("../../algorithms/rloo.rlhf")),
    ("reinforce_pp", include_str!("../../algorithms/reinforce_pp.rlhf")),
    ("dapo", include_str!("../../algorithms/dapo.rlhf")),
    ("dr_grpo", include_str!("../../algorithms/dr_grpo.rlhf")),
    ("async_grpo", include_str!("../../algorithms/async_grpo.rlhf")),
    ("replay_grpo", include_str!("../../algorithms/replay_grpo.rlhf")),
    ("ttrl", include_str!("../../algorithms/ttrl.rlhf")),
    ("gigpo", include_str!("../../algorithms/gigpo.rlhf")),
    ("gspo", include_str!("../../algorithms/gspo.rlhf")),
    ("cispo", include_str!("../../algorithms/cispo.rlhf")),
    ("ipo", include_str!("../../algorithms/ipo.rlhf")),
    ("kto", include_str!("../../algorithms/kto.rlhf")),
    ("orpo", include_str!("../../algorithms/orpo.rlhf")),
    ("simpo", include_str!("../../algorithms/simpo.rlhf")),
    ("online_dpo", include_str!("../../algorithms/online_dpo.rlhf")),
    ("best_of_n", include_str!("../../algorithms/best_of_n.rlhf")),
    ("distill", include_str!("../../algorithms/distill.rlhf")),
    ("opsd", include_str!("../../algorithms/opsd.rlhf")),
    ("gdpo", include_str!("../../algorithms/gdpo.rlhf")),
    ("dppo", include_str!("../../algorithms/dppo.rlhf")),
    ("vineppo", include_str!("../../algorithms/vineppo.rlhf")),
    ("gsm8k", include_str!("../../algorithms/gsm8k.rlhf")),
    ("retry", include_str!("../../algorithms/retry.rlhf")),
    ("guess", include_str!("../../algorithms/guess.rlhf")),
    ("spiral", include_str!("../../algorithms/spiral.rlhf")),
    ("sentiment", include_str!("../../algorithms/sentiment.rlhf")),
    ("family", include_str!("../../algorithms/family.rlhf")),
    ("calculator", include_str!("../../algorithms/calculator.rlhf")),
    ("countdown", include_str!("../../algorithms/countdown.rlhf")),
];

/// The rows and the environments that the programs read, by the paths that they write.
const DATA: &[(&str, &str)] = &[
    ("envs/arithmetic.py", include_str!("../../algorithms/envs/arithmetic.py")),
    ("envs/family.py", include_str!("../../algorithms/envs/family.py")),
    ("envs/checker.py", include_str!("../../algorithms/envs/checker.py")),
    ("envs/kuhn.py", include_str!("../../algorithms/envs/kuhn.py")),
    ("data/deals.jsonl", include_str!("../../algorithms/data/deals.jsonl")),
    ("envs/secret.py", include_str!("../../algorithms/envs/secret.py")),
    ("data/words.jsonl", include_str!("../../algorithms/data/words.jsonl")),
    ("data/words.held.jsonl", include_str!("../../algorithms/data/words.held.jsonl")),
    ("data/demos.jsonl", include_str!("../../algorithms/data/demos.jsonl")),
    ("data/demos.held.jsonl", include_str!("../../algorithms/data/demos.held.jsonl")),
    ("data/labels.jsonl", include_str!("../../algorithms/data/labels.jsonl")),
    ("data/pairs.jsonl", include_str!("../../algorithms/data/pairs.jsonl")),
    ("data/pairs.held.jsonl", include_str!("../../algorithms/data/pairs.held.jsonl")),
    ("data/sums.jsonl", include_str!("../../algorithms/data/sums.jsonl")),
    ("data/sums.held.jsonl", include_str!("../../algorithms/data/sums.held.jsonl")),
];

/// The text of a module such as `std.kl`.
pub fn module(path: &str) -> Option<&'static str> {
    MODULES.iter().find(|(name, _)| *name == path).map(|(_, text)| *text)
}

/// The modules a program can import from.
pub fn modules() -> &'static [&'static str] {
    PATHS
}

/// The shipped programs: name and text.
pub fn algorithms() -> &'static [(&'static str, &'static str)] {
    ALGORITHMS
}

/// The data files of the shipped programs: path and text.
pub fn data() -> &'static [(&'static str, &'static str)] {
    DATA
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
