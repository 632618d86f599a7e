//! D322: numbers and matches that a program reads from its columns, tried on the rows.

use regex::Regex;
use rlhf_data::Row;
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::show::formula;
use rlhf_lang::graph::{Binary, ExprRef, Graph, Op, TextOp};
use rlhf_text::numbers::{last_number, parse_number};
use serde::Serialize;

use crate::text_expr::{Names, Recipe};

/// Characters from the end of a cell that a message shows.
const SHOWN: usize = 40;

/// `number(extract(answer, "#### (.*)"))`
#[derive(Serialize)]
pub struct Reading {
    text: Recipe,
    /// What is done to it in turn, with the regular expression of an `extract`. Nothing where a response is compared with it whole.
    steps: Vec<(TextOp, Option<String>)>,
    /// Whether the program provides for rows where it is none.
    is_guarded: bool,
    #[serde(skip)]
    expr: ExprRef,
}

/// The readings of one data set, with what they gave so far.
pub struct Nones {
    trials: Vec<Trial>,
    rows: usize,
}

struct Trial {
    reading: Reading,
    regexes: Vec<Option<Regex>>,
    nones: usize,
    /// The place and the text of the first.
    first: Option<(String, String)>,
}

/// All of a program that no other is made of.
pub fn readings(graph: &Graph) -> Vec<Reading> {
    let names = Names::of(graph);
    let may_be_none = |e: &ExprRef| {
        matches!(
            graph.expr(*e).op,
            Op::OnText(TextOp::Number | TextOp::LastNumber | TextOp::Extract)
        )
    };
    let mut found: Vec<Reading> = vec![];
    for expr in (0..graph.exprs.len() as u32)
        .rev()
        .map(ExprRef)
        .filter(may_be_none)
    {
        if !found
            .iter()
            .any(|outer| graph.unfolded(outer.expr).contains(&expr))
        {
            found.extend(Reading::of(graph, &names, expr));
        }
    }
    for expr in graph.exprs.iter().filter(|e| {
        matches!(
            e.op,
            Op::Binary(Binary::Eq) | Op::OnText(TextOp::Contains | TextOp::EndsWith)
        )
    }) {
        let recipes = expr
            .args
            .iter()
            .filter_map(|arg| Some((*arg, names.recipe(*arg)?)));
        if let Ok([(expr, text)]) = <[_; 1]>::try_from(recipes.collect::<Vec<_>>()) {
            found.push(Reading {
                text,
                steps: vec![],
                is_guarded: true,
                expr,
            });
        }
    }
    found
}

impl Reading {
    fn of(graph: &Graph, names: &Names, expr: ExprRef) -> Option<Reading> {
        let (mut e, mut steps) = (expr, vec![]);
        let text = loop {
            if let Some(text) = names.recipe(e) {
                break text;
            }
            let own = graph.expr(graph.definition(e).unwrap_or(e));
            match (&own.op, own.args.get(1).map(|arg| &graph.expr(*arg).op)) {
                (Op::OnText(TextOp::Extract), Some(Op::Text(pattern))) => {
                    steps.insert(0, (TextOp::Extract, Some(pattern.clone())))
                }
                (Op::OnText(op), None) => steps.insert(0, (*op, None)),
                (Op::Restrict(_) | Op::Top { .. }, _) => {}
                _ => return None,
            }
            e = own.args[0];
        };
        // A branch of an `if` and a part of the rows may be meant for the others.
        let guards = |other: &rlhf_lang::graph::Expr| match other.op {
            Op::Select => other.args[1..]
                .iter()
                .any(|branch| graph.unfolded(*branch).contains(&expr)),
            Op::Restrict(_) => !graph.unfolded(other.args[1]).contains(&expr),
            _ => false,
        };
        let is_filtered = graph
            .loads(rlhf_lang::graph::Scope::Step)
            .any(|(.., filter)| filter.is_some());
        Some(Reading {
            text,
            steps,
            is_guarded: is_filtered || graph.exprs.iter().any(guards),
            expr,
        })
    }
}

impl Nones {
    pub fn new(graph: &Graph, data: usize) -> Nones {
        let own = readings(graph)
            .into_iter()
            .filter(|reading| reading.text.data() == Some(data));
        let trial = |reading: Reading| Trial {
            regexes: reading
                .steps
                .iter()
                .map(|(_, pattern)| Regex::new(pattern.as_ref()?).ok())
                .collect(),
            reading,
            nones: 0,
            first: None,
        };
        Nones {
            trials: own.map(trial).collect(),
            rows: 0,
        }
    }

    /// Looks at the next rows.
    pub fn see(&mut self, rows: &[Row]) {
        self.rows += rows.len();
        for trial in &mut self.trials {
            for row in rows {
                if let Some(text) = trial
                    .reading
                    .text
                    .text(row)
                    .filter(|text| trial.result(text).is_none())
                {
                    trial.nones += 1;
                    trial.first.get_or_insert_with(|| (row.place(), text));
                }
            }
        }
    }

    /// One in ten rows is too many to be chance.
    pub fn found(self, graph: &Graph, path: &str) -> Vec<Diagnostic> {
        let often = |trial: &Trial| {
            trial.nones == self.rows || !trial.reading.is_guarded && trial.nones * 10 >= self.rows
        };
        let mut found: Vec<_> = self.trials.into_iter().rev().filter(often).filter_map(|trial| {
            let ((place, text), e) = (trial.first?, trial.reading.expr);
            let cut = text.char_indices().rev().nth(SHOWN).map_or(0, |(at, _)| at);
            let way_out = match &trial.reading.steps[..] {
                [] | [(TextOp::Number, _)] if last_number(&text).is_some() => "`last_number(…)` reads the last number of a text, and `std.maths:equal` compares formulas",
                _ => "a comparison with none is false, so no response to such a row is right" };
            let is = if trial.regexes.is_empty() { "is compared whole, and has working before its number" } else { "is none" };
            let message = format!("`{}` {is} in {} of {}", formula(graph, e), trial.nones, rlhf_data::count(self.rows));
            Some(Diagnostic::warning("D322", graph.expr(e).span, message).help(format!("{place} of `{path}` ends in {:?}; {way_out}", &text[cut..])))
        }).collect();
        found.dedup();
        found
    }
}

impl Trial {
    fn result(&self, text: &str) -> Option<String> {
        if self.regexes.is_empty()
            && text
                .lines()
                .last()
                .is_some_and(|line| line.contains("#### "))
        {
            return None;
        }
        self.reading.steps.iter().zip(&self.regexes).try_fold(
            text.to_string(),
            |text, ((op, _), regex)| match op {
                TextOp::Extract => {
                    let found = regex.as_ref()?.captures(&text)?;
                    Some(found.get(usize::from(found.len() > 1))?.as_str().into())
                }
                TextOp::Number => parse_number(&text).map(|_| text),
                TextOp::LastNumber => last_number(&text).map(|_| text),
                TextOp::Lower => Some(text.to_lowercase()),
                TextOp::Upper => Some(text.to_uppercase()),
                _ => Some(text.trim().into()),
            },
        )
    }
}
