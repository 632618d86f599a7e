//! One layer of the decoder, forward and backward.

use tch::Tensor;

use super::Body;
use crate::model::attention::{Attention, Kept};
use crate::model::config::Branches;
use crate::model::experts::{Mixture, Routed, Spread};
use crate::model::norm::{self, Passes as _, Unnormed};
use crate::model::ops::{biased, ended, variant};
use crate::model::projection::{Projection, Sink};
use crate::model::weights::{Layer, Mlp, NormWeights};

/// A branch's output before the norm that follows it.
type Branch = Option<Tensor>;

/// Activations of one layer kept for its backward pass; the rest is computed again.
#[derive(Debug)]
pub(super) struct Activations {
    /// Residual stream before attention.
    pub(super) input: Tensor,
    /// Projections with positions applied.
    qkv: Tensor,
    unnormed: Option<Unnormed>,
    kept: Kept,
    attended: Tensor,
    attention_out: Branch,
    /// Residual stream after attention.
    middle: Tensor,
    pub(super) widened: Widened,
    mlp_out: Branch,
}

/// What the MLP keeps.
#[derive(Debug)]
pub(super) enum Widened {
    /// The widened lines.
    Dense(Tensor),
    /// Where tokens went, and their widened lines.
    Experts(Routed),
}

impl Widened {
    pub(super) fn count(&self, spread: &mut Spread) {
        if let Widened::Experts(routed) = self {
            spread.add(routed);
        }
    }
}

impl Body {
    /// The stream after a layer. `show` sees what its attention reads.
    pub(super) fn layer(
        &self,
        index: usize,
        layer: &Layer<Tensor, Projection>,
        x: &Tensor,
        spread: &mut Spread,
        show: &mut dyn FnMut(&Tensor),
    ) -> Tensor {
        let (qkv, _) = self.projected(index, layer, x);
        show(&qkv);
        let (middle, _) = self.after_attention(layer, &self.attention(index).forward(&qkv), x);
        let (output, _, widened) = self.mlp(index, layer, x, &middle);
        widened.count(spread);
        output
    }

    /// The same, with what [`Body::layer_backward`] needs.
    pub(super) fn layer_taped(
        &self,
        index: usize,
        layer: &Layer<Tensor, Projection>,
        input: Tensor,
    ) -> (Tensor, Activations) {
        let (qkv, unnormed) = self.projected(index, layer, &input);
        let (attended, kept) = self.attention(index).forward_kept(&qkv);
        let (middle, attention_out) = self.after_attention(layer, &attended, &input);
        let (output, mlp_out, widened) = self.mlp(index, layer, &input, &middle);
        let activations = Activations {
            input,
            qkv,
            unnormed,
            kept,
            attended,
            attention_out,
            middle,
            widened,
            mlp_out,
        };
        (output, activations)
    }

    /// Makes the gradient of a layer's output that of its input. `slope` is that of [`Mixture`].
    pub(super) fn layer_backward(
        &self,
        index: usize,
        layer: &Layer<Tensor, Projection>,
        grads: &mut Layer<Tensor, Sink>,
        kept: &Activations,
        slope: Option<&Tensor>,
        grad: &mut Tensor,
    ) {
        let x = self.mlp_input(index, &kept.input, &kept.middle);
        let d_normed =
            self.mlp_backward(layer, grads, (&x, kept), &self.read_of(index, grad), slope);
        if self.config.branches == Branches::Parallel {
            self.attention_backward(index, layer, grads, kept, grad);
        }
        let mut d_x = self.read_of(index, grad);
        self.config.norm.backward(
            &x,
            &layer.post_norm,
            &d_normed,
            &mut d_x,
            &mut grads.post_norm,
        );
        *grad = self.with_read(index, grad, d_x);
        if self.config.branches == Branches::Sequential {
            self.attention_backward(index, layer, grads, kept, grad);
        }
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
            ended(variant(qkv).rotate(qkv, heads, cos, &(sin * direction)));
        }
    }

    /// What a branch reads of the stream.
    fn normed(&self, x: &Tensor, weights: &NormWeights<Tensor>) -> Tensor {
        self.crossing.enter(&self.config.norm.forward(x, weights))
    }

    /// Queries, keys and values of the layer with positions applied, and what their gradients need.
    fn projected(
        &self,
        index: usize,
        layer: &Layer<Tensor, Projection>,
        x: &Tensor,
    ) -> (Tensor, Option<Unnormed>) {
        let mut qkv = layer
            .qkv
            .apply(&self.normed(x, &layer.input_norm), layer.qkv_bias.as_ref());
        let unnormed = layer
            .qk_norm
            .as_ref()
            .map(|weights| norm::qk_forward(&self.config, weights, &mut qkv));
        self.rotate(index, &mut qkv, 1.0);
        (qkv, unnormed)
    }

    /// The residual stream after attention.
    fn after_attention(
        &self,
        layer: &Layer<Tensor, Projection>,
        attended: &Tensor,
        x: &Tensor,
    ) -> (Tensor, Branch) {
        self.joined(
            attended,
            (&layer.o, layer.o_bias.as_ref()),
            layer.attention_norm.as_ref(),
            x,
        )
    }

    /// [`Body::added`] of `x · weightᵀ + bias`, where each rank has some of the columns of both.
    fn joined(
        &self,
        x: &Tensor,
        (weight, bias): (&Projection, Option<&Tensor>),
        norm: Option<&NormWeights<Tensor>>,
        stream: &Tensor,
    ) -> (Tensor, Branch) {
        if self.crossing.is_alone() && norm.is_none() {
            return (biased(weight.onto(stream, x), bias), None);
        }
        self.added(
            biased(self.crossing.leave(weight.apply(x, None)), bias),
            norm,
            stream,
        )
    }

    /// A branch's output added to the stream, through the norm that follows it where there is one.
    fn added(
        &self,
        mut out: Tensor,
        norm: Option<&NormWeights<Tensor>>,
        stream: &Tensor,
    ) -> (Tensor, Branch) {
        match norm {
            None => (out.g_add_(stream), None),
            Some(weights) => (
                self.config.norm.forward(&out, weights).g_add_(stream),
                Some(out),
            ),
        }
    }

    fn read(&self, layer: usize) -> Option<&Tensor> {
        self.read
            .as_ref()
            .filter(|_| layer + 1 == self.config.layers)
    }

    /// The lines that a layer's MLP is computed for.
    fn read_of(&self, layer: usize, all: &Tensor) -> Tensor {
        self.read(layer)
            .map_or_else(|| all.shallow_clone(), |read| all.index_select(0, read))
    }

    /// All lines, with others in the place of those.
    fn with_read(&self, layer: usize, all: &Tensor, lines: Tensor) -> Tensor {
        match self.read(layer) {
            Some(read) => all.index_copy(0, read, &lines),
            None => lines,
        }
    }

    /// What the MLP's norm reads, of the layer's input and the stream after attention.
    fn mlp_input(&self, layer: usize, x: &Tensor, middle: &Tensor) -> Tensor {
        match self.config.branches {
            Branches::Sequential => self.read_of(layer, middle),
            Branches::Parallel => self.read_of(layer, x),
        }
    }

    /// The stream after the MLP, and what that keeps.
    fn mlp(
        &self,
        index: usize,
        layer: &Layer<Tensor, Projection>,
        x: &Tensor,
        middle: &Tensor,
    ) -> (Tensor, Branch, Widened) {
        let normed = self.normed(&self.mlp_input(index, x, middle), &layer.post_norm);
        let (norm, stream) = (layer.mlp_norm.as_ref(), &self.read_of(index, middle));
        let ((output, branch), widened) = match &layer.mlp {
            Mlp::Dense(dense) => {
                let wide = dense.wide.apply(&normed, dense.wide_bias.as_ref());
                let inner = ended(variant(x).gate(self.config.gate, &wide));
                let down = (&dense.down, dense.down_bias.as_ref());
                (
                    self.joined(&inner, down, norm, stream),
                    Widened::Dense(wide),
                )
            }
            Mlp::Experts(experts) => {
                let (out, routed) = self.mixture(None).forward(&normed, experts);
                (
                    self.added(self.crossing.leave(out), norm, stream),
                    Widened::Experts(routed),
                )
            }
        };
        (self.with_read(index, middle, output), branch, widened)
    }

    fn mixture<'a>(&'a self, slope: Option<&'a Tensor>) -> Mixture<'a> {
        Mixture {
            // Only a layer of a model with a mixture has experts.
            routing: self.config.routing.as_ref().expect("a layer with experts"),
            gate: self.config.gate,
            crossing: &self.crossing,
            own: self.experts.clone(),
            slope,
        }
    }

    /// The gradient of a branch's output for all lines, given that of the stream it is added to.
    fn d_branch(
        &self,
        norm: Option<(&NormWeights<Tensor>, &mut NormWeights<Tensor>)>,
        out: &Branch,
        grad: &Tensor,
    ) -> Tensor {
        let (Some((weights, d_weights)), Some(out)) = (norm, out) else {
            return self.crossing.enter(grad);
        };
        let mut d_out = grad.zeros_like();
        self.config
            .norm
            .backward(out, weights, grad, &mut d_out, d_weights);
        self.crossing.enter(&d_out)
    }

    /// The gradient of the norm of `x`, which the MLP reads, given that of the layer's output.
    fn mlp_backward(
        &self,
        layer: &Layer<Tensor, Projection>,
        grads: &mut Layer<Tensor, Sink>,
        (x, kept): (&Tensor, &Activations),
        grad: &Tensor,
        slope: Option<&Tensor>,
    ) -> Tensor {
        let d_out = self.d_branch(
            layer.mlp_norm.as_ref().zip(grads.mlp_norm.as_mut()),
            &kept.mlp_out,
            grad,
        );
        let normed = self.normed(x, &layer.post_norm);
        match (&layer.mlp, &mut grads.mlp, &kept.widened) {
            (Mlp::Dense(dense), Mlp::Dense(d_dense), Widened::Dense(wide)) => {
                let (d_wide, inner) = ended(variant(x).gate_backward(
                    self.config.gate,
                    wide,
                    dense.down.pull(&d_out),
                ));
                dense.down.add_gradient(
                    &inner,
                    &d_out,
                    &mut d_dense.down,
                    d_dense.down_bias.as_mut(),
                );
                dense.wide.add_gradient(
                    &normed,
                    &d_wide,
                    &mut d_dense.wide,
                    d_dense.wide_bias.as_mut(),
                );
                self.crossing.leave(dense.wide.pull(&d_wide))
            }
            (Mlp::Experts(experts), Mlp::Experts(d_experts), Widened::Experts(routed)) => self
                .mixture(slope)
                .backward(&normed, routed, experts, d_experts, &d_out),
            _ => unreachable!("weights, gradients and tape are of one layer"),
        }
    }

    /// Makes the gradient of the stream after attention that of the layer's input, but for what the MLP
    /// reads of it.
    fn attention_backward(
        &self,
        index: usize,
        layer: &Layer<Tensor, Projection>,
        grads: &mut Layer<Tensor, Sink>,
        kept: &Activations,
        grad: &mut Tensor,
    ) {
        let norm = layer
            .attention_norm
            .as_ref()
            .zip(grads.attention_norm.as_mut());
        let d_out = self.d_branch(norm, &kept.attention_out, grad);
        layer
            .o
            .add_gradient(&kept.attended, &d_out, &mut grads.o, grads.o_bias.as_mut());
        let mut d_qkv =
            self.attention(index)
                .backward(&kept.qkv, &kept.kept, &layer.o.pull(&d_out));
        self.rotate(index, &mut d_qkv, -1.0);
        if let (Some(weights), Some(d_weights), Some(unnormed)) =
            (&layer.qk_norm, &mut grads.qk_norm, &kept.unnormed)
        {
            norm::qk_backward(&self.config, weights, unnormed, &mut d_qkv, d_weights);
        }
        let normed = self.normed(&kept.input, &layer.input_norm);
        layer
            .qkv
            .add_gradient(&normed, &d_qkv, &mut grads.qkv, grads.qkv_bias.as_mut());
        let d_normed = self.crossing.leave(layer.qkv.pull(&d_qkv));
        self.config.norm.backward(
            &kept.input,
            &layer.input_norm,
            &d_normed,
            grad,
            &mut grads.input_norm,
        );
    }
}
