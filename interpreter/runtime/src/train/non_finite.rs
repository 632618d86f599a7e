//! Explains a loss that is NaN or infinite.

use std::collections::{BTreeSet, HashMap};

use rlhf_graph::show::formula;
use rlhf_graph::{Binary, ExprRef, Graph, NodeKind, Op, Reduce, Scope, Train, ValueId};

use crate::expr::{self, Env, NonFinite, subexpressions, values_read};
use crate::fault::Fault;

/// R401 for a loss that is none or not finite. It names the first model output that is not finite, or else a count of zero by which
/// the loss was divided, or the first none that it was computed from.
pub fn not_finite(graph: &Graph, train: &Train, env: &Env, loss: f64) -> Fault {
    let name = &graph.model(train.model).name;
    let subject = format!("the loss of `train {name}` became {loss}");
    let span = graph.expr(train.loss).span;
    let live = train.forwards.iter().flat_map(|f| &f.outputs);
    let mut live = live.map(|(_, value)| *value);
    if let Some((value, found)) = live.find_map(|v| Some((v, first_non_finite(graph, env, v)?))) {
        let of = &graph.value(value).name;
        let message = format!("{subject}: `{of}` is {} at {}", found.number, found.place);
        return Fault::code("R401", message).at(span).help(CAUSES);
    }
    if let Some((count, place)) = zero_count_in(graph, train.loss, env) {
        let count = formula(graph, count);
        let place = match place.as_str() {
            "" => String::new(),
            place => format!(" at {place}"),
        };
        let message = format!("{subject}: there is nothing to learn from, `{count}` is 0{place}");
        return Fault::code("R401", message).at(span).help(format!(
            "`where:` or truncation may have removed every token that counts: raise the response limit, or leave rows without such \
             tokens out of the data; `max({count}, 1)` skips them"
        ));
    }
    let Some((value, found)) = none_in(graph, train.loss, env) else {
        return Fault::code("R401", subject).at(span).help(CAUSES);
    };
    let of = &graph.value(value).name;
    Fault::code("R401", format!("{subject}: `{of}` is none at {}", found.place))
        .at(span)
        .help("`last_number` of a text without a number is none, and so is what is computed from it; `last_number(…, otherwise: 0)` gives a number")
}

const CAUSES: &str = "a division by a standard deviation of 0, an `exp` of a large difference or a learning rate that is too high are the usual causes";

fn first_non_finite(graph: &Graph, env: &Env, value: ValueId) -> Option<NonFinite> {
    let value = env.values.get(&value)?;
    let found = expr::first_non_finite(value, graph, &env.shapes);
    found.ok().flatten()
}

/// The denominator of a 0 / 0 in the loss, and its position. A standard deviation does not count: it says nothing of how much there
/// is to learn.
fn zero_count_in(graph: &Graph, loss: ExprRef, env: &Env) -> Option<(ExprRef, String)> {
    let non_finite = |e: ExprRef| {
        let value = tch::no_grad(|| expr::eval(graph, e, env)).ok()?;
        expr::first_non_finite(&value, graph, &env.shapes).ok()
    };
    let is_spread = |e: &ExprRef| {
        let op = &graph.expr(*e).op;
        matches!(op, Op::Reduce { op, .. } if matches!(op, Reduce::Std | Reduce::Var))
    };
    subexpressions(graph, loss).into_iter().find_map(|e| {
        let expr = graph.expr(e);
        let (Op::Binary(Binary::Div), [numerator, denominator]) = (&expr.op, &expr.args[..]) else {
            return None;
        };
        let finite = non_finite(*numerator)?.is_none() && non_finite(*denominator)?.is_none();
        let found = non_finite(e)??;
        let counts = !subexpressions(graph, *denominator).iter().any(is_spread);
        (finite && counts && found.number.is_nan()).then_some((*denominator, found.place))
    })
}

/// The value furthest back that has a none, among those from which the loss was computed.
fn none_in(graph: &Graph, loss: ExprRef, env: &Env) -> Option<(ValueId, NonFinite)> {
    let nodes = graph.order(Scope::Step).into_iter();
    let maps = nodes.filter_map(|id| match &graph.dag.node(id).kind {
        NodeKind::Map { expr, value } => Some((*value, *expr)),
        _ => None,
    });
    let maps: HashMap<ValueId, ExprRef> = maps.collect();
    let (mut from, mut found) = (loss, None);
    // A value is computed from earlier ones, so this ends.
    loop {
        let none = |v| first_non_finite(graph, env, v).filter(|n| n.number.is_nan());
        // An update on several ranks has only the per-token values that it reads. Others stand for what they were computed from.
        let (mut read, mut open) = (BTreeSet::new(), vec![from]);
        while let Some(e) = open.pop() {
            let absent = values_read(graph, e).filter(|v| read.insert(*v) && !env.values.contains_key(v));
            open.extend(absent.filter_map(|v| maps.get(&v)));
        }
        let nones = read.into_iter().filter_map(|v| Some((v, none(v)?)));
        let Some((value, none)) = nones.min_by_key(|(v, _)| v.0) else {
            return found;
        };
        found = Some((value, none));
        match maps.get(&value) {
            Some(expr) => from = *expr,
            None => return found,
        }
    }
}
