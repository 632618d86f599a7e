//! Operations on texts and conversations: the row evaluator's [`text_op`], mapped over elements.

use regex::Regex;
use rlhf_graph::{AxisId, Expr, Graph, Op, TextOp};
use rlhf_text::row::text_op;

use crate::fault::{Fault, Result};
use crate::value::{Shapes, Value, align, numel};

/// Evaluates `expr`, whose operation is `op` and whose operands are `args`.
pub(super) fn apply(op: TextOp, expr: &Expr, args: &[&Value], graph: &Graph, shapes: &Shapes) -> Result<Value> {
    let axes = &expr.ty.axes;
    let mut operands = args.iter().map(|arg| align(arg, axes, shapes)?.scalars());
    let xs = operands.next().ok_or_else(|| super::missing_operand(0))??;
    let ys = operands.next().transpose()?.unwrap_or_default();
    let regex = matches!(op, TextOp::Matches | TextOp::Extract)
        .then(|| compile(expr.args.get(1).map(|e| graph.expr(*e))))
        .transpose()?;
    let elem = graph.expr(expr.args[0]).ty.elem;
    let results = xs.iter().enumerate().map(|(i, x)| text_op(op, (x, elem), ys.get(i), regex.as_ref()));
    let wrong_type = || Fault::new(format!("this operation does not take {}", args[0].data.kind()));
    let results = results.collect::<Option<_>>().ok_or_else(wrong_type)?;
    Value::from_scalars(axes.clone(), expr.ty.elem, results, shapes)
}

/// Joins the texts along the axis of `x` that `axes` lacks. The result is none if one of them is.
pub(super) fn join_along(x: &Value, separator: &Value, axes: &[AxisId], shapes: &Shapes) -> Result<Value> {
    let separator = separator.texts()?[0].as_deref().unwrap_or_default();
    let mut parts = vec![vec![]; numel(axes, shapes)?];
    for (segment, text) in super::keyed::segments(axes, &x.axes, shapes)?.into_iter().zip(x.texts()?) {
        parts[segment as usize].push(text.as_deref());
    }
    let join = |own: Vec<Option<&str>>| Some(own.into_iter().collect::<Option<Vec<_>>>()?.join(separator).into());
    Ok(Value::from_text(axes.to_vec(), parts.into_iter().map(join).collect()))
}

fn compile(pattern: Option<&Expr>) -> Result<Regex> {
    let Some(Expr { op: Op::Text(text), span, .. }) = pattern else {
        return Err(Fault::new("a regular expression must be a constant"));
    };
    Regex::new(text).map_err(|e| {
        let why = e.to_string();
        // The last line names the reason; those before draw the pattern.
        let why = why.lines().last().unwrap_or("").trim_start_matches("error: ");
        Fault::new(format!("`{text}` is not a regular expression: {why}"))
            .at(*span)
            .help("the syntax is that of the regex crate: no look-around, no back-references")
    })
}
