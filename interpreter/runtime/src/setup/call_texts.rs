//! Where the texts of each `generate` and `answer` call come from. That decides which of their faults are faults of the data.

use std::collections::HashMap;

use rlhf_graph::{Graph, NodeKind, RolloutId};
use rlhf_text::row::RowCompiler;

use crate::expr::TextAuthors;

/// The origin of one call's prompts and responses.
pub struct CallTexts {
    /// Whether a row's columns determine the prompt, and the response if the call is given one. Only such texts are refused for
    /// their [faults](rlhf_text::Tokenizer::row_faults).
    pub is_from_rows: bool,
    /// The authors of an `answer`'s text, unless the program allows blanks. A blank text of the data is never trained on, while
    /// that of a model or the program is.
    pub checked_answers: Option<TextAuthors>,
}

/// The texts of each call, by its rollout.
pub(super) fn by_rollout(graph: &Graph) -> HashMap<RolloutId, CallTexts> {
    let compiler = RowCompiler::new(graph);
    let is_from_rows = |text| compiler.compile(text).unknown().is_none();
    let texts = |kind: &NodeKind| match *kind {
        NodeKind::Generate { rollout, prompt, .. } => {
            Some((rollout, CallTexts { is_from_rows: is_from_rows(prompt), checked_answers: None }))
        }
        NodeKind::Answer { rollout, prompt, text, allows_blanks, .. } => {
            let checked_answers = (!allows_blanks).then(|| TextAuthors::of(graph, text));
            Some((rollout, CallTexts { is_from_rows: is_from_rows(prompt) && is_from_rows(text), checked_answers }))
        }
        _ => None,
    };
    graph.kinds().filter_map(texts).collect()
}
