//! The standard library as texts inside the binary.
//!
//! A module is a `.rlhf` file of documented functions. The language parses it when a program imports it. Tasks and
//! settings declare params and data too.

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

/// The texts that declare more than functions, by path.
const DECLARATIONS: &[(&str, &str)] = &[
    ("std.settings", include_str!("../std/settings.rlhf")),
    ("std.task", include_str!("../std/task.rlhf")),
    ("task.prompts", include_str!("../tasks/prompts.rlhf")),
    ("task.sums", include_str!("../tasks/sums.rlhf")),
    ("task.questions", include_str!("../tasks/questions.rlhf")),
    ("task.gsm8k", include_str!("../tasks/gsm8k.rlhf")),
    ("task.countdown", include_str!("../tasks/countdown.rlhf")),
    ("task.sentiment", include_str!("../tasks/sentiment.rlhf")),
    ("task.family", include_str!("../tasks/family.rlhf")),
    ("task.calculator", include_str!("../tasks/calculator.rlhf")),
    ("task.guess", include_str!("../tasks/guess.rlhf")),
    ("task.retry", include_str!("../tasks/retry.rlhf")),
    ("task.poker", include_str!("../tasks/poker.rlhf")),
    ("task.digits", include_str!("../tasks/digits.rlhf")),
    ("task.geometry3k", include_str!("../tasks/geometry3k.rlhf")),
    ("task.pairs", include_str!("../tasks/pairs.rlhf")),
    ("task.mistakes", include_str!("../tasks/mistakes.rlhf")),
    ("task.labels", include_str!("../tasks/labels.rlhf")),
    ("task.demos", include_str!("../tasks/demos.rlhf")),
];

/// The text of `std.settings`, of `std.task`, or of a task such as `task.sums`.
pub fn declarations(path: &str) -> Option<&'static str> {
    DECLARATIONS.iter().find(|(name, _)| *name == path).map(|(_, text)| *text)
}

/// The names of the shipped tasks.
pub fn tasks() -> impl Iterator<Item = &'static str> {
    DECLARATIONS.iter().filter_map(|(path, _)| path.strip_prefix("task."))
}

/// The text of a module such as `std.kl`.
pub fn module(path: &str) -> Option<&'static str> {
    MODULES.iter().find(|(name, _)| *name == path).map(|(_, text)| *text)
}

/// The modules a program can import from.
pub fn modules() -> &'static [&'static str] {
    PATHS
}

/// The Python modules of rewards and environments, as pairs of a name and a source.
pub const PYTHON_MODULES: &[(&str, &str)] = &[
    ("std.classifier", include_str!("../std/classifier.py")),
    ("std.envs", include_str!("../std/envs.py")),
    ("std.maths", include_str!("../std/maths.py")),
    ("std.verifiers", include_str!("../std/verifiers.py")),
];

/// The source of a Python module of rewards or environments, as `python("std.maths:equal")` names.
pub fn python(path: &str) -> Option<&'static str> {
    PYTHON_MODULES.iter().find(|(name, _)| *name == path).map(|(_, source)| *source)
}
