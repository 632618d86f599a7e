//! The tokenizer of an `answer` that models with different vocabularies score.
//!
//! The default is the first scoring model's. If that is a teacher with extra tokens, the student could not read
//! them, so the student's is used. A reward model tokenizes the text again, so it gives way to any model that cannot read its tokens.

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

    let mut should_replace = |reader: ModelId, writer: ModelId| {
        let gives_way = tokenizes_again(writer) && !tokenizes_again(reader);
        let source_of = |model| TokenizerSource::of(graph, model, folder);
        let reader = source_of(reader)?;
        let writer = source_of(writer)?;
        // Loading takes time, and nearly all pairs are copies of one tokenizer.
        if tokenizer_file_sizes(&reader.folder) == tokenizer_file_sizes(&writer.folder) {
            return None;
        }

        let reader = load(&reader).ok()?;
        let writer = load(&writer).ok()?;
        Some((gives_way || writer.reads_tokens_of(&reader)) && !reader.reads_tokens_of(&writer))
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

/// Lengths of the files that name tokens.
fn tokenizer_file_sizes(dir: &Path) -> Vec<Option<u64>> {
    let size = |file| Some(dir.join(file).metadata().ok()?.len());
    files::untouched().map(size).collect()
}
