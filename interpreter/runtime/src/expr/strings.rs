//! Operations on text, element by element.

use std::sync::Arc;

use regex::Regex;
use rlhf_lang::display::number::in_prompt;
use rlhf_lang::graph::{AxisId, Elem, Expr, Op, TextOp};
use rlhf_text::numbers::{last_number, parse_number};
use rlhf_text::{as_text, prefix};

use crate::fault::{Fault, Result};
use crate::value::{Data, Shapes, Value, align, to_bools, to_f64s};

/// A text operation over `axes`; `pattern` is the second operand's expression.
pub(super) fn apply(
    op: TextOp,
    args: &[&Value],
    pattern: Option<&Expr>,
    axes: &[AxisId],
    shapes: &Shapes,
) -> Result<Value> {
    let full = args
        .iter()
        .map(|a| align(a, axes, shapes))
        .collect::<Result<Vec<_>>>()?;
    let operand = |i: usize| -> Result<&[Option<Arc<str>>]> {
        full.get(i)
            .ok_or_else(|| super::missing_operand(i))?
            .texts()
    };
    let texts = operand(0)?;
    let numbers = |f: &dyn Fn(&str) -> Option<f64>| {
        let of = |t: &Option<Arc<str>>| t.as_deref().and_then(f).unwrap_or(f64::NAN);
        let numbers: Vec<f64> = texts.iter().map(of).collect();
        Value::from_f64(axes.to_vec(), &numbers, shapes)
    };
    let changed = |f: &dyn Fn(&str) -> Option<Arc<str>>| {
        let texts = texts.iter().map(|t| t.as_deref().and_then(f)).collect();
        Ok(Value::from_text(axes.to_vec(), texts))
    };
    let flags = |f: &dyn Fn(&str, &str) -> bool| {
        let both = |(a, b): (&Option<Arc<str>>, &Option<Arc<str>>)| match (a, b) {
            (Some(a), Some(b)) => f(a, b),
            _ => false,
        };
        let flags: Vec<bool> = texts.iter().zip(operand(1)?).map(both).collect();
        Value::from_bool(axes.to_vec(), &flags, shapes)
    };
    match op {
        TextOp::Contains => flags(&|x, part| x.contains(part)),
        TextOp::StartsWith => flags(&|x, part| x.starts_with(part)),
        TextOp::EndsWith => flags(&|x, part| x.ends_with(part)),
        TextOp::Matches => {
            let regex = compile(pattern)?;
            flags(&|x, _| regex.is_match(x))
        }
        TextOp::Extract => {
            let regex = compile(pattern)?;
            changed(&|x| {
                let found = regex.captures(x)?;
                let whole = if found.len() > 1 {
                    found.get(1)
                } else {
                    found.get(0)
                };
                Some(whole?.as_str().into())
            })
        }
        TextOp::Number => numbers(&parse_number),
        TextOp::LastNumber => numbers(&last_number),
        TextOp::Trim => changed(&|x| Some(x.trim().into())),
        TextOp::Lower => changed(&|x| Some(x.to_lowercase().into())),
        TextOp::Upper => changed(&|x| Some(x.to_uppercase().into())),
        TextOp::Words => numbers(&|x| Some(x.split_whitespace().count() as f64)),
        TextOp::Chars => numbers(&|x| Some(x.chars().count() as f64)),
        TextOp::Concat => {
            let joined = texts.iter().zip(operand(1)?).map(|(a, b)| match (a, b) {
                (Some(a), Some(b)) => Some(format!("{a}{b}").into()),
                _ => None,
            });
            Ok(Value::from_text(axes.to_vec(), joined.collect()))
        }
        TextOp::CommonPrefix => {
            let both = texts.iter().zip(operand(1)?).map(|(a, b)| match (a, b) {
                (Some(a), Some(b)) => Some(prefix::common_text(a, b).into()),
                _ => None,
            });
            Ok(Value::from_text(axes.to_vec(), both.collect()))
        }
        TextOp::RemovePrefix => {
            let both = texts.iter().zip(operand(1)?).map(|(x, prefix)| {
                let (x, prefix) = (x.as_deref()?, prefix.as_deref()?);
                Some(x.strip_prefix(prefix).unwrap_or(x).into())
            });
            Ok(Value::from_text(axes.to_vec(), both.collect()))
        }
        TextOp::Text | TextOp::Join => Err(Fault::new("a number or a list is expected")),
        TextOp::Opening | TextOp::System | TextOp::Reply | TextOp::Options => {
            Err(Fault::new("a conversation is expected"))
        }
    }
}

/// `text(x)` or `join(x, separator)` over `axes`, where x has the type `elem`.
pub(super) fn write(
    op: TextOp,
    elem: Elem,
    args: &[&Value],
    axes: &[AxisId],
    shapes: &Shapes,
) -> Result<Value> {
    let operand = |i: usize| {
        align(
            args.get(i).ok_or_else(|| super::missing_operand(i))?,
            axes,
            shapes,
        )
    };
    let texts: Vec<Option<String>> = match &operand(0)?.data {
        Data::Json(lists) if op == TextOp::Join => {
            let separators = operand(1)?;
            let both = lists.iter().zip(separators.texts()?);
            both.map(|(list, separator)| as_text::join(list, separator.as_deref()?))
                .collect()
        }
        Data::Json(values) => values.iter().map(|x| as_text::text(x)).collect(),
        Data::Num(numbers) => {
            let decimals = args.get(1).map(|n| n.as_f64()).transpose()?;
            let write = |x| in_prompt(x, elem, decimals.map(|n| n as usize));
            to_f64s(numbers)?.into_iter().map(write).collect()
        }
        Data::Bool(flags) => to_bools(flags)?
            .iter()
            .map(|b| Some(b.to_string()))
            .collect(),
        other => {
            return Err(Fault::new(format!(
                "{} cannot be written as text",
                other.kind()
            )));
        }
    };
    let texts = texts.into_iter().map(|text| text.map(Arc::from));
    Ok(Value::from_text(axes.to_vec(), texts.collect()))
}

fn compile(pattern: Option<&Expr>) -> Result<Regex> {
    let Some(Expr {
        op: Op::Text(text),
        span,
        ..
    }) = pattern
    else {
        return Err(Fault::new("a regular expression must be a constant"));
    };
    Regex::new(text).map_err(|e| {
        let why = e.to_string();
        // The last line names the reason; those before draw the pattern.
        let why = why
            .lines()
            .last()
            .unwrap_or("")
            .trim_start_matches("error: ");
        Fault::new(format!("`{text}` is not a regular expression: {why}"))
            .at(*span)
            .help("the syntax is that of the regex crate: no look-around, no back-references")
    })
}
