//! The three executors of a model's description (`rlhf_checkpoint::layers`). None of them knows a model family.

pub mod cache_layout;
pub(crate) mod cpu_decode;
pub mod cuda_decode;
pub mod history;
pub mod index_cache;
pub(crate) mod pass_inputs;
mod tensor_ops;
pub(crate) mod train;

use std::ops::Range;
use std::sync::Arc;

use rlhf_checkpoint::layers::{AttentionOp, Block, DeltaOp, Layer, Op};
use rlhf_image::tokens::{ImageToken, SequenceImages};
use rlhf_kernels::attention::{Prefix, TokenSlot};
use rlhf_kernels::delta::{self, States};
use tch::Tensor;

use crate::Model;
use crate::ops::linear::Weight;
use cache_layout::Growth;

/// Prompts, each with its slot of the cache.
pub(crate) type SlotPrompts<'p> = &'p [(usize, Arc<[u32]>)];

/// Consecutive tokens of a sequence, which follow those in its slot of the cache.
#[derive(Clone, Debug)]
pub struct PrefillChunk<'t> {
    pub tokens: &'t [u32],
    /// The images of the whole sequence.
    pub images: SequenceImages,
    /// The prompt, if the slot holds a response.
    pub context: Option<Prefix>,
    pub slot: usize,
    /// The number of tokens that precede the chunk in its slot.
    pub start: usize,
    /// Another slot with the same first `start` tokens, whose keys and values are copied before the chunk runs.
    pub source: Option<usize>,
}

impl PrefillChunk<'_> {
    /// The number of tokens in the slot once the chunk is added.
    pub fn end(&self) -> usize {
        self.start + self.tokens.len()
    }

    /// The tokens' indices in the whole sequence. After an image, RoPE may have lower positions.
    pub fn positions(&self) -> Range<usize> {
        let prompt_len = self.context.map_or(0, |prompt| prompt.len);
        prompt_len + self.start..prompt_len + self.end()
    }

    /// The positions that the chunk adds to its slot.
    pub fn growth(&self) -> Growth {
        Growth { slot: self.slot, positions: self.start..self.end(), is_response: self.context.is_some() }
    }

    /// The position and the cache location of each token, in the form that a decode step takes.
    pub fn places(&self) -> impl Iterator<Item = TokenSlot> {
        let context = self.context;
        let slot = self.slot;
        let place =
            move |(index, len)| TokenSlot { position: self.images.position(index), context, own: Prefix { slot, len } };
        self.positions().zip(self.start + 1..).map(place)
    }

    /// The first `count` tokens, and the others.
    pub fn split_at(self, count: usize) -> (Self, Self) {
        let (tokens, others) = self.tokens.split_at(count);
        let rest = PrefillChunk { tokens: others, start: self.start + count, source: None, ..self.clone() };
        (PrefillChunk { tokens, ..self }, rest)
    }
}

/// The image tokens among the concatenated tokens of some chunks.
pub(crate) fn image_rows(chunks: &[PrefillChunk]) -> Vec<(usize, ImageToken)> {
    let mut rows = vec![];
    let mut offset = 0;
    for chunk in chunks {
        rows.extend(chunk.images.tokens(chunk.positions()).map(|(row, token)| (offset + row, token)));
        offset += chunk.tokens.len();
    }
    rows
}

impl Model {
    /// The residual blocks of the local layers.
    pub(crate) fn blocks(&self) -> impl Iterator<Item = &Block> {
        let layers = self.layout.descriptions.iter();
        layers.flat_map(|layer| &layer.blocks)
    }

    /// The ops of the local layers, without the blocks' outputs.
    pub(crate) fn ops(&self) -> impl Iterator<Item = &Op> {
        self.layout.descriptions.iter().flat_map(Layer::ops)
    }

    /// [`Model::ops`], each with the columns of its output.
    fn ops_with_widths(&self) -> impl Iterator<Item = (&Op, usize)> {
        let lists = self.layout.descriptions.iter().flat_map(Layer::op_lists);
        lists.flat_map(|(nodes, widths)| nodes.iter().map(|node| (&node.op, widths[node.output])))
    }

    pub(crate) fn attention_ops(&self) -> impl Iterator<Item = &AttentionOp> {
        self.ops().filter_map(|op| match op {
            Op::Attention(op) => Some(op),
            _ => None,
        })
    }

    pub(crate) fn delta_ops(&self) -> impl Iterator<Item = &DeltaOp> {
        self.ops().filter_map(|op| match op {
            Op::GatedDelta(op) => Some(op),
            _ => None,
        })
    }

    /// One local attention op of each shape.
    fn distinct_attention_ops(&self) -> Vec<&AttentionOp> {
        let mut distinct: Vec<&AttentionOp> = vec![];
        for op in self.attention_ops() {
            if distinct.iter().all(|other| other.shape != op.shape) {
                distinct.push(op);
            }
        }
        distinct
    }

    /// The width of the residual before the first local layer, and after the last.
    pub(crate) fn stage_widths(&self) -> [usize; 2] {
        let width = |is_end| if is_end { self.config.hidden } else { self.config.residual_width() };
        [self.shard.is_first(), self.shard.is_last()].map(width)
    }

    /// Empty recurrent states for the local gated DeltaNet layers, if there are any.
    pub(crate) fn recurrent_states(&self) -> Option<States> {
        let shape = self.delta_ops().next()?.shape;
        Some(States::new(shape, self.delta_ops().count(), self.device()))
    }
}

/// Starts the recurrent state of each sequence whose first token is among `places`. The state of a response begins as a
/// copy of its prompt's state.
pub(crate) fn begin_states(states: &mut Option<States>, places: &[TokenSlot]) {
    let Some(states) = states else { return };
    for place in places {
        let is_first_token = place.own.len == 1;
        if is_first_token {
            states.begin(place.own.slot, place.context.map(|prompt| prompt.slot));
        }
    }
}

/// Counts the ops with a state as they execute. The n-th attention op has entry n of the cache's layout, the n-th DeltaNet
/// op has layer n of the recurrent states, and so on.
#[derive(Default)]
struct StateLayers {
    attention: usize,
    delta: usize,
    unfold: usize,
}

impl StateLayers {
    /// The index of `op` among the ops of its kind; 0 for an op without state.
    fn next(&mut self, op: &Op) -> usize {
        let count = match op {
            Op::Attention(_) => &mut self.attention,
            Op::GatedDelta(_) => &mut self.delta,
            Op::Unfold(_) => &mut self.unfold,
            Op::Linear(_) | Op::Function(..) | Op::Input(_) | Op::Share(_) | Op::ReadShared { .. } => return 0,
        };
        std::mem::replace(count, *count + 1)
    }
}

/// The parameters of a gated DeltaNet layer, as the kernels take them.
fn delta_weights<T>(op: &DeltaOp, param: impl FnMut(usize) -> T) -> delta::Weights<T> {
    let [taps, log_rate, bias, norm] = op.params.map(param);
    delta::Weights { taps, log_rate, bias, norm }
}

fn tensors(ids: &[usize], params: &[Weight]) -> Vec<Tensor> {
    ids.iter().map(|id| params[*id].matrix.dense()).collect()
}

/// A copy of a tensor with zeros appended, so that its first dimension has `len` entries.
fn grown(tensor: &Tensor, len: i64) -> Tensor {
    let shape = tensor.size();
    let larger = Tensor::zeros([&[len], &shape[1..]].concat(), (tensor.kind(), tensor.device()));
    larger.narrow(0, 0, shape[0]).copy_(tensor);
    larger
}
