//! One pass over the rows of every data set, for the rules that need a tokenizer. Of a row nothing is kept but what a
//! message says about it.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;

use rayon::prelude::*;
use rlhf_data::Row;
use rlhf_text::Tokens;

use super::Loaded;
use super::case::{Case, Example};
use super::data_cache::Content;
use super::finding::{Finding, Subject};
use super::rule::length::{Lengths, Pair};
use super::rule::template::Template;
use super::rule::tokenizer::Special;
use super::rule::{length, tokenizer, turns};
use super::view::View;

/// So many rows go to one processor at a time.
const SLICE: usize = 64;
/// Of the first rows, so many tokens are looked at: a check that an editor makes takes no longer than this.
const QUICK: usize = 1 << 18;

/// How much of the rows is tokenised.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effort {
    /// What takes a moment.
    Quick,
    /// All that there is.
    Whole,
}

/// What is wrong between the rows, the templates and the models.
pub fn check(
    view: &View,
    content: &mut Content,
    paths: &[&str],
    effort: Effort,
    load: &mut dyn FnMut(&PathBuf) -> Loaded,
) -> Vec<Finding> {
    let mut found = vec![];
    let mut loaded: Vec<Option<Arc<Tokens>>> = vec![];
    for (index, call) in view.calls.iter().enumerate() {
        let tokens = call.folder.as_ref().map(&mut *load);
        loaded.push(match tokens {
            Some(Ok(tokens)) => Some(tokens),
            Some(Err(d)) => {
                found.push(Finding::told(*d, Subject::Call(index)));
                None
            }
            None => None,
        });
    }
    let mut cases: Vec<Case> = vec![];
    for (index, (call, tokens)) in view.calls.iter().zip(&loaded).enumerate() {
        if let (Some(tokens), Some(folder)) = (tokens, &call.folder) {
            cases.push(Case::new(index, call, tokens, folder, paths));
        }
    }
    let mut seen = Seen::new(&cases, &length::pairs(&cases));
    let sets: BTreeSet<usize> = cases.iter().filter_map(Case::data).collect();
    for data in sets {
        let mut own = Seen::new(&cases, &seen.pairs);
        // Further rows say nothing new about constant prompts.
        let varies = |case: &Case| case.data() == Some(data) && case.reads_columns();
        let effort = if cases.iter().any(varies) {
            effort
        } else {
            Effort::Quick
        };
        let read = content.each(data, "tokenising", &mut |rows| {
            own.look(&cases, data, rows, effort)
        });
        // Of files that cannot be read, only that is said.
        if let Some(Ok(complete)) = read {
            let complete = complete && own.all;
            let of = |case: &&mut Case| case.data() == Some(data);
            cases
                .iter_mut()
                .filter(of)
                .for_each(|case| case.complete = complete);
            seen.join(own);
        }
    }
    for (case, of_case) in cases.iter().zip(seen.cases) {
        found.extend(of_case.template.found(case));
        found.extend(turns::check(case));
        found.extend(of_case.lengths.found(case));
        found.extend(of_case.special.found(case));
        let here = Subject::Call(case.index);
        let named = found.iter().any(|f| f.code == "D320" && f.place == here);
        // A row that has such a token says more than their number.
        let news = tokenizer::check_agreement(case).into_iter();
        found.extend(news.filter(|f| !named || f.code != "D320"));
    }
    for pair in seen.pairs {
        pair.found(&cases, &mut found);
    }
    for (index, reader) in view.readers.iter().enumerate() {
        let makers = &loaded[reader.call];
        if let (Ok(own), Some(makers)) = (load(&reader.folder), makers) {
            found.extend(tokenizer::check_vocabulary(view, index, &own, makers));
        }
    }
    found
}

/// What was seen of some rows. Two that follow each other can be joined, so that several processors look at once.
struct Seen {
    cases: Vec<OfCase>,
    pairs: Vec<Pair>,
    /// No row was left out.
    all: bool,
    /// Tokens of the rows.
    spent: usize,
}

#[derive(Default)]
struct OfCase {
    template: Template,
    lengths: Lengths,
    special: Special,
}

impl Seen {
    fn new(cases: &[Case], pairs: &[Pair]) -> Seen {
        Seen {
            cases: cases.iter().map(|_| OfCase::default()).collect(),
            pairs: pairs.iter().map(Pair::fresh).collect(),
            all: true,
            spent: 0,
        }
    }

    /// Looks at a batch of rows, as far as the effort goes.
    fn look(
        &mut self,
        cases: &[Case],
        data: usize,
        rows: &[Row],
        effort: Effort,
    ) -> ControlFlow<()> {
        if effort == Effort::Whole {
            self.spread(cases, data, rows);
            return ControlFlow::Continue(());
        }
        let (mut done, before) = (0, self.spent);
        while done < rows.len() && self.spent < QUICK {
            // As many as the ones before let expect to fit, and never many more than those.
            let fit = (QUICK - self.spent) * done / (self.spent - before).max(1);
            let next = (done + fit.clamp(1, 1 + 4 * done)).min(rows.len());
            self.spread(cases, data, &rows[done..next]);
            done = next;
        }
        self.all &= done == rows.len();
        if self.all {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    }

    /// Looks at rows on all processors.
    fn spread(&mut self, cases: &[Case], data: usize, rows: &[Row]) {
        let slice = rows.len().div_ceil(2).clamp(1, SLICE);
        let slices = rows.par_chunks(slice).map(|rows| {
            let mut seen = Seen::new(cases, &self.pairs);
            rows.iter().for_each(|row| seen.see(cases, data, row));
            seen
        });
        // In the order of the rows, whoever was first.
        let slices: Vec<Seen> = slices.collect();
        slices.into_iter().for_each(|seen| self.join(seen));
    }

    fn see(&mut self, cases: &[Case], data: usize, row: &Row) {
        let mut examples: Vec<Example> = vec![];
        for (case, seen) in cases.iter().zip(&mut self.cases) {
            if case.data() != Some(data) {
                examples.push(Example::default());
                continue;
            }
            let example = case.example(row);
            self.spent += example.tokens();
            seen.template.see(case, row, &example);
            seen.lengths.see(case, row, &example);
            seen.special.see(case, row, &example);
            examples.push(example);
        }
        for pair in &mut self.pairs {
            pair.see(cases, &examples);
        }
    }

    fn join(&mut self, later: Seen) {
        for (own, later) in self.cases.iter_mut().zip(later.cases) {
            own.template.join(later.template);
            own.lengths.join(later.lengths);
            own.special.join(later.special);
        }
        for (own, later) in self.pairs.iter_mut().zip(later.pairs) {
            own.join(later);
        }
        self.all &= later.all;
        self.spent += later.spent;
    }
}
