//! Chooses the tokenizer of an `answer` (a response from the data) that models with different vocabularies score.
//!
//! The *writer* is the model whose tokenizer encodes the response, and a *reader* is any model that scores the tokens.
//! The first reader is the writer by default. A reader that cannot read the writer's tokens becomes the writer in two
//! cases:
//!
//! * The writer can read the reader's tokens, as a teacher with extra tokens can read its student's.
//! * The writer is a reward model that tokenizes the text again anyway, and the reader is not.

use std::borrow::Cow;
use std::path::Path;

use rlhf_checkpoint::files;
use rlhf_lang::graph::{Graph, ModelId, NodeKind};
use rlhf_text::scoring::reads_text;

use super::LoadedTokenizer;
use super::tokenizer_source::TokenizerSource;

/// The graph in which every `answer` has the tokenizer that all its readers understand, where there is one.
pub(super) fn settled<'g>(
    graph: &'g Graph,
    folder: &Path,
    load: &mut dyn FnMut(&TokenizerSource) -> LoadedTokenizer,
) -> Cow<'g, Graph> {
    let tokenizes_again = |model: ModelId| {
        let forwards = graph.kinds().flat_map(NodeKind::forwards);
        forwards.filter(|forward| forward.model == model).all(|forward| reads_text(graph, forward))
    };

    // Whether `reader` should become the writer; `None` if their tokenizers look equal or cannot be loaded.
    let mut should_replace = |reader: ModelId, writer: ModelId| {
        let only_reader_needs_tokens = tokenizes_again(writer) && !tokenizes_again(reader);
        let source_of = |model| TokenizerSource::of(graph, model, folder);
        let reader = source_of(reader)?;
        let writer = source_of(writer)?;
        // Loading takes time, and nearly all pairs are copies of one tokenizer.
        if tokenizer_file_sizes(&reader.folder) == tokenizer_file_sizes(&writer.folder) {
            return None;
        }

        let reader = load(&reader).ok()?;
        let writer = load(&writer).ok()?;
        Some((only_reader_needs_tokens || writer.reads_tokens_of(&reader)) && !reader.reads_tokens_of(&writer))
    };

    let mut settled = Cow::Borrowed(graph);
    for (id, kind) in graph.dag.order().zip(graph.kinds()) {
        let &NodeKind::Answer { model: mut writer, .. } = kind else {
            continue;
        };

        let forwards = graph.kinds().flat_map(NodeKind::forwards);
        for forward in forwards.filter(|forward| graph.maker(forward.rollout) == Some(kind)) {
            if forward.model != writer && should_replace(forward.model, writer) == Some(true) {
                writer = forward.model;
                settled.to_mut().dag.set_tokenizer(id, writer);
            }
        }
    }
    settled
}

/// The sizes of a checkpoint's tokenizer files, as a cheap fingerprint of its tokenizer.
fn tokenizer_file_sizes(dir: &Path) -> Vec<Option<u64>> {
    let size = |file| Some(files::locate(dir, file).metadata().ok()?.len());
    files::untouched().map(size).collect()
}
