//! What stands between the two projections of a layer's first half: attention, or a gated delta layer.

use rlhf_kernels::delta::ChunkedDelta;
use tch::Tensor;

use super::Body;
use crate::model::ops::attention::{Attention, Kept};
use crate::model::ops::linear::{GradBuffer, Projection};
use crate::model::ops::norm::{self, Unnormed};
use crate::model::ops::{expect_kernel, gated_parts, variant};
use crate::model::params::weights::Layer;

/// What is kept for the way back.
#[derive(Debug)]
pub(super) enum Mixed {
    Attention(Heads, Kept),
    /// The projection.
    Delta(Tensor),
}

/// What attention reads.
#[derive(Debug)]
pub(super) struct Heads {
    /// Queries, keys and values with positions applied.
    qkv: Tensor,
    unnormed: Option<Unnormed>,
    /// What the output is multiplied by.
    gates: Option<Tensor>,
}

impl Heads {
    fn gated(&self, attended: Tensor) -> Tensor {
        match &self.gates {
            Some(gates) => attended * gates,
            None => attended,
        }
    }
}

impl Body {
    /// The input of the output projection. `show` sees what decoding would keep something of.
    pub(super) fn mix(
        &self,
        index: usize,
        layer: &Layer<Tensor, Projection>,
        projected: Tensor,
        show: &mut dyn FnMut(&Tensor),
    ) -> Tensor {
        if let Some(weights) = &layer.delta {
            show(&projected);
            return self.pieces().forward(&projected, weights);
        }
        let heads = self.heads(index, layer, projected);
        show(&heads.qkv);
        heads.gated(self.attention(index).forward(&heads.qkv))
    }

    /// The same, with what [`Body::mix_backward`] needs.
    pub(super) fn mix_taped(
        &self,
        index: usize,
        layer: &Layer<Tensor, Projection>,
        projected: Tensor,
    ) -> (Tensor, Mixed) {
        if let Some(weights) = &layer.delta {
            return (
                self.pieces().forward(&projected, weights),
                Mixed::Delta(projected),
            );
        }
        let heads = self.heads(index, layer, projected);
        let (attended, kept) = self.attention(index).forward_kept(&heads.qkv);
        (heads.gated(attended), Mixed::Attention(heads, kept))
    }

    /// The gradient of the projection, given the output and its gradient.
    pub(super) fn mix_backward(
        &self,
        index: usize,
        layer: &Layer<Tensor, Projection>,
        grads: &mut Layer<Tensor, GradBuffer>,
        (out, mixed): (&Tensor, &Mixed),
        d_out: Tensor,
    ) -> Tensor {
        let (heads, kept) = match (mixed, &layer.delta, &mut grads.delta) {
            (Mixed::Attention(heads, kept), ..) => (heads, kept),
            (Mixed::Delta(projected), Some(weights), Some(d_weights)) => {
                return self
                    .pieces()
                    .backward(projected, weights, &d_out, d_weights);
            }
            _ => unreachable!("weights, gradients and tape are of one layer"),
        };
        let d_gates = heads
            .gates
            .as_ref()
            .map(|gates| &d_out * out * (1.0 - gates));
        let mut d_qkv = self
            .attention(index)
            .backward(&heads.qkv, kept, &heads.gated(d_out));
        self.rotate(index, &mut d_qkv, -1.0);
        if let (Some(weights), Some(d_weights), Some(unnormed)) =
            (&layer.qk_norm, &mut grads.qk_norm, &heads.unnormed)
        {
            norm::qk_backward(&self.config, weights, unnormed, &mut d_qkv, d_weights);
        }
        let Some(d_gates) = d_gates else {
            return d_qkv;
        };
        let (size, queries) = (d_qkv.size(), self.config.gates_width() as i64);
        let d_projected =
            Tensor::empty([size[0], size[1] + queries], (d_qkv.kind(), d_qkv.device()));
        let parts = [
            d_qkv.narrow(1, 0, queries),
            d_gates,
            d_qkv.narrow(1, queries, size[1] - queries),
        ];
        for (mut to, part) in gated_parts(&self.config, &d_projected)
            .into_iter()
            .zip(parts)
        {
            to.copy_(&part.reshape_as(&to));
        }
        d_projected
    }

    fn heads(&self, index: usize, layer: &Layer<Tensor, Projection>, projected: Tensor) -> Heads {
        let (mut qkv, gates) = match self.config.gates_width() {
            0 => (projected, None),
            _ => {
                let [queries, gates, rest] = gated_parts(&self.config, &projected);
                (
                    Tensor::cat(&[queries.flatten(1, 2), rest], 1),
                    Some(gates.sigmoid().flatten(1, 2)),
                )
            }
        };
        let unnormed = layer
            .qk_norm
            .as_ref()
            .map(|weights| norm::qk_forward(&self.config, weights, &mut qkv));
        self.rotate(index, &mut qkv, 1.0);
        Heads {
            qkv,
            unnormed,
            gates,
        }
    }

    fn pieces(&self) -> &ChunkedDelta {
        self.pieces
            .as_ref()
            .expect("a model with a gated delta layer")
    }

    fn attention(&self, layer: usize) -> &Attention {
        &self.attentions[self.attention_of[layer]]
    }

    /// Turns queries and keys by their positions; with `direction` −1 back, which is the transpose.
    fn rotate(&self, layer: usize, qkv: &mut Tensor, direction: f64) {
        if let Some((cos, sin)) = self.config.rope_of(layer).map(|kind| &self.turns[kind]) {
            let heads = [
                self.config.heads + self.config.kv_heads,
                self.config.head_dim,
            ]
            .map(|n| n as i64);
            expect_kernel(variant(qkv).rotate(qkv, heads, cos, &(sin * direction)));
        }
    }
}
