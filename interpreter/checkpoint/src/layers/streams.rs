//! Describes hyper-connections (Zhu et al., 2024, arXiv:2409.19606) in Qwen4's gated form, and its n-gram embeddings.
//!
//! The residual consists of several *streams*, each as wide as the hidden size. The first layer copies the embedding to
//! all of them, and the last layer mixes them into one.

use super::{Builder, INPUT, Op, PassInput, Replication, Scope, StreamFunction, StreamMixing, UnfoldOp, ValueId};
use crate::config::Streams;
use crate::config::ngrams::NgramEmbeddings;

/// The ops by which a block reads the streams, and weighs its output for each.
pub(super) fn mixing(b: &mut Builder, streams: Streams, module: &str) -> StreamMixing {
    let mut write_logits = INPUT;
    let read = b.residual_ops(b.config.residual_width(), |b| {
        let normed = norm(b, &format!("{module}.hc_norm"), INPUT);
        write_logits = b.project_residual(&format!("{module}.block_inject_weight"), normed, streams.count);
        mix(b, streams, module, normed)
    });
    StreamMixing { read, write_logits }
}

/// Appends the copying of the embedding to all streams.
pub(super) fn open(b: &mut Builder, streams: Streams, embedding: ValueId) -> ValueId {
    b.function(StreamFunction::Repeat { count: streams.count }, &[embedding], &[], b.config.residual_width())
}

/// Appends the mixing of the streams into the final hidden states.
pub(super) fn close(b: &mut Builder, streams: Streams, residual: ValueId) -> ValueId {
    let module = "hyper_connection_mixer";
    b.in_scope(Scope::Model, |b| {
        let normed = norm(b, &format!("{module}.hc_norm"), residual);
        mix(b, streams, module, normed)
    })
}

/// Appends the addition of the rows of a table to the streams: gated by each stream, and then also convolved.
pub(super) fn add_ngrams(b: &mut Builder, ngrams: &NgramEmbeddings, table: usize, residual: ValueId) -> ValueId {
    let width = b.config.residual_width();
    let rows = b.op(Op::Input(PassInput::TableRows(table)), &[], ngrams.tables[table].1.token_width());
    let keys = b.project_residual("ple.key_proj", rows, width);
    let value = b.project_residual("ple.value_proj", rows, b.config.hidden);

    let keys = norm(b, "ple.norm_key", keys);
    let queries = norm(b, "ple.norm_query", residual);
    let gated = b.function(StreamFunction::GateValue, &[value, keys, queries], &[], width);

    let normed = norm(b, "ple.norm_conv", gated);
    let unfolded = b.unfold(UnfoldOp { count: ngrams.taps, stride: ngrams.longest }, normed);
    let channels = [b.replicated(width, Replication::OnResidual)];
    let weight = b.convolution("ple.conv1d", &channels, ngrams.taps);
    b.function(StreamFunction::AddWithConvolution, &[residual, gated, unfolded], &[weight], width)
}

/// Appends the mean of the streams, weighted element by element by a low-rank gate.
fn mix(b: &mut Builder, Streams { count, rank }: Streams, module: &str, normed: ValueId) -> ValueId {
    let low_rank = b.project_residual(&format!("{module}.input_mix_weight_down"), normed, rank);
    let activated = b.function(StreamFunction::ScaledSilu { count }, &[low_rank], &[], rank);
    let logits = b.project_residual(&format!("{module}.input_mix_weight_up"), activated, b.config.residual_width());
    b.function(StreamFunction::GatedMean { count }, &[logits, normed], &[], b.config.hidden)
}

fn norm(b: &mut Builder, name: &str, x: ValueId) -> ValueId {
    let width = b.config.residual_width();
    let weight = b.norm_weight(name, width, Replication::OnResidual);
    b.function(StreamFunction::Norm { hidden: b.config.hidden, eps: b.config.norm.eps }, &[x], &[weight], width)
}
