//! M122: an external reward that may hang or fail.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Elem, Reward, RewardSource};
use crate::source::is_shipped_library;

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut diagnostics = vec![];
    for reward in &analysis.graph.rewards {
        let fallback = if reward.result == Elem::Text { "\"\"" } else { "0" };
        let (missing, consequence, options, meaning) = match (reward.timeout, &reward.otherwise) {
            (Some(_), Some(_)) => continue,
            (Some(_), None) if names_tools(reward) => continue,
            (None, None) => (
                "`timeout` and no `otherwise`",
                "one call that hangs or fails stops the run",
                vec![("timeout", "10"), ("otherwise", fallback)],
                "the time limit of a call in seconds, and the reward for a failed call",
            ),
            (None, Some(_)) => (
                "`timeout`",
                "one call that hangs stops the run",
                vec![("timeout", "10")],
                "the time limit of a call in seconds",
            ),
            (Some(_), None) => (
                "`otherwise`",
                "one call that fails stops the run",
                vec![("otherwise", fallback)],
                "the reward for a failed call",
            ),
        };

        let name = &reward.name;
        let is_in_library = is_shipped_library(&analysis.sources.get(reward.span.file).name);
        let help = if is_in_library {
            let overrides = options.iter().map(|(option, value)| format!("{name}.{option}={value}"));
            format!("pass `{}`: {meaning}", Vec::from_iter(overrides).join(" "))
        } else {
            let arguments = options.iter().map(|(option, value)| format!("{option}: {value}"));
            format!("add `{}`: {meaning}", Vec::from_iter(arguments).join(", "))
        };
        diagnostics.push(
            Diagnostic::warning(
                Code::UnboundedReward,
                reward.span,
                format!("`{name}` has no {missing}; {consequence}"),
            )
            .help(help),
        );
    }
    diagnostics
}

/// Whether an environment appears to be a set of tool functions, judging by its name not being in CamelCase. A tool's
/// failure is returned to the model, so such an environment needs no `otherwise`.
fn names_tools(env: &Reward) -> bool {
    let RewardSource::Python { function, .. } = &env.source else {
        return false;
    };
    let is_class = function.starts_with(char::is_uppercase) && function.contains(char::is_lowercase);
    env.turns.is_some() && !is_class && env.options.args.is_none() && env.options.agent.is_none()
}
