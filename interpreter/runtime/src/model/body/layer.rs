//! One layer of the decoder, forward and backward.

use tch::Tensor;

use super::Body;
use super::mixer::Mixed;
use crate::model::config::Branches;
use crate::model::ops::linear::{GradBuffer, Projection};
use crate::model::ops::moe::{Mixture, Routed, RouterStats};
use crate::model::ops::norm::Passes as _;
use crate::model::ops::{biased, expect_kernel, variant};
use crate::model::params::weights::{Layer, Mlp, NormWeights};

/// A branch's output before the norm that follows it.
type Branch = Option<Tensor>;

/// Activations of one layer kept for its backward pass; the rest is computed again.
#[derive(Debug)]
pub(super) struct Activations {
    /// Residual stream before attention.
    pub(super) input: Tensor,
    mixed: Mixed,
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
    pub(super) fn count(&self, router_stats: &mut RouterStats, skipped: i64) {
        if let Widened::Experts(routed) = self {
            router_stats.add(routed, skipped);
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
        router_stats: &mut RouterStats,
        show: &mut dyn FnMut(&Tensor),
    ) -> Tensor {
        let attended = self.mix(index, layer, self.projected(layer, x), show);
        let (middle, _) = self.after_attention(layer, &attended, x);
        let (output, _, widened) = self.mlp(index, layer, x, &middle);
        widened.count(router_stats, self.repeated);
        output
    }

    /// The same, with what [`Body::layer_backward`] needs.
    pub(super) fn layer_taped(
        &self,
        index: usize,
        layer: &Layer<Tensor, Projection>,
        input: Tensor,
    ) -> (Tensor, Activations) {
        let (attended, mixed) = self.mix_taped(index, layer, self.projected(layer, &input));
        let (middle, attention_out) = self.after_attention(layer, &attended, &input);
        let (output, mlp_out, widened) = self.mlp(index, layer, &input, &middle);
        let activations = Activations {
            input,
            mixed,
            attended,
            attention_out,
            middle,
            widened,
            mlp_out,
        };
        (output, activations)
    }

    /// Makes the gradient of a layer's output that of its input. `d_balance` is that of [`Mixture`].
    pub(super) fn layer_backward(
        &self,
        index: usize,
        layer: &Layer<Tensor, Projection>,
        grads: &mut Layer<Tensor, GradBuffer>,
        kept: &Activations,
        d_balance: Option<&Tensor>,
        grad: &mut Tensor,
    ) {
        let x = self.mlp_input(index, &kept.input, &kept.middle);
        let d_normed = self.mlp_backward(
            index,
            layer,
            grads,
            (&x, kept),
            &self.read_of(index, grad),
            d_balance,
        );
        if self.config.branches == Branches::Parallel {
            self.attention_backward(index, layer, grads, kept, grad);
        }
        let mut d_x = self.read_of(index, grad);
        self.normed_backward(
            &x,
            layer.post_norm.as_ref().zip(grads.post_norm.as_mut()),
            &d_normed,
            &mut d_x,
        );
        *grad = self.with_read(index, grad, d_x);
        if self.config.branches == Branches::Sequential {
            self.attention_backward(index, layer, grads, kept, grad);
        }
    }

    /// What a branch reads of the stream.
    fn normed(&self, x: &Tensor, weights: &Option<NormWeights<Tensor>>) -> Tensor {
        match weights {
            Some(weights) => self.tp.enter(&self.config.norm.forward(x, weights)),
            None => self.tp.enter(x),
        }
    }

    /// Adds to `d_x`, given the gradient of this rank's lines of [`Body::normed`].
    fn normed_backward(
        &self,
        x: &Tensor,
        norm: Option<(&NormWeights<Tensor>, &mut NormWeights<Tensor>)>,
        d_normed: &Tensor,
        d_x: &mut Tensor,
    ) {
        match norm {
            Some((weights, d_weights)) => self
                .config
                .norm
                .backward(x, weights, d_normed, d_x, d_weights),
            None => *d_x += d_normed,
        }
    }

    fn projected(&self, layer: &Layer<Tensor, Projection>, x: &Tensor) -> Tensor {
        layer
            .qkv
            .apply(&self.normed(x, &layer.input_norm), layer.qkv_bias.as_ref())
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
        if self.tp.is_alone() && norm.is_none() {
            return (biased(weight.onto(stream, x), bias), None);
        }
        self.added(
            biased(self.tp.leave(weight.apply(x, None)), bias),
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
                let inner = expect_kernel(variant(x).gate(self.config.gate, &wide));
                let down = (&dense.down, dense.down_bias.as_ref());
                (
                    self.joined(&inner, down, norm, stream),
                    Widened::Dense(wide),
                )
            }
            Mlp::Experts(experts) => {
                let (out, routed) = self.mixture(index, None).forward(&normed, experts);
                (
                    self.added(self.tp.leave(out), norm, stream),
                    Widened::Experts(routed),
                )
            }
        };
        (self.with_read(index, middle, output), branch, widened)
    }

    fn mixture<'a>(&'a self, layer: usize, d_balance: Option<&'a Tensor>) -> Mixture<'a> {
        Mixture {
            // Only a layer of a model with a mixture has experts.
            routing: self.config.routing.as_ref().expect("a layer with experts"),
            layer,
            gate: self.config.gate,
            tp: &self.tp,
            own: self.experts.clone(),
            d_balance,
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
            return self.tp.enter(grad);
        };
        let mut d_out = grad.zeros_like();
        self.config
            .norm
            .backward(out, weights, grad, &mut d_out, d_weights);
        self.tp.enter(&d_out)
    }

    /// The gradient of the norm of `x`, which the MLP reads, given that of the layer's output.
    fn mlp_backward(
        &self,
        index: usize,
        layer: &Layer<Tensor, Projection>,
        grads: &mut Layer<Tensor, GradBuffer>,
        (x, kept): (&Tensor, &Activations),
        grad: &Tensor,
        d_balance: Option<&Tensor>,
    ) -> Tensor {
        let d_out = self.d_branch(
            layer.mlp_norm.as_ref().zip(grads.mlp_norm.as_mut()),
            &kept.mlp_out,
            grad,
        );
        let normed = self.normed(x, &layer.post_norm);
        match (&layer.mlp, &mut grads.mlp, &kept.widened) {
            (Mlp::Dense(dense), Mlp::Dense(d_dense), Widened::Dense(wide)) => {
                let (d_wide, inner) = expect_kernel(variant(x).gate_backward(
                    self.config.gate,
                    wide,
                    dense.down.backward_input(&d_out),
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
                self.tp.leave(dense.wide.backward_input(&d_wide))
            }
            (Mlp::Experts(experts), Mlp::Experts(d_experts), Widened::Experts(routed)) => self
                .mixture(index, d_balance)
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
        grads: &mut Layer<Tensor, GradBuffer>,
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
        let d_qkv = self.mix_backward(
            index,
            layer,
            grads,
            (&kept.attended, &kept.mixed),
            layer.o.backward_input(&d_out),
        );
        let normed = self.normed(&kept.input, &layer.input_norm);
        layer
            .qkv
            .add_gradient(&normed, &d_qkv, &mut grads.qkv, grads.qkv_bias.as_mut());
        let d_normed = self.tp.leave(layer.qkv.backward_input(&d_qkv));
        self.normed_backward(
            &kept.input,
            layer.input_norm.as_ref().zip(grads.input_norm.as_mut()),
            &d_normed,
            grad,
        );
    }
}
