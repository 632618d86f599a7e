//! L015: more episodes stay open under partial rollouts than `workers:` allows to run.
//!
//! A partial rollout is sampled over several iterations, one *slice* in each. Its episodes pause between slices, so
//! with n slices, the episodes of up to n batches are open at once.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::Node;

/// The number of open episodes above which to warn if the environment sets no `workers:`.
const MANY_PROCESSES: usize = 1024;

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let excess = |node: &Node| {
        let rollout = node.kind.rollout()?;
        let slices = graph.staleness(node).slices();
        let env = &graph.rewards[graph.environment(rollout)?.0 as usize];
        let axes = &graph.axis(graph.rollout(rollout).tokens).parents;
        let open_episodes = axes.iter().filter_map(|axis| graph.most(*axis)).fold(slices, usize::saturating_mul);
        if slices == 1 || open_episodes <= env.workers.unwrap_or(MANY_PROCESSES) {
            return None;
        }

        let limit = env.workers.map(|workers| format!(", more than `workers: {workers}`"));
        let message = format!(
            "`{}` keeps up to {open_episodes} episodes of `{}` open{}",
            node.name,
            env.name,
            limit.unwrap_or_default()
        );
        let span = analysis.word(node.span, "stale").unwrap_or(node.span);
        Some(Diagnostic::warning(Code::PausedEpisodes, span, message).help(
            "a paused episode with state keeps its process or session; raise `workers:` if that many are affordable, or use fewer slices",
        ))
    };

    graph.lookahead_calls().filter_map(|(node, _)| excess(node)).collect()
}
