//! Shows what a run would train on: how each dataset is read, and its first rows as tokens.

use std::ops::ControlFlow;

use rlhf_data::{Account, DataUse, Row};
use rlhf_formats::shown_row::{Piece, ShownRow};
use rlhf_image::tokens::without_last_image;
use rlhf_lang::graph::{Graph, Member, Scope};
use rlhf_text::Tokenizer;
use serde::{Deserialize, Serialize};

use crate::LoadedTokenizer;
use crate::data_cache::RowLoader;
use crate::encoder::{Encoder, TextOrChat};
use crate::tokenizer_source::TokenizerSource;
use crate::view::View;

/// The datasets of a program that are on this machine, judged by the rows that a check reads.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Preview {
    /// The datasets in the program's order.
    pub datasets: Vec<DataPreview>,
    /// The first rows that the step uses, in each call that tokenizes them.
    pub rows: Vec<ShownRow>,
}

/// The rows of one dataset that were read.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DataPreview {
    /// The dataset's name.
    pub name: String,
    /// Whether the step reads it.
    pub trained: bool,
    /// The number of rows that were read.
    pub rows: usize,
    /// The number of read rows that the step's `where` keeps.
    pub rows_used: usize,
    /// Whether the whole dataset was read.
    pub complete: bool,
    /// The form and the columns of the rows.
    #[serde(flatten)]
    pub usage: DataUse,
    /// The number of further rows in its file that `held=` takes; 0 unless all were read.
    pub rows_held_out: usize,
}

impl Preview {
    /// Describes the datasets, one line each. A training set is listed only if rows are skipped or there are remarks on
    /// how it is read. Another dataset is listed only if its remarks add to those on the training sets.
    pub fn lines(&self) -> Vec<String> {
        let needs_line = |data: &&DataPreview| {
            if data.trained {
                return data.rows_used < data.rows || !data.usage.clauses().is_empty();
            }
            self.datasets.iter().filter(|other| other.trained).all(|other| data.usage.adds_to(&other.usage))
        };
        let line = |data: &DataPreview| {
            let first = if data.complete { "" } else { "the first " };
            let rows = rlhf_data::count(data.rows + data.rows_held_out);
            let held_out =
                if data.rows_held_out > 0 { format!("; {} held out", data.rows_held_out) } else { String::new() };
            let skipped = if data.rows_used < data.rows { "; the others are skipped" } else { "" };
            format!("{} of {first}{rows} of `{}`{held_out}{skipped}{}", data.rows_used, data.name, data.usage.clauses())
        };
        self.datasets.iter().filter(needs_line).map(line).collect()
    }
}

/// Reads each dataset, and tokenizes `shown_rows` of those that the step reads.
pub(crate) fn compute(
    graph: &Graph,
    view: &View,
    loader: &mut RowLoader,
    shown_rows: usize,
    load: &mut dyn FnMut(&TokenizerSource) -> LoadedTokenizer,
) -> Preview {
    let tokenizers = Vec::from_iter(view.calls.iter().map(|call| load(call.tokenizer.as_ref()?).ok()));
    let encoder = |call: usize| Encoder::new(view, call, tokenizers[call].as_ref()?);

    let mut preview = Preview::default();
    for (index, data) in graph.data.iter().enumerate() {
        let Some(head) = loader.head(index).filter(|head| !head.rows.is_empty()) else { continue };
        // Other rules say why a file cannot be read.
        if data.columns.iter().any(|column| rlhf_data::problem(data, column, &head.rows[0]).is_some()) {
            continue;
        }
        let calls = (0..view.calls.len()).filter(|call| view.calls[*call].data == Some(index));
        let encoders = Vec::from_iter(calls.filter_map(encoder));

        let is_used = |row: &&Row| match (&view.filters[index], encoders.first()) {
            (None, _) => true,
            (Some(filter), Some(encoder)) => encoder.passes(filter, row),
            (Some(filter), None) => !filter.eval(*row).is_filtered_out,
        };

        let mut account = Account::default();
        let mut rows = 0;
        let mut rows_used = 0;
        let read = loader.for_each_batch(index, "reading", &mut |batch| {
            account.extend(data, batch);
            rows += batch.len();
            rows_used += batch.iter().filter(is_used).count();
            ControlFlow::Continue(())
        });
        preview.datasets.push(DataPreview {
            name: data.name.clone(),
            trained: graph.loads(Scope::Step).any(|(loaded, ..)| loaded.0 as usize == index),
            rows,
            rows_used,
            complete: matches!(read, Some(Ok(true))),
            usage: account.summary(data, encoders.first().map(|encoder| encoder.tokens)),
            rows_held_out: 0,
        });

        let step_encoders = || encoders.iter().filter(|encoder| graph.is_timed(encoder.call.scope));
        let is_usable = |row: &&Row| {
            step_encoders().all(|encoder| encoder.example(row).kept_tokens(encoder).is_none_or(|kept| kept.is_ok()))
        };
        for row in head.rows.iter().filter(is_used).filter(is_usable).take(shown_rows) {
            preview.rows.extend(step_encoders().filter_map(|encoder| show(graph, encoder, &data.name, row)));
        }
    }

    let is_split = |name: &str| graph.data.iter().any(|data| data.name == name && data.options.part.is_some());
    let mut sides = Vec::from_iter(preview.datasets.iter_mut().filter(|data| data.complete && is_split(&data.name)));
    sides.sort_by_key(|data| data.trained);
    if let [held_out, training] = &mut sides[..] {
        training.rows_held_out = held_out.rows;
    }
    preview
}

/// Tokenizes a row for display. `None` if only a run knows the prompt, the template refuses it, or a run leaves it out.
fn show(graph: &Graph, encoder: &Encoder, data: &str, row: &Row) -> Option<ShownRow> {
    let call = encoder.call;
    let example = encoder.example(row);
    let limit = example.kept_tokens(encoder).transpose().ok()?.unwrap_or(call.limit);
    let mut ids = example.prompt?;
    let mut trained = vec![false; ids.len()];

    let mut truncated = 0;
    if let Some(response) = example.response {
        let kept = without_last_image(&response.ids[..response.ids.len().min(limit)]);
        truncated = response.ids.len() - kept;
        ids.extend(&response.ids[..kept]);

        let has_context = matches!(&response.source, TextOrChat::Chat(chat) if !chat.is_single_answer());
        let is_masked =
            graph.reads(call.rollout, Member::Assistant) || has_context && !graph.has_tokens_of_all_roles(call.rollout);
        trained.extend(response.loss_mask[..kept].iter().map(|is_answer| call.trained && (*is_answer || !is_masked)));
    }

    let ids = encoder.tokens.with_placeholders(&ids);
    let pieces = pieces(encoder.tokens, &ids, &trained);
    Some(ShownRow { data: data.into(), row: row.number, binding: call.name.clone(), ids, trained, pieces, truncated })
}

/// Decodes `ids` into pieces of text. A new piece begins wherever `trained` changes.
fn pieces(tokenizer: &Tokenizer, ids: &[u32], trained: &[bool]) -> Vec<Piece> {
    let mut pieces = vec![];
    let mut start: usize = 0;
    for run in trained.chunk_by(|a, b| a == b) {
        // Some decoders strip the space of the first token, so the one before it is decoded too.
        let before = start.saturating_sub(1);
        let end = start + run.len();
        let text = tokenizer.decode_all(&ids[before..end]);
        let text = text.strip_prefix(&tokenizer.decode_all(&ids[before..start])).unwrap_or(&text);

        pieces.push(Piece { text: text.into(), trained: run[0] });
        start = end;
    }
    pieces
}
