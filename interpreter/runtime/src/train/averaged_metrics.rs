//! R436: what the mean over an iteration's updates hides of a metric that is logged inside `train`.

use rlhf_graph::diag::Code;
use rlhf_graph::display::number::metric as shown;
use rlhf_graph::{ExprRef, Graph, Metric, Op, Reduce, Train};

use super::step::Update;
use crate::fault::Fault;

/// The end of its range at which a metric is of interest.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Extreme {
    Largest,
    Smallest,
}

impl Extreme {
    /// The extreme of a metric that only takes maxima, or only minima, in a block that may make several updates.
    pub fn of(graph: &Graph, train: &Train, metric: &Metric) -> Option<Extreme> {
        if train.minibatch.is_none() && train.epochs == 1 {
            return None;
        }

        // Walk down through the scalar arithmetic to the reductions that it combines.
        let mut extremes = vec![];
        let mut pending = vec![metric.expr];
        let mut seen = std::collections::BTreeSet::<ExprRef>::new();
        while let Some(expr) = pending.pop().map(|id| graph.expr(id)) {
            match &expr.op {
                Op::Reduce { op: Reduce::Max | Reduce::Any, .. } => extremes.push(Extreme::Largest),
                Op::Reduce { op: Reduce::Min | Reduce::All, .. } => extremes.push(Extreme::Smallest),
                Op::Reduce { .. } => return None,
                _ => pending.extend(expr.args.iter().filter(|arg| seen.insert(**arg))),
            }
        }
        extremes.first().copied().filter(|first| extremes.iter().all(|other| other == first))
    }

    /// The name under which a metric's extreme over the updates is logged.
    pub fn name(self, metric: &Metric) -> String {
        format!("{}.{}", metric.name, if self == Extreme::Largest { "max" } else { "min" })
    }

    /// The extreme of some values; NaN if there are none.
    pub fn among(self, values: impl Iterator<Item = f64>) -> f64 {
        values.fold(f64::NAN, if self == Extreme::Largest { f64::max } else { f64::min })
    }
}

/// The warning about the block's metric at `index`, if its mean over the `updates` misleads.
pub fn warning(graph: &Graph, train: &Train, index: usize, updates: &[Update], iteration: usize) -> Option<Fault> {
    let metric = &train.metrics[index];
    let name = &metric.name;
    let total = updates.len();
    let (finite, others): (Vec<f64>, Vec<f64>) =
        updates.iter().map(|update| update.metrics[index]).partition(|x| x.is_finite());
    // Without any finite value, the metric is logged as missing, which hides nothing.
    let first = *finite.first()?;

    let (message, help) = if let Some(value) = others.first() {
        (
            format!("`{name}` was {value} in {} of the {total} updates of iteration {iteration}", others.len()),
            "the logged value is the mean of the other updates; an `assert` in `train` stops at such a value"
                .to_owned(),
        )
    } else {
        let extreme = Extreme::of(graph, train, metric).filter(|_| finite.iter().any(|x| *x != first))?;
        let mean = shown(finite.iter().sum::<f64>() / total as f64);
        let reached = shown(extreme.among(finite.into_iter()));
        (
            format!(
                "`{name}` reached {reached} in iteration {iteration}, but is logged as {mean}, its mean over {total} updates"
            ),
            format!("read `{}` in metrics.jsonl, which has the extreme of each iteration", extreme.name(metric)),
        )
    };
    Some(Fault::code(Code::AveragedMetric, message).help(help).at(metric.span))
}
