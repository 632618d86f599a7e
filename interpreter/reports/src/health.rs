//! The signs of health: the automatic metrics that tell why a run has stopped learning.

use rlhf_plan::job::{TRAINED_SHARE, failing_reward};

/// The last part of each sign's name, and how to read it.
const SIGNS: [(&str, &str); 6] = [
    ("entropy", "An `entropy` near 0 ends exploration, and a sudden rise means garbled responses."),
    ("surprisal", "`surprisal` is like the entropy, but only of the tokens that `top_p`, `top_k` or `min_p` allow."),
    ("clipped", "`clipped` is the share of importance ratios at the clip; it grows with the size of the updates."),
    ("truncated", "`truncated` is the share of responses that reached their limit."),
    ("tied_groups", "`tied_groups` is the share of groups with equal rewards, which have no advantage."),
    ("explained_variance", "`explained_variance` is 1 for a perfect critic, and 0 for a constant one."),
];

/// Whether a metric is one such as `roll.entropy`, or a task's `trained_share`.
pub fn is_health_sign(metric: &str) -> bool {
    is_named(metric, TRAINED_SHARE) || SIGNS.iter().any(|(sign, _)| is_named(metric, sign))
}

/// Whether a metric belongs in the page's section on health. The shares of the tasks have their table instead.
pub fn is_in_section(metric: &str) -> bool {
    (is_health_sign(metric) && !is_named(metric, TRAINED_SHARE)) || failing_reward(metric).is_some()
}

/// The sentences that explain these metrics.
pub fn note<'m>(metrics: impl Iterator<Item = &'m str> + Clone) -> String {
    let logged = SIGNS.iter().filter(|(sign, _)| metrics.clone().any(|metric| is_named(metric, sign)));
    Vec::from_iter(logged.map(|(_, sentence)| *sentence)).join(" ")
}

fn is_named(metric: &str, sign: &str) -> bool {
    metric.rsplit_once('.').is_some_and(|(_, last)| last == sign)
}
