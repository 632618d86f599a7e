//! One pass over the rows of every data set, for the rules that need a tokenizer. Only statistics are kept, no rows.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;

use rayon::prelude::*;
use rlhf_data::Row;
use rlhf_text::Tokenizer;

use super::LoadedTokenizer;
use super::data_cache::RowLoader;
use super::encoder::{Encoder, Example};
use super::finding::{Finding, Subject};
use super::rule::length::{LengthStats, ResponsePair};
use super::rule::template::TemplateStats;
use super::rule::tokenizer::SpecialTokenStats;
use super::rule::{length, tokenizer, turns};
use super::view::View;

/// Rows per parallel task.
const SLICE: usize = 64;
/// Token budget of a quick check, which bounds the time an editor waits.
const QUICK: usize = 1 << 18;

/// The share of the rows that is tokenised.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Budget {
    /// Up to [`QUICK`] tokens.
    Quick,
    /// Every row.
    Whole,
}

/// Checks the rows against the tokenizers, the chat templates and the models.
pub fn check(
    view: &View,
    loader: &mut RowLoader,
    paths: &[&str],
    budget: Budget,
    load: &mut dyn FnMut(&PathBuf) -> LoadedTokenizer,
) -> Vec<Finding> {
    let mut found = vec![];
    let mut loaded: Vec<Option<Arc<Tokenizer>>> = vec![];
    for (index, call) in view.calls.iter().enumerate() {
        let tokens = call.folder.as_ref().map(&mut *load);
        loaded.push(match tokens {
            Some(Ok(tokens)) => Some(tokens),
            Some(Err(d)) => {
                found.push(Finding::from_diagnostic(*d, Subject::Call(index)));
                None
            }
            None => None,
        });
    }
    let mut encoders: Vec<Encoder> = vec![];
    for (index, (call, tokens)) in view.calls.iter().zip(&loaded).enumerate() {
        if let (Some(tokens), Some(folder)) = (tokens, &call.folder) {
            encoders.push(Encoder::new(index, call, tokens, folder, paths));
        }
    }
    let mut stats = RowStats::new(&encoders, &length::pairs(&encoders));
    let sets: BTreeSet<usize> = encoders.iter().filter_map(Encoder::data).collect();
    for data in sets {
        let mut own = RowStats::new(&encoders, &stats.pairs);
        // Further rows say nothing new about constant prompts.
        let varies = |encoder: &Encoder| encoder.data() == Some(data) && encoder.reads_columns();
        let budget = if encoders.iter().any(varies) {
            budget
        } else {
            Budget::Quick
        };
        let read = loader.for_each_batch(data, "tokenising", &mut |rows| {
            own.observe_batch(&encoders, data, rows, budget)
        });
        // An unreadable file gets no further findings.
        if let Some(Ok(complete)) = read {
            let complete = complete && own.all;
            let of = |encoder: &&mut Encoder| encoder.data() == Some(data);
            encoders
                .iter_mut()
                .filter(of)
                .for_each(|encoder| encoder.complete = complete);
            stats.merge(own);
        }
    }
    for (encoder, stats) in encoders.iter().zip(stats.calls) {
        found.extend(stats.template.findings(encoder));
        found.extend(turns::check(encoder));
        found.extend(stats.lengths.findings(encoder));
        found.extend(stats.special.findings(encoder));
        let here = Subject::Call(encoder.index);
        let named = found.iter().any(|f| f.code == "D320" && f.place == here);
        // A row with such a token is a better message than the vocabulary sizes.
        let others = tokenizer::check_agreement(encoder).into_iter();
        found.extend(others.filter(|f| !named || f.code != "D320"));
    }
    for pair in stats.pairs {
        pair.findings(&encoders, &mut found);
    }
    for (index, reader) in view.readers.iter().enumerate() {
        let makers = &loaded[reader.call];
        if let (Ok(own), Some(makers)) = (load(&reader.folder), makers) {
            found.extend(tokenizer::check_vocabulary(view, index, &own, makers));
        }
    }
    found
}

/// Statistics of consecutive rows. Neighbours merge, so that several threads can work at once.
struct RowStats {
    calls: Vec<CallStats>,
    pairs: Vec<ResponsePair>,
    /// True if no row was left out.
    all: bool,
    /// Tokens seen so far.
    spent: usize,
}

#[derive(Default)]
struct CallStats {
    template: TemplateStats,
    lengths: LengthStats,
    special: SpecialTokenStats,
}

impl RowStats {
    fn new(encoders: &[Encoder], pairs: &[ResponsePair]) -> RowStats {
        RowStats {
            calls: encoders.iter().map(|_| CallStats::default()).collect(),
            pairs: pairs.iter().map(ResponsePair::zeroed).collect(),
            all: true,
            spent: 0,
        }
    }

    /// Adds a batch of rows, as far as the budget goes.
    fn observe_batch(
        &mut self,
        encoders: &[Encoder],
        data: usize,
        rows: &[Row],
        budget: Budget,
    ) -> ControlFlow<()> {
        if budget == Budget::Whole {
            self.observe_parallel(encoders, data, rows);
            return ControlFlow::Continue(());
        }
        let (mut done, before) = (0, self.spent);
        while done < rows.len() && self.spent < QUICK {
            // As many rows as should fit at the mean length so far, growing at most fivefold.
            let fit = (QUICK - self.spent) * done / (self.spent - before).max(1);
            let next = (done + fit.clamp(1, 1 + 4 * done)).min(rows.len());
            self.observe_parallel(encoders, data, &rows[done..next]);
            done = next;
        }
        self.all &= done == rows.len();
        if self.all {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    }

    /// Adds rows in parallel.
    fn observe_parallel(&mut self, encoders: &[Encoder], data: usize, rows: &[Row]) {
        let slice = rows.len().div_ceil(2).clamp(1, SLICE);
        let slices = rows.par_chunks(slice).map(|rows| {
            let mut stats = RowStats::new(encoders, &self.pairs);
            rows.iter()
                .for_each(|row| stats.observe(encoders, data, row));
            stats
        });
        // Merged in row order, whichever thread finished first.
        let slices: Vec<RowStats> = slices.collect();
        slices.into_iter().for_each(|stats| self.merge(stats));
    }

    fn observe(&mut self, encoders: &[Encoder], data: usize, row: &Row) {
        let mut examples: Vec<Example> = vec![];
        for (encoder, stats) in encoders.iter().zip(&mut self.calls) {
            if encoder.data() != Some(data) {
                examples.push(Example::default());
                continue;
            }
            let example = encoder.example(row);
            self.spent += example.tokens();
            stats.template.observe(encoder, row, &example);
            stats.lengths.observe(encoder, row, &example);
            stats.special.observe(encoder, row, &example);
            examples.push(example);
        }
        for pair in &mut self.pairs {
            pair.observe(encoders, &examples);
        }
    }

    fn merge(&mut self, later: RowStats) {
        for (own, later) in self.calls.iter_mut().zip(later.calls) {
            own.template.merge(later.template);
            own.lengths.merge(later.lengths);
            own.special.merge(later.special);
        }
        for (own, later) in self.pairs.iter_mut().zip(later.pairs) {
            own.merge(later);
        }
        self.all &= later.all;
        self.spent += later.spent;
    }
}
