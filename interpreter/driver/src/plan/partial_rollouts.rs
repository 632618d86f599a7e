//! P221: the forecast with and without partial rollouts. `stale:` changes results, so the planner only advises.

use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::display::number::duration;
use rlhf_lang::graph::{Graph, NodeKind, Scope, Stale};
use rlhf_lang::source::Sources;

/// Number of slices (iterations over which a response is sampled) to try for a program without partial rollouts.
const SLICES: usize = 4;
/// Speed-ups above which slices are advised, and below which they are advised against.
const ADVISE_ABOVE: f64 = 1.25;
const DISCOURAGE_BELOW: f64 = 1.1;
/// The shortest response limit for which slices are tried.
const MIN_TOKENS: usize = 256;

/// Compares an iteration of `seconds` with that of the program in which the longest rollout gains or loses its slices.
/// `forecast` gives the seconds of a program, if it fits.
pub fn advice(
    graph: &Graph,
    sources: &Sources,
    seconds: f64,
    forecast: impl Fn(&Graph) -> Option<f64>,
) -> Option<Diagnostic> {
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
