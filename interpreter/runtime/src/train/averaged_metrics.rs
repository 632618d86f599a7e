//! R436: what the mean over an iteration's updates hides of a metric that is logged inside `train`.

use std::collections::BTreeSet;

use rlhf_graph::diag::Code;
use rlhf_graph::display::number::metric as shown;
use rlhf_graph::{Binary, Expr, ExprRef, Graph, Metric, Op, Reduce, Train, Unary};

use super::step::Update;
use crate::fault::Fault;

/// The end of its range at which a metric is of interest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Extreme {
    Largest,
    Smallest,
}

impl Extreme {
    /// The extreme of a metric that rises with some maxima and falls with some minima, or the reverse, in a block that may make several updates.
    pub fn of(graph: &Graph, train: &Train, metric: &Metric) -> Option<Extreme> {
        if train.minibatch.is_none() && train.epochs == 1 {
            return None;
        }

        // Walk down through the arithmetic to the reductions that it combines. Each comes with whether the metric rises with it.
        let number = |id: ExprRef| if let Op::Number(x) = graph.expr(id).op { Some(x) } else { None };
        let mut extremes = BTreeSet::new();
        let mut pending = BTreeSet::from([(metric.expr, true)]);
        while let Some((id, rises)) = pending.pop_last() {
            let Expr { op, args, .. } = graph.expr(id);
            match (op, &args[..]) {
                (Op::Reduce { op: op @ (Reduce::Max | Reduce::Any | Reduce::Min | Reduce::All), .. }, _) => {
                    let is_maximum = matches!(op, Reduce::Max | Reduce::Any);
                    extremes.insert(if is_maximum == rises { Extreme::Largest } else { Extreme::Smallest });
                }
                // A leaf is the same in every update.
                (_, []) => {}
                (Op::Unary(Unary::Neg), &[x]) => pending.extend([(x, !rises)]),
                (Op::Binary(Binary::Sub), &[x, y]) => pending.extend([(x, rises), (y, !rises)]),
                (
                    Op::Stop
                    | Op::Unary(Unary::Exp | Unary::Log | Unary::Sqrt)
                    | Op::Binary(Binary::Add | Binary::Min | Binary::Max),
                    _,
                ) => {
                    pending.extend(args.iter().map(|arg| (*arg, rises)));
                }
                (Op::Binary(Binary::Mul), &[factor, x]) if number(factor).is_some() => {
                    pending.extend([(x, rises == (number(factor)? >= 0.0))])
                }
                (Op::Binary(Binary::Mul | Binary::Div), &[x, factor]) => {
                    pending.extend([(x, rises == (number(factor)? >= 0.0))])
                }
                _ => return None,
            }
        }
        extremes.first().copied().filter(|_| extremes.len() == 1)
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
    finite.first()?;

    let (message, help) = if let Some(value) = others.first() {
        (
            format!("`{name}` was {value} in {} of the {total} updates of iteration {iteration}", others.len()),
            "the logged value is the mean of the other updates; an `assert` in `train` stops at such a value"
                .to_owned(),
        )
    } else {
        let extreme = Extreme::of(graph, train, metric)?;
        let mean = shown(finite.iter().sum::<f64>() / total as f64);
        let reached = Some(shown(extreme.among(finite.into_iter()))).filter(|reached| *reached != mean)?;
        (
            format!(
                "`{name}` reached {reached} in iteration {iteration}, but is logged as {mean}, its mean over {total} updates"
            ),
            format!("read `{}` in metrics.jsonl, which has the extreme of each iteration", extreme.name(metric)),
        )
    };
    Some(Fault::code(Code::AveragedMetric, message).help(help).at(metric.span))
}
