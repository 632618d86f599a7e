//! Single edits of a program's reward and loss, and the replacement of all its names.

use std::collections::{BTreeMap, BTreeSet};

use rlhf_lang::facts::NameKind;
use rlhf_lang::settings::Setting;
use rlhf_lang::source::{FileId, Span};
use rlhf_lang::syntax::ast::{BinaryOp, Expr, ExprKind, File, ItemKind, Stmt, StmtKind, UnaryOp};

use crate::sema::check;

pub struct Mutant {
    /// `before => after`, on one line.
    pub edit: String,
    pub text: String,
}

/// The program with each sign, comparison and pair of arguments that reaches a loss, or a task's `score`, changed in turn.
pub fn mutants(text: &str) -> Vec<Mutant> {
    let file = check(text, &[]).file;
    let mut used_names = BTreeSet::new();
    let mut edits = vec![];

    let score = file.items.iter().find_map(|item| match &item.kind {
        ItemKind::Fn(function) if function.name.text == "score" => Some(function),
        _ => None,
    });
    if let Some(score) = score {
        add_edits(text, &score.value, &mut used_names, &mut edits);
    }

    // Walking backwards, a binding is mutated only if a later statement that reaches a loss reads it.
    for statement in statements(&file).into_iter().chain(score.iter().flat_map(|score| &score.bindings)).rev() {
        let root = match &statement.kind {
            StmtKind::Minimize(loss) => {
                if !matches!(loss.kind, ExprKind::Unary { .. }) {
                    edits.push((loss.span, format!("-({})", slice(text, loss.span))));
                }
                loss
            }
            StmtKind::Rows { cond, .. } => cond,
            StmtKind::Bind { name, value } if used_names.contains(&name.text) => value,
            _ => continue,
        };
        add_edits(text, root, &mut used_names, &mut edits);
    }

    edits.sort_by_key(|(span, _)| span.lo);
    let mutant = |(span, new): (Span, String)| Mutant {
        edit: Vec::from_iter(format!("{} => {new}", slice(text, span)).split_whitespace()).join(" "),
        text: format!("{}({new}){}", &text[..span.lo as usize], &text[span.hi as usize..]),
    };
    edits.into_iter().map(mutant).collect()
}

/// Adds the replacements within an expression, and the names that it reads.
fn add_edits<'a>(text: &str, root: &'a Expr, used_names: &mut BTreeSet<&'a String>, edits: &mut Vec<(Span, String)>) {
    let mut pending = vec![root];
    while let Some(expr) = pending.pop() {
        match &expr.kind {
            ExprKind::Call { callee, .. } if ["generate", "answer", "chat"].contains(&&*callee.text) => continue,
            ExprKind::Name(name) => used_names.extend([name]),
            _ => edits.extend(replacements(text, expr).into_iter().map(|new| (expr.span, new))),
        }
        pending.extend(operands(expr));
    }
}

/// The program with meaningless names for its bindings, params, models, rewards, columns and metrics. It
/// reads the same files, so the columns of a pool and the keys in those files stay. So do the settings.
pub fn renamed(text: &str) -> String {
    let compiled = check(text, &[]);
    let name = |span: Span| slice(text, span).bytes().fold("x".to_string(), |name, byte| format!("{name}{byte:x}"));
    let mut edits = BTreeMap::new();
    let mut kept = vec![];
    for item in &compiled.file.items {
        match &item.kind {
            ItemKind::Data(data) if data.is_pool() => kept.extend(data.columns.iter().map(|column| column.name.span)),
            ItemKind::Data(data) => {
                for column in &data.columns {
                    edits.insert([column.name.span.lo, column.name.span.hi], name(column.name.span));
                    if column.from.is_none() {
                        edits.insert([column.ty.span.hi; 2], format!(" from \"{}\"", column.name.text));
                    }
                }
            }
            ItemKind::Param(param) if Setting::named(&param.name.text).is_some() => kept.push(param.name.span),
            ItemKind::Use(import) => kept.extend(import.names.iter().map(|name| name.span)),
            _ => {}
        }
    }

    for occurrence in compiled
        .facts
        .names
        .iter()
        .filter(|occurrence| occurrence.span.file == FileId(0) && occurrence.kind != NameKind::Function)
    {
        if let Some(definition) = occurrence.def.filter(|span| span.file == FileId(0) && !kept.contains(span))
            && slice(text, definition) == slice(text, occurrence.span)
            && !matches!(occurrence.kind, NameKind::Axis(_) | NameKind::Data(_))
        {
            edits.insert([occurrence.span.lo, occurrence.span.hi], name(definition));
        }
    }
    for statement in statements(&compiled.file) {
        if let StmtKind::Log(metrics) = &statement.kind {
            edits.extend(metrics.iter().map(|(metric, _)| ([metric.span.lo, metric.span.hi], name(metric.span))));
        }
    }

    // The facts omit a rollout that is the argument of `len`.
    for call in regex::Regex::new(r"\blen\((\w+),").expect("a valid pattern").captures_iter(text) {
        let spans = call.get(1).map(|rollout| Span::new(FileId(0), rollout.start(), rollout.end()));
        edits.extend(spans.map(|span| ([span.lo, span.hi], name(span))));
    }

    let mut text = text.to_string();
    for ([lo, hi], new) in edits.into_iter().rev() {
        text.replace_range(lo as usize..hi as usize, &new);
    }
    text
}

/// The statements of the step, with each `train` replaced by its body.
fn statements(file: &File) -> Vec<&Stmt> {
    let step = file.items.iter().flat_map(|item| match &item.kind {
        ItemKind::Step(step) => &step.body[..],
        _ => &[],
    });
    let flattened = step.flat_map(|statement| match &statement.kind {
        StmtKind::Train { body, .. } => &body[..],
        _ => std::slice::from_ref(statement),
    });
    flattened.collect()
}

fn operands(expr: &Expr) -> Vec<&Expr> {
    match &expr.kind {
        ExprKind::Call { args, .. } => args.iter().map(|arg| &arg.value).collect(),
        ExprKind::Member { base: inner, .. } | ExprKind::Unary { operand: inner, .. } | ExprKind::Paren(inner) => {
            vec![inner]
        }
        ExprKind::Binary { left, right, .. } => vec![left, right],
        ExprKind::If { cond, then, otherwise } => vec![cond, then, otherwise],
        _ => vec![],
    }
}

fn replacements(text: &str, expr: &Expr) -> Vec<String> {
    use BinaryOp::*;
    let between = |lo: u32, hi: u32| &text[lo as usize..hi as usize];
    let operand = |child: &Expr| match (&expr.kind, &child.kind) {
        (ExprKind::Binary { .. }, ExprKind::Binary { .. }) | (_, ExprKind::If { .. }) => {
            format!("({})", slice(text, child.span))
        }
        _ => slice(text, child.span).to_string(),
    };
    let swapped = |a: &Expr, b: &Expr| {
        let before = between(expr.span.lo, a.span.lo);
        [before, &operand(b), between(a.span.hi, b.span.lo), &operand(a), between(b.span.hi, expr.span.hi)].concat()
    };

    match &expr.kind {
        ExprKind::Unary { op: UnaryOp::Neg | UnaryOp::Not, operand } => vec![slice(text, operand.span).into()],
        ExprKind::If { then, otherwise, .. } => vec![swapped(then, otherwise)],
        ExprKind::Binary { op, op_span, left, right } => {
            let opposites: &[&str] = match op {
                Add => &["-"],
                Sub => &["+"],
                Eq => &["!="],
                Ne => &["=="],
                Lt | Le => &[">", "=="],
                Gt | Ge => &["<", "=="],
                _ => &[],
            };
            let with =
                |new: &&str| [between(expr.span.lo, op_span.lo), new, between(op_span.hi, expr.span.hi)].concat();
            opposites.iter().map(with).chain(matches!(op, Sub | Div).then(|| swapped(left, right))).collect()
        }
        ExprKind::Call { args, .. } => {
            let positional = Vec::from_iter(args.iter().filter(|arg| arg.label.is_none()).map(|arg| &arg.value));
            let pairs = (0..positional.len()).flat_map(|second| (0..second).map(move |first| (first, second)));
            pairs.map(|(first, second)| swapped(positional[first], positional[second])).collect()
        }
        _ => vec![],
    }
}

fn slice(text: &str, span: Span) -> &str {
    &text[span.lo as usize..span.hi as usize]
}
