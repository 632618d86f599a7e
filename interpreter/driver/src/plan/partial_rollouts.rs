//! The hint P221, which says whether partial rollouts would make a program faster.
//!
//! With partial rollouts (`stale: 1..4`), a response is sampled over several iterations, so that no iteration waits for
//! the longest one. The part of the sampling that one iteration does is a *slice*. `stale:` changes a run's results, so
//! the planner never sets it, and only advises.

use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::display::number::duration;
use rlhf_lang::graph::{Graph, NodeKind, Scope, Stale};
use rlhf_lang::source::Sources;

/// Number of slices to try for a program without partial rollouts.
const SLICES: usize = 4;
/// Speed-up above which a program is advised to adopt partial rollouts.
const ADVISE_ABOVE: f64 = 1.25;
/// Speed-up below which a program is advised to drop them.
const DISCOURAGE_BELOW: f64 = 1.1;
/// The shortest response limit for which slices are tried.
const MIN_TOKENS: usize = 256;

/// Returns a hint if partial rollouts should be switched on or off.
///
/// It switches them in a copy of the program, and compares the copy's time per iteration with `seconds`, that of the
/// program as it is. `forecast` returns the time of such a copy, or `None` if it finds no plan for it.
pub fn advice(
    graph: &Graph,
    sources: &Sources,
    seconds: f64,
    forecast: impl Fn(&Graph) -> Option<f64>,
) -> Option<Diagnostic> {
    // Of the calls that sample from a model whose weights change, take the one with the longest responses.
    let limits = graph.order(Scope::Step).into_iter().filter_map(|id| match graph.dag.node(id).kind {
        NodeKind::Generate { model, rollout, .. } if graph.changes(model) => {
            Some((graph.most(graph.rollout(rollout).tokens)?, id))
        }
        _ => None,
    });
    let (limit, call) = limits.max()?;

    let node = graph.dag.node(call);
    let staleness = graph.staleness(node);
    let newest = staleness.newest;
    let current = duration(seconds);
    let mut changed = graph.clone();

    // The call has partial rollouts: try it without them.
    if staleness.slices() > 1 {
        changed.dag.set_stale(call, Stale::Plain(staleness.lag()));
        let unsliced = duration(forecast(&changed).filter(|unsliced| *unsliced < DISCOURAGE_BELOW * seconds)?);
        let message = format!(
            "partial rollouts do not pay here: an iteration takes {current}, and {unsliced} with `stale: {}`",
            staleness.lag()
        );
        return Some(Diagnostic::hint(Code::PartialRollouts, node.span, message).help(
            "they pay where devices wait for a few long responses; `--like RUN` or `--response-tokens` gives the planner real lengths",
        ));
    }

    // The call has none: try it with them.
    let oldest = newest + SLICES - 1;
    changed.dag.set_stale(call, Stale::Range(newest, oldest));
    if limit < MIN_TOKENS || !rlhf_lang::lint::prompts_are_known_early(&changed, sources) {
        return None;
    }
    let sliced = duration(forecast(&changed).filter(|sliced| seconds > ADVISE_ABOVE * sliced)?);
    let message = format!(
        "devices wait for the longest responses of `{}`: with `stale: {newest}..{oldest}` an iteration would take {sliced} instead of {current}",
        node.name
    );
    Some(
        Diagnostic::hint(Code::PartialRollouts, node.span, message)
            .help("that samples with older weights, and so changes the results; `async_grpo` has the loss for it"),
    )
}
