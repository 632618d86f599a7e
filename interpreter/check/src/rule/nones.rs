//! D322: numbers and regex matches that a program parses from its columns, and that are often none.
//!
//! A *parse* is an expression over a row that is none if the text does not match, such as `number(answer)`. This rule
//! evaluates each parse on the rows, and counts those in which it fails.
//!
//! The same counting finds a missing parse. In `response.text == answer`, the column is *compared whole*. That counts
//! as a failure if the cell is a worked solution whose last line has GSM8K's marker, as in `#### 42`.

use rayon::prelude::*;
use rlhf_data::Row;
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::graph::show::formula;
use rlhf_lang::graph::{Binary, Elem, Expr, ExprRef, Graph, Op, Scope, TextOp};
use rlhf_text::numbers::last_number;
use rlhf_text::row::{RowCompiler, RowExpr, Scalar};
use serde::Serialize;

/// Characters from the end of a cell that a message shows.
const SHOWN_CHARS: usize = 40;

/// An expression such as `number(extract(answer, "#### (.*)"))`, or a text that a response is compared with whole.
#[derive(Serialize)]
pub struct Parse {
    pub value: RowExpr,
    /// The text that is parsed; none if `value` is compared whole.
    text: Option<RowExpr>,
    /// Whether the program may handle the rows where it is none.
    is_guarded: bool,
    /// Whether the step's `where` reads it, which it does in every row.
    is_in_filter: bool,
    #[serde(skip)]
    expr: ExprRef,
    #[serde(skip)]
    counts: NoneCounts,
}

/// The results of a parse on the rows so far.
#[derive(Default)]
struct NoneCounts {
    rows: usize,
    nones: usize,
    /// The position and the text of the first none.
    first: Option<(String, String)>,
}

/// The parses that can be evaluated from a row alone, and the texts that are compared whole. Of nested parses, such as
/// `number(extract(…))`, only the outermost is listed.
pub fn parses(graph: &Graph) -> Vec<Parse> {
    let compiler = RowCompiler::new(graph);
    let mut parses: Vec<Parse> = vec![];
    // In reverse order, an expression comes before its operands.
    let exprs = (0..graph.exprs.len() as u32).rev().map(ExprRef);
    for expr in exprs.filter(|e| may_be_none(graph.expr(*e))) {
        let contains = |outer: &Parse| graph.unfolded(outer.expr).contains(&expr);
        if !parses.iter().any(contains) {
            parses.extend(Parse::of(graph, &compiler, expr));
        }
    }

    // Comparisons in which the row determines exactly one text; the other is known only in a run.
    for comparison in &graph.exprs {
        if let Op::Binary(Binary::Eq) | Op::OnText(TextOp::Contains | TextOp::EndsWith) = comparison.op {
            let texts = comparison.args.iter().filter(|arg| graph.expr(**arg).ty.elem == Elem::Text);
            let known = texts.filter_map(|arg| Some((*arg, compiler.compile(*arg).known()?)));
            if let Ok([(expr, value)]) = <[_; 1]>::try_from(Vec::from_iter(known)) {
                parses.push(Parse {
                    value,
                    text: None,
                    is_guarded: true,
                    is_in_filter: false,
                    expr,
                    counts: NoneCounts::default(),
                });
            }
        }
    }
    parses
}

/// The warnings about the parses of the dataset at `path`.
pub fn findings(parses: Vec<Parse>, graph: &Graph, path: &str) -> Vec<Diagnostic> {
    let parses = parses.into_iter().rev();
    let mut warnings = Vec::from_iter(parses.filter_map(|parse| parse.warning(graph, path)));
    warnings.dedup();
    warnings
}

fn may_be_none(expr: &Expr) -> bool {
    matches!(expr.op, Op::OnText(TextOp::Number | TextOp::LastNumber | TextOp::Extract))
}

impl Parse {
    fn of(graph: &Graph, compiler: &RowCompiler, expr: ExprRef) -> Option<Parse> {
        let value = compiler.compile(expr).known()?;
        let reads = |e: &ExprRef| graph.unfolded(*e).contains(&expr);
        // An `if` or a subset of the rows may be there to handle the nones.
        let guards = |other: &Expr| match other.op {
            // The parse is in a branch; argument 0 is the condition.
            Op::Select => other.args[1..].iter().any(reads),
            // Argument 1 selects the rows. If it reads the parse, then the parse is computed in all rows.
            Op::Restrict(_) => !reads(&other.args[1]),
            _ => false,
        };

        let mut filters = graph.loads(Scope::Step).filter_map(|(.., filter)| filter);
        let is_in_filter = filters.any(|filter| reads(&filter));

        let innermost = graph.unfolded(expr).into_iter().find(|e| may_be_none(graph.expr(*e)))?;
        Some(Parse {
            text: Some(compiler.compile(graph.expr(innermost).args[0])),
            is_guarded: is_in_filter || !value.is_exact() || graph.exprs.iter().any(guards),
            is_in_filter,
            value,
            expr,
            counts: NoneCounts::default(),
        })
    }

    /// Whether the parse fails in a row; `None` if a run filters the row out before it computes the parse.
    fn fails(&self, row: &Row) -> Option<bool> {
        let evaluated = self.value.eval(row);
        let last_line = || evaluated.value.as_ref()?.text()?.lines().last();
        (self.is_in_filter || !evaluated.is_filtered_out).then(|| match self.text {
            Some(_) => evaluated.has_none,
            None => last_line().is_some_and(|line| line.contains("#### ")),
        })
    }

    /// Counts the next rows.
    pub fn observe(&mut self, rows: &[Row]) {
        let results: Vec<Option<bool>> = rows.par_iter().map(|row| self.fails(row)).collect();
        let mut failed = rows.iter().zip(&results).filter(|(_, fails)| **fails == Some(true));
        self.counts.rows += results.iter().flatten().count();
        self.counts.nones += failed.clone().count();

        if let (None, Some((row, _))) = (&self.counts.first, failed.next()) {
            let text = self.text.as_ref().unwrap_or(&self.value).eval(row).value;
            let text = text.as_ref().and_then(Scalar::text).unwrap_or_default();
            self.counts.first = Some((row.place(), text.into()));
        }
    }

    /// Warns if the parse fails in every row. If the program does not handle nones, 10 % of the rows suffice.
    fn warning(self, graph: &Graph, path: &str) -> Option<Diagnostic> {
        let NoneCounts { rows, nones, first } = self.counts;
        let is_often = nones == rows || !self.is_guarded && nones * 10 >= rows;
        let (place, text) = first.filter(|_| is_often)?;
        let e = self.expr;

        let is_whole = self.text.is_none();
        let parsers = graph.unfolded(e).into_iter().map(|e| graph.expr(e)).filter(|e| may_be_none(e));
        let wants_number = is_whole || parsers.map(|e| &e.op).eq([&Op::OnText(TextOp::Number)]);
        let advice = match last_number(&text) {
            Some(_) if wants_number => {
                "`last_number(…)` reads the last number of a text, and `std.maths:equal` compares formulas"
            }
            _ => "a comparison with none is false, so no response to such a row is right",
        };

        let problem = if is_whole { "is compared as a whole, and has text before its number" } else { "is none" };
        let shown = formula(graph, e);
        let rows = rlhf_data::count(rows);
        let message = format!("`{shown}` {problem} in {nones} of {rows}");
        let tail = &text[text.char_indices().rev().nth(SHOWN_CHARS).map_or(0, |(offset, _)| offset)..];
        let help = format!("{place} of `{path}` ends in {tail:?}; {advice}");
        Some(Diagnostic::warning(Code::ColumnGivesNone, graph.expr(e).span, message).help(help))
    }
}
