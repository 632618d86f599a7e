//! The layout of a rank's flat parameter buffer: embeddings, the parameters of each layer's description, final norm, head.
//!
//! A [`Slot`] is a tensor's offset and shape in that buffer. A [`Param`] is a tensor that an op computes with. It may
//! *fuse* several adjacent tensors of the checkpoint, such as Q, K and V, each of which is a [`Parameter`].

use std::ops::Range;

use rlhf_checkpoint::NormKind;
use rlhf_checkpoint::layers::{Extent, Init, Layer, Param, Replication, Role, StoredParam};

use crate::architecture::SCALAR_HEAD;
use crate::names::Form;
use crate::params::weights::{NormWeights, Parameter, Slot, StackEntry, Weights};
use crate::{Config, HeadKind, ModelShard};

/// The slots of the parameters that a rank holds.
#[derive(Debug)]
pub struct ParameterMap {
    /// Slots of the tensors that ops compute with.
    pub weights: Weights<Slot>,
    /// Stored tensors in buffer order. Each element of the buffer is in exactly one.
    pub parameters: Vec<Parameter>,
    /// Elements of each local layer.
    pub layers: Vec<Range<i64>>,
    /// For each local layer, the offset of the experts that replicas divide, which come last in it. Without such experts,
    /// the end of the layer.
    pub divided_from: Vec<i64>,
    /// The number of consecutive replicas that divide the experts.
    pub expert_replicas: usize,
    /// The description of each local layer.
    pub descriptions: Vec<Layer>,
}

impl ParameterMap {
    /// The layout of one shard of a model.
    pub fn new(config: &Config, shard: &ModelShard) -> ParameterMap {
        let names = config.family.names;
        let hidden = config.hidden as i64;
        let replicated = |shape: &[i64]| Extent::whole(shape, Replication::Replicated, shard.tp.index == 0);
        let tokens = shard.vocabulary(config);
        let vocab_parallel = |is_primary| {
            let shape = [config.vocab as i64, hidden];
            let mut extent = Extent::whole(&shape, Replication::Sharded, is_primary);
            extent.rows[0].range = tokens.start as i64..tokens.end as i64;
            extent
        };

        let absent = |shape: &[i64]| Slot { offset: 0, shape: shape.to_vec() };
        let mut list = ParameterList::default();
        let mut weights = Weights {
            embed: absent(&[0, hidden]),
            positions: None,
            layers: vec![],
            norm: None,
            head: absent(&[0, hidden]),
        };
        if shard.is_first() {
            weights.embed = list.matrix(names.embed, vocab_parallel(true));
            let table = replicated(&[config.positions as i64, hidden]);
            weights.positions = names.positions.map(|name| list.matrix(name, table));
        }

        let mut layers = vec![];
        let mut divided_from = vec![];
        let mut descriptions = vec![];
        let expert_replicas = shard.expert_replica.count;
        for index in shard.layers(config) {
            let layer = Layer::of(config, shard, index);
            let start = list.end();

            let (divided, common): (Vec<_>, Vec<_>) =
                (0..layer.params.len()).partition(|id| expert_replicas > 1 && layer.params[*id].stack.is_some());
            let mut slots = vec![absent(&[0]); layer.params.len()];
            let mut append = |ids: Vec<usize>| {
                for id in ids {
                    let param = &layer.params[id];
                    slots[id] = list.fused(&param.prefix(names, index), param);
                }
                list.end()
            };
            divided_from.push(append(common));
            append(divided);

            weights.layers.push(slots);
            layers.push(start..list.end());
            descriptions.push(layer);
        }

        if shard.is_last() {
            let mut vector = |name: String, value: f64| list.plain(name, replicated(&[hidden]), Init::Constant(value));
            weights.norm = names.norm.map(|norm| NormWeights {
                weight: vector(format!("{norm}.weight"), 1.0 - config.norm.offset),
                bias: (config.norm.kind == NormKind::Layer).then(|| vector(format!("{norm}.bias"), 0.0)),
            });
            weights.head = match config.head {
                HeadKind::Scalar => list.matrix(SCALAR_HEAD, replicated(&[1, hidden])),
                HeadKind::Language if config.tied && shard.is_first() => weights.embed.clone(),
                // A replica of the first stage's embedding.
                HeadKind::Language if config.tied => list.matrix(names.embed, vocab_parallel(false)),
                HeadKind::Language => list.matrix(names.head, vocab_parallel(true)),
            };
        }

        ParameterMap { weights, parameters: list.0, layers, divided_from, expert_replicas, descriptions }
    }

    /// The ranges of the buffer that duplicate parameters of another rank, and so must not be counted again. An example
    /// is a norm's weight on every tensor-parallel rank but the first.
    pub fn secondary(&self) -> Vec<Range<i64>> {
        let mut ranges = vec![];
        for parameter in &self.parameters {
            let width = parameter.extent.columns.end - parameter.extent.columns.start;
            let mut start = parameter.slot.offset;
            for rows in &parameter.extent.rows {
                let end = start + (rows.range.end - rows.range.start) * width;
                if !rows.is_primary {
                    ranges.push(start..end);
                }
                start = end;
            }
        }
        ranges
    }

    /// The stored tensors that a slot fuses.
    pub(crate) fn within(&self, slot: &Slot) -> &[Parameter] {
        let index_at = |offset| self.parameters.partition_point(|p| p.slot.offset < offset);
        &self.parameters[index_at(slot.offset)..index_at(slot.offset + slot.len())]
    }

    /// The parameters of a local layer with their slots.
    pub(crate) fn params(&self, layer: usize) -> impl Iterator<Item = (&Param, &Slot)> {
        self.descriptions[layer].params.iter().zip(&self.weights.layers[layer])
    }

    /// Elements of the buffer.
    pub fn len(&self) -> i64 {
        self.parameters.iter().map(|p| p.slot.len()).sum()
    }

    /// Whether the buffer has no parameter.
    pub fn is_empty(&self) -> bool {
        self.parameters.is_empty()
    }
}

/// Parameters of a whole model.
pub fn parameter_count(config: &Config) -> u64 {
    ParameterMap::new(config, &ModelShard::WHOLE).len() as u64
}

/// Parameters in consecutive slots.
#[derive(Default)]
struct ParameterList(Vec<Parameter>);

impl ParameterList {
    fn end(&self) -> i64 {
        self.0.last().map_or(0, |last| last.slot.offset + last.slot.len())
    }

    /// Appends the stored tensors of a layer's parameter, expert after expert. Returns the slot that spans them.
    fn fused(&mut self, layer: &str, param: &Param) -> Slot {
        let offset = self.end();
        let parts = &param.parts;
        let experts = param.stack.as_ref().map_or(0..1, |stack| stack.local.clone());
        for expert in experts {
            for (position, part) in parts.iter().enumerate() {
                let Some(stack) = &param.stack else {
                    self.push(layer, part, param.role, None);
                    continue;
                };
                let mut shape = part.extent.whole.clone();
                shape[0] *= parts.len() as i64;
                let entry = StackEntry {
                    name: format!("{layer}{}{}", stack.prefix, stack.name),
                    shape: [vec![stack.count as i64], part.form.shape(&shape)].concat(),
                    index: expert * parts.len() + position,
                    is_required: stack.is_required,
                };
                let prefix = format!("{layer}{}{expert}.", stack.prefix);
                self.push(&prefix, part, param.role, Some(entry));
            }
        }

        let mut shape = parts[0].extent.shape();
        shape[0] = param.stacked() as i64 * parts.iter().map(|part| part.extent.shape()[0]).sum::<i64>();
        Slot { offset, shape }
    }

    fn matrix(&mut self, module: &str, extent: Extent) -> Slot {
        self.plain(format!("{module}.weight"), extent, Init::Normal)
    }

    fn plain(&mut self, name: String, extent: Extent, init: Init) -> Slot {
        let part = StoredParam { name, form: Form::Plain, extent, init };
        self.push("", &part, Role::Other, None)
    }

    fn push(&mut self, prefix: &str, part: &StoredParam, role: Role, stack: Option<StackEntry>) -> Slot {
        let slot = Slot { offset: self.end(), shape: part.extent.shape() };
        self.0.push(Parameter {
            name: format!("{prefix}{}", part.name),
            slot: slot.clone(),
            form: part.form,
            extent: part.extent.clone(),
            role,
            init: part.init,
            stack,
        });
        slot
    }
}
