//! One pass over the rows of every dataset, for the rules that need a tokenizer. Only statistics are kept, no rows.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use rayon::prelude::*;
use rlhf_data::{Extent, Row};
use rlhf_lang::diag::Code;

use super::LoadedTokenizer;
use super::data_cache::RowLoader;
use super::encoder::{Encoder, Example};
use super::finding::{Finding, Subject};
use super::rule::images::ImageStats;
use super::rule::length::{LengthStats, ResponsePair};
use super::rule::template::TemplateStats;
use super::rule::tokenizer::SpecialTokenStats;
use super::rule::{length, tokenizer, turns};
use super::tokenizer_source::TokenizerSource;
use super::view::View;

/// Rows that are tokenised in parallel, and whose tokens are in memory at once.
const SLICE: usize = 512;
/// Token budget of a quick check, which bounds the time an editor waits.
const QUICK: usize = 1 << 18;

/// Checks the rows against the tokenizers, the chat templates and the models: all, or else up to [`QUICK`] tokens.
pub fn check(
    view: &View,
    loader: &mut RowLoader,
    extent: Extent,
    load: &mut dyn FnMut(&TokenizerSource) -> LoadedTokenizer,
) -> Vec<Finding> {
    let mut found = vec![];
    let mut loaded = vec![];
    for (index, call) in view.calls.iter().enumerate() {
        let tokens = call.tokenizer.as_ref().map(&mut *load).transpose();
        loaded.push(tokens.unwrap_or_else(|d| {
            found.push(Finding::from_diagnostic(*d, Subject::Call(index)));
            None
        }));
    }
    let encoder = |index: usize| Encoder::new(view, index, loaded[index].as_ref()?);
    let mut encoders: Vec<Encoder> = (0..loaded.len()).filter_map(encoder).collect();
    let mut stats = RowStats::new(&encoders);
    let sets: BTreeSet<usize> = encoders.iter().filter_map(Encoder::data).collect();
    for data in sets {
        // Further rows say nothing new about constant prompts.
        let varies = |encoder: &Encoder| encoder.data() == Some(data) && encoder.reads_columns();
        let is_quick = extent != Extent::All || !encoders.iter().any(varies);
        let (mut spent, mut is_whole) = (0, true);
        let read = loader.for_each_batch(data, "tokenising", &mut |rows| {
            let (mut done, before) = (0, spent);
            while done < rows.len() {
                if is_quick && spent >= QUICK {
                    is_whole = false;
                    return ControlFlow::Break(());
                }
                let count = if is_quick {
                    // As many rows as should fit at the mean length so far, growing at most fivefold.
                    let fit = (QUICK - spent) * done / (spent - before).max(1);
                    fit.clamp(1, 1 + 4 * done)
                } else {
                    SLICE
                };
                let next = rows.len().min(done + count);
                spent += stats.observe(&encoders, data, &rows[done..next]);
                done = next;
            }
            ControlFlow::Continue(())
        });
        for (i, encoder) in encoders.iter_mut().enumerate() {
            match read {
                _ if encoder.data() != Some(data) => {}
                Some(Ok(complete)) => encoder.complete = complete && is_whole,
                // An unreadable file gets no further findings.
                _ => {
                    stats.calls[i] = CallStats::default();
                    stats.pairs.retain(|pair| !pair.of.contains(&i));
                }
            }
        }
    }
    let longest = length::longest_by_limit(encoders.iter().zip(stats.calls.iter().map(|call| &call.lengths)));
    for ((encoder, stats), longest) in encoders.iter().zip(stats.calls).zip(longest) {
        found.extend(stats.template.findings(encoder));
        found.extend(turns::check(encoder));
        found.extend(stats.images.findings(encoder, view));
        found.extend(stats.lengths.findings(encoder, longest));
        found.extend(stats.special.findings(encoder));
        let here = Subject::Call(encoder.index);
        let named = found.iter().any(|f| f.code == Code::TokenWithoutEmbedding && f.place == here);
        // A row with such a token is a better message than the vocabulary sizes.
        let others = tokenizer::check_agreement(encoder).into_iter();
        found.extend(others.filter(|f| !named || f.code != Code::TokenWithoutEmbedding));
    }
    for pair in stats.pairs {
        pair.findings(&encoders, &mut found);
    }
    for (index, reader) in view.readers.iter().enumerate() {
        let makers = &loaded[reader.call];
        if let (Ok(own), Some(makers)) = (load(&reader.tokenizer), makers) {
            found.extend(tokenizer::check_vocabulary(view, index, &own, makers));
        }
    }
    found
}

/// Statistics of the rows so far.
struct RowStats {
    calls: Vec<CallStats>,
    pairs: Vec<ResponsePair>,
}

#[derive(Default)]
struct CallStats {
    template: TemplateStats,
    lengths: LengthStats,
    special: SpecialTokenStats,
    images: ImageStats,
}

impl RowStats {
    fn new(encoders: &[Encoder]) -> RowStats {
        RowStats { calls: encoders.iter().map(|_| CallStats::default()).collect(), pairs: length::pairs(encoders) }
    }

    /// Tokenises rows in parallel and adds them in their order. Returns the number of their tokens.
    fn observe(&mut self, encoders: &[Encoder], data: usize, rows: &[Row]) -> usize {
        let encode = |row: &Row| {
            let example = |encoder: &Encoder| (encoder.data() == Some(data)).then(|| encoder.example(row));
            encoders.iter().map(|encoder| example(encoder).unwrap_or_default()).collect()
        };
        let encoded: Vec<Vec<Example>> = rows.par_iter().map(encode).collect();
        let mut tokens = 0;
        for (row, examples) in rows.iter().zip(encoded) {
            for ((stats, encoder), example) in self.calls.iter_mut().zip(encoders).zip(&examples) {
                tokens += example.tokens();
                stats.template.observe(encoder, row, example);
                stats.lengths.observe(encoder, row, example);
                stats.special.observe(encoder, row, example);
                stats.images.observe(encoder, row, example);
            }
            for pair in &mut self.pairs {
                pair.observe(encoders, &examples);
            }
        }
        tokens
    }
}
