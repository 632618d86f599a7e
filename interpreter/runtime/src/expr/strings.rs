//! Operations on texts and conversations: the row evaluator's [`text_op`], mapped over elements.

use regex::Regex;
use rlhf_graph::display::number;
use rlhf_graph::{AxisId, Expr, Graph, Op, TextOp};
use rlhf_text::row::{Scalar, text_op};

use crate::fault::{Fault, Result};
use crate::value::{Shapes, Value, align, numel};

/// Maximum size of one concatenated text: about 16 million tokens.
const MAX_TEXT_BYTES: u64 = 64_000_000;

/// Evaluates `expr`, whose operation is `op` and whose operands are `args`.
pub(super) fn apply(op: TextOp, expr: &Expr, args: &[&Value], graph: &Graph, shapes: &Shapes) -> Result<Value> {
    let axes = &expr.ty.axes;
    let mut operands = args.iter().map(|arg| align(arg, axes, shapes)?.scalars());
    let first_operand = operands.next().ok_or_else(|| super::missing_operand(0))?;
    let xs = first_operand?;
    let ys = operands.next().transpose()?.unwrap_or_default();
    require_room(xs.iter().zip(&ys).map(|(x, y)| concatenated_bytes(op, x, y)))?;

    let regex = match op {
        TextOp::Matches | TextOp::Extract => Some(compile(expr.args.get(1).map(|pattern| graph.expr(*pattern)))?),
        _ => None,
    };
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
    require_room(parts.iter().map(|texts| texts.iter().flatten().map(|text| text.len() + separator.len()).sum()))?;

    let join = |texts: Vec<Option<&str>>| Some(texts.into_iter().collect::<Option<Vec<_>>>()?.join(separator).into());
    Ok(Value::from_text(axes.to_vec(), parts.into_iter().map(join).collect()))
}

/// The bytes to check for room before an operation: both texts of a concatenation, or the separators of a join. Other
/// operations count as 0.
fn concatenated_bytes(op: TextOp, x: &Scalar, y: &Scalar) -> usize {
    let bytes = |scalar: &Scalar| scalar.text().map_or(0, str::len);
    match (op, x) {
        (TextOp::Concat, _) => bytes(x) + bytes(y),
        (TextOp::Join, Scalar::Json(list)) => list.as_array().map_or(0, Vec::len) * bytes(y),
        _ => 0,
    }
}

/// Refuses texts of these sizes before they are allocated, since a failed allocation aborts the process.
fn require_room(sizes: impl Iterator<Item = usize> + Clone) -> Result<()> {
    let total = sizes.clone().sum::<usize>() as u64;
    if total <= MAX_TEXT_BYTES {
        return Ok(());
    }

    let longest = sizes.max().unwrap_or(0) as u64;
    // The next operation and the other ranks of this machine need room too.
    let room = rlhf_base::memory::allocatable().map_or(u64::MAX, |left| left / 3);
    let message = if longest > MAX_TEXT_BYTES {
        format!("this text would have {}, and the limit is {}", number::bytes(longest), number::bytes(MAX_TEXT_BYTES))
    } else if total > room {
        format!("these texts would take {}, and there is room for {}", number::bytes(total), number::bytes(room))
    } else {
        return Ok(());
    };
    Err(Fault::new(message)
        .help("a text doubles each time it is added to itself; shorten the texts or lower the batch"))
}

fn compile(pattern: Option<&Expr>) -> Result<Regex> {
    let Some(Expr { op: Op::Text(text), span, .. }) = pattern else {
        return Err(Fault::new("a regular expression must be a constant"));
    };
    Regex::new(text).map_err(|error| {
        let reason = error.to_string();
        // The last line names the reason; those before draw the pattern.
        let reason = reason.lines().last().unwrap_or("").trim_start_matches("error: ");
        Fault::new(format!("`{text}` is not a regular expression: {reason}"))
            .at(*span)
            .help("the syntax is that of the regex crate: no look-around, no back-references")
    })
}
