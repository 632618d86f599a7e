//! The sizes of layers that are more than two residual blocks of one shape, as in Gemma 4 and Qwen4.

use rlhf_checkpoint::Config;
use rlhf_checkpoint::layers::{Layer, Op, Output, Replication, ResidualOps};
use serde::{Deserialize, Serialize};

/// Sizes that [`ModelShape`](crate::shape::ModelShape) does not imply. Activations are in elements per token.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerExtras {
    /// Width of the residual with all its streams.
    pub residual_width: u64,
    /// The number and the size of the KV heads of full attention.
    pub full_kv_heads: u64,
    pub full_head_dim: u64,
    /// The layers with their own keys and values: with full attention, and with a sliding window.
    pub cached_full_layers: u64,
    pub cached_windowed_layers: u64,
    /// Width of the widest dense MLP.
    pub widest_mlp: u64,
    /// Parameters that every tensor-parallel rank holds whole.
    pub replicated_parameters: u64,
    /// Elements of the frozen tables, which are on no device, but in every saved model.
    pub table_elements: u64,
    /// Values that live for a whole pass: the inputs from the host, and those that layers share.
    pub pass_inputs: u64,
    pub shared_values: u64,
    /// Further activations on the residual that all layers save for the backward pass.
    pub saved: u64,
    /// All values of the largest list of ops on the residual.
    pub transient: u64,
    /// The ops without a kernel in all layers, and the elements that they read and write.
    pub functions: u64,
    pub function_elements: u64,
    /// The indexer's part of a cached token in one layer.
    pub index_keys: u64,
    /// The length up to which attention is dense, if it has an indexer.
    pub dense_tokens: Option<u64>,
}

impl LayerExtras {
    /// `None` for a model whose layers have no ops on the residual. `layers` is [`Layer::distinct`].
    pub(crate) fn of(config: &Config, layers: &[(Layer, usize)]) -> Option<LayerExtras> {
        if layers.iter().flat_map(|(layer, _)| residual_ops(layer)).all(ResidualOps::is_empty) {
            return None;
        }

        let full_heads = config.kv_heads_by_kind().full;
        let cached = config.cached_layers(0..config.layers);
        let tables = config.frozen_tables();
        let mut extras = LayerExtras {
            residual_width: config.residual_width() as u64,
            full_kv_heads: full_heads.count as u64,
            full_head_dim: full_heads.dim as u64,
            cached_full_layers: cached.full as u64,
            cached_windowed_layers: cached.windowed as u64,
            table_elements: total(tables.iter().map(|table| table.rows.saturating_mul(table.width))),
            pass_inputs: total(tables.iter().map(|table| table.token_width())),
            index_keys: config.indexer.map_or(0, |indexer| indexer.dim.div_ceil(indexer.block) as u64),
            dense_tokens: config.indexer.map(|indexer| ((indexer.top_k + 1) * indexer.block - 1) as u64),
            ..LayerExtras::default()
        };
        for (layer, count) in layers {
            extras.add(layer, *count as u64, config.hidden as u64);
        }
        Some(extras)
    }

    fn add(&mut self, layer: &Layer, count: u64, hidden: u64) {
        let add = |sum: &mut u64, each: u64| *sum = sum.saturating_add(each.saturating_mul(count));

        for param in &layer.params {
            if param.is_frozen || param.parts[0].extent.rows[0].replication == Replication::OnResidual {
                add(&mut self.replicated_parameters, param.elements());
            }
        }

        for ops in [&layer.prologue, &layer.epilogue].into_iter().filter(|ops| !ops.is_empty()) {
            add(&mut self.saved, ops.widths[0] as u64);
        }
        for block in &layer.blocks {
            if block.streams.is_some() {
                // The block saves its input and its output, and one more function writes to the streams.
                add(&mut self.saved, 2 * hidden);
                add(&mut self.functions, 1);
                add(&mut self.function_elements, 2 * self.residual_width);
            }
            if let Output::Mlp(mlp) = &block.output {
                self.widest_mlp = self.widest_mlp.max(mlp.width as u64);
            }
        }
        let transients = residual_ops(layer).map(|ops| total(ops.widths[1..].iter().copied()));
        self.transient = transients.fold(self.transient, u64::max);

        for (nodes, widths) in layer.op_lists() {
            for node in nodes {
                match node.op {
                    Op::Share(_) => add(&mut self.shared_values, widths[node.output] as u64),
                    Op::Function(..) => {
                        add(&mut self.functions, 1);
                        let values = node.inputs.iter().chain([&node.output]);
                        add(&mut self.function_elements, total(values.map(|id| widths[*id])));
                    }
                    _ => {}
                }
            }
        }
    }
}

fn residual_ops(layer: &Layer) -> impl Iterator<Item = &ResidualOps> {
    let reads = layer.blocks.iter().flat_map(|block| &block.streams).map(|streams| &streams.read);
    reads.chain([&layer.prologue, &layer.epilogue])
}

fn total(widths: impl Iterator<Item = usize>) -> u64 {
    widths.fold(0, usize::saturating_add) as u64
}
