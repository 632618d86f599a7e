//! D314: too few rows for one batch.

use rlhf_data::Extent;
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::graph::{AxisSize, DataFormat, Graph, NodeKind, Schedule, Scope};
use rlhf_lang::source::Span;

/// Reports an empty file. If the file was read completely, also reports too few rows for a batch, before the step's
/// `where` (`count`) or after it (`kept`).
pub fn check(graph: &Graph, index: usize, count: usize, kept: usize, complete: bool) -> Option<Diagnostic> {
    let data = &graph.data[index];
    if count == 0 {
        return Some(rlhf_data::no_rows(data));
    }
    if !complete {
        return None;
    }

    let (batch, span) = batch(graph, index).filter(|_| !is_part_of_mixture(graph, index))?;
    let rows = rlhf_data::count(count);
    let is_param = graph.params.iter().any(|param| param.name == "batch" && param.value.number() == Some(batch as f64));
    let setting = if is_param { format!(", as in `batch={count}`") } else { String::new() };
    let help = format!("add rows, or reduce the batch size to at most {count}{setting}");

    let is_trained_on = graph.loads(Scope::Step).any(|(loaded, ..)| loaded.0 as usize == index);
    if count < batch && kept > 0 && is_trained_on && matches!(graph.schedule, Schedule::Epochs(_)) {
        let message = format!("{rows} cannot fill one batch of {batch}, so rows are repeated");
        let warning = Diagnostic::warning(Code::TooFewRows, data.path_span, message);
        return Some(warning.help(help));
    }
    if count < batch {
        let message = format!("{rows} cannot fill one batch of {batch}");
        let error = Diagnostic::error(Code::TooFewRows, data.path_span, message)
            .label(span, format!("takes {batch} rows at a time"));
        return Some(error.help(help));
    }

    let (.., filter) = graph.loads(Scope::Step).find(|(loaded, ..)| loaded.0 as usize == index)?;
    if kept >= batch {
        return None;
    }
    let span = graph.expr(filter?).span;
    let message = format!("{kept} of {rows} can meet this condition; a batch has {batch}");
    Some(match kept {
        0 => Diagnostic::error(Code::TooFewRows, span, message).help("relax the condition, or add rows"),
        _ => Diagnostic::warning(Code::TooFewRows, span, message).help("they are repeated to fill it"),
    })
}

/// The extent to read so that the batch size can be checked: a large batch needs more than the first rows.
pub fn extent(graph: &Graph, index: usize, requested: Extent) -> Extent {
    match (requested, batch(graph, index)) {
        (Extent::Head, Some((batch, _))) if batch > rlhf_data::HEAD => Extent::First(batch),
        _ => requested,
    }
}

/// Whether a dataset has the training rows of one task of a mixture, whose batches are filled by all its tasks.
fn is_part_of_mixture(graph: &Graph, index: usize) -> bool {
    graph.data.iter().any(|data| data.format == DataFormat::Mixture)
        && graph.loads(Scope::Step).any(|(loaded, ..)| loaded.0 as usize == index)
}

/// The rows that one iteration takes, and where the program says so.
fn batch(graph: &Graph, index: usize) -> Option<(usize, Span)> {
    graph.dag.order().find_map(|id| {
        let node = graph.dag.node(id);
        match &node.kind {
            NodeKind::Load { data, axis, .. } if data.0 as usize == index => match graph.axis(*axis).size {
                AxisSize::Fixed(n) => match node.scope {
                    Scope::Step => Some((n, node.span)),
                    Scope::Eval(eval) => Some((n / graph.evals[eval as usize].copies(), node.span)),
                },
                _ => None,
            },
            _ => None,
        }
    })
}
