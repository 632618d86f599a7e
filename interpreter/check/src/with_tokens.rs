//! One pass over the rows of every dataset, for the rules that need a tokenizer. Only statistics are kept, no rows.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use rayon::prelude::*;
use rlhf_data::{Extent, Row};
use rlhf_lang::diag::Code;
use rlhf_text::Conversation;
use rlhf_text::teacher::{PROBE, Roles};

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
const PARALLEL_ROWS: usize = 512;
/// Token budget of a quick check, which bounds the time an editor waits.
const QUICK_TOKENS: usize = 1 << 18;

/// Checks the rows against the tokenizers, the chat templates and the models: all, or else up to [`QUICK_TOKENS`] tokens.
pub fn check(
    view: &View,
    loader: &mut RowLoader,
    extent: Extent,
    load: &mut dyn FnMut(&TokenizerSource) -> LoadedTokenizer,
) -> Vec<Finding> {
    let mut findings = vec![];
    let mut tokenizers = vec![];
    for (index, call) in view.calls.iter().enumerate() {
        let tokens = call.tokenizer.as_ref().map(&mut *load).transpose();
        tokenizers.push(tokens.unwrap_or_else(|error| {
            findings.push(Finding::from_diagnostic(*error, Subject::Call(index)));
            None
        }));
    }

    let encoder = |index: usize| Encoder::new(view, index, tokenizers[index].as_ref()?);
    let mut encoders: Vec<Encoder> = (0..tokenizers.len()).filter_map(encoder).collect();
    let mut stats = RowStats::new(&encoders);
    let datasets: BTreeSet<usize> = encoders.iter().filter_map(Encoder::data).collect();
    for data in datasets {
        // Further rows say nothing new about constant prompts.
        let varies = |encoder: &Encoder| encoder.data() == Some(data) && encoder.reads_columns();
        let is_quick = extent != Extent::All || !encoders.iter().any(varies);

        let mut tokens_seen = 0;
        let mut is_within_budget = true;
        let read = loader.for_each_batch(data, "tokenising", &mut |rows| {
            let mut rows_done = 0;
            let tokens_before_batch = tokens_seen;
            while rows_done < rows.len() {
                if is_quick && tokens_seen >= QUICK_TOKENS {
                    is_within_budget = false;
                    return ControlFlow::Break(());
                }

                let count = if is_quick {
                    // Take as many rows as the remaining budget allows at the mean length so far. A mean of few rows is
                    // unreliable, so start with one row, and grow about fivefold at most.
                    let fit = (QUICK_TOKENS - tokens_seen) * rows_done / (tokens_seen - tokens_before_batch).max(1);
                    fit.clamp(1, 1 + 4 * rows_done)
                } else {
                    PARALLEL_ROWS
                };
                let next = rows.len().min(rows_done + count);
                tokens_seen += stats.observe(view, &encoders, data, &rows[rows_done..next]);
                rows_done = next;
            }
            ControlFlow::Continue(())
        });

        for (i, encoder) in encoders.iter_mut().enumerate() {
            if encoder.data() != Some(data) {
                continue;
            }
            match read {
                Some(Ok(complete)) => encoder.complete = complete && is_within_budget,
                // An unreadable file gets no further findings.
                _ => {
                    stats.calls[i] = CallStats::default();
                    stats.pairs.retain(|pair| !pair.of.contains(&i));
                }
            }
        }
    }

    // The conversation on which each call's template is compared with a teacher's.
    let mut chats = Vec::from_iter(view.calls.iter().map(|call| call.chat.then(|| Conversation::user(PROBE))));
    for (encoder, stats) in encoders.iter().zip(&mut stats.calls) {
        if let Some(chat) = stats.first_example.take() {
            chats[encoder.index] = chat;
        }
    }

    let longest = length::longest_by_limit(encoders.iter().zip(stats.calls.iter().map(|call| &call.lengths)));
    for ((encoder, stats), longest) in encoders.iter().zip(stats.calls).zip(longest) {
        findings.extend(stats.template.findings(encoder));
        findings.extend(turns::check(encoder));
        findings.extend(stats.images.findings(encoder, view));
        findings.extend(stats.lengths.findings(encoder, longest));
        findings.extend(stats.special.findings(encoder));

        let subject = Subject::Call(encoder.index);
        let has_row_finding =
            findings.iter().any(|finding| finding.code == Code::TokenWithoutEmbedding && finding.place == subject);
        // If a row with a token beyond the embedding was reported, drop the general warning about the same problem.
        let mismatches = tokenizer::check_agreement(encoder).into_iter();
        findings.extend(mismatches.filter(|finding| !has_row_finding || finding.code != Code::TokenWithoutEmbedding));
    }

    for pair in stats.pairs {
        pair.findings(&encoders, &mut findings);
    }

    for (index, reader) in view.readers.iter().enumerate() {
        let writer_tokenizer = &tokenizers[reader.call];
        if let (Ok(reader_tokenizer), Some(writer_tokenizer)) = (load(&reader.tokenizer), writer_tokenizer) {
            let roles = Roles { teacher: &reader.model, student: &view.calls[reader.call].model };
            let compare_templates = || {
                let warning = roles.compare(&reader_tokenizer, writer_tokenizer, chats[reader.call].as_ref())?;
                reader.is_teacher.then(|| Finding::from_diagnostic(warning, Subject::TokenReader(index)))
            };
            let mismatch = tokenizer::check_vocabulary(view, index, &reader_tokenizer, writer_tokenizer);
            findings.extend(mismatch.or_else(compare_templates));
        }
    }
    findings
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
    /// The conversation of the first row that has tokens; `Some(None)` if that is plain text.
    first_example: Option<Option<Conversation>>,
}

impl RowStats {
    fn new(encoders: &[Encoder]) -> RowStats {
        RowStats { calls: encoders.iter().map(|_| CallStats::default()).collect(), pairs: length::pairs(encoders) }
    }

    /// Tokenises rows in parallel and adds them in their order. Returns the number of their tokens.
    fn observe(&mut self, view: &View, encoders: &[Encoder], data: usize, rows: &[Row]) -> usize {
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
                stats.images.observe(encoder, view, row, example);
                if stats.first_example.is_none() && example.prompt.is_some() {
                    stats.first_example = Some(example.chat.clone());
                }
            }
            for pair in &mut self.pairs {
                pair.observe(encoders, &examples);
            }
        }
        tokens
    }
}
