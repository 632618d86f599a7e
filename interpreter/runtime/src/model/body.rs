//! The decoder's body: packed tokens to hidden states, and gradients of hidden states to gradients of weights.

use std::ops::Range;

use tch::Tensor;

use super::Model;
use super::activation::Passes as _;
use super::attention::{Attention, Kept};
use super::config::{Branches, Config, Positions};
use super::experts::{Mixture, Routed, Spread};
use super::gradients::Gradients;
use super::groups::{Peers, connected};
use super::norm::{self, Moments, Passes as _, Unnormed};
use super::ops::{angles, embed_scale, linear, linear_backward, rotate, wide};
use super::pack::Packed;
use super::tensor_parallel::Crossing;
use super::weights::{Layer, Mlp, NormWeights, Weights};

/// What does not change from layer to layer, and the attention of each kind of layer.
#[derive(Debug)]
pub struct Body {
    /// The shape of this rank's part of the model.
    config: Config,
    peers: Peers,
    crossing: Crossing,
    /// The tokens whose embeddings are here.
    ids: Entering,
    /// Rows of the table of learned positions.
    places: Option<Tensor>,
    /// Cosines and sines of the turns of queries and keys, for each kind of rotary positions.
    turns: Vec<(Tensor, Tensor)>,
    /// The experts that are here.
    experts: Range<usize>,
    /// One for each width of window.
    attentions: Vec<Attention>,
    /// Which of them each layer has.
    attention_of: Vec<usize>,
}

/// Tokens on their way through the embedding, of which a rank may hold a part.
#[derive(Debug)]
enum Entering {
    /// All of them, `[packed]`.
    All(Tensor),
    /// Those that are here: their packed lines, and their rows in this part of the embedding.
    Some { lines: Tensor, rows: Tensor },
}

/// A branch's output before the norm that follows it.
type Branch = Option<(Tensor, Moments)>;

/// Activations of one layer kept for its backward pass; the rest is computed again.
#[derive(Debug)]
struct Activations {
    /// Residual stream before attention.
    input: Tensor,
    input_moments: Moments,
    /// Projections with positions applied.
    qkv: Tensor,
    unnormed: Option<Unnormed>,
    kept: Kept,
    attended: Tensor,
    attention_out: Branch,
    /// Residual stream after attention.
    middle: Tensor,
    middle_moments: Moments,
    widened: Widened,
    mlp_out: Branch,
}

/// What the MLP keeps.
#[derive(Debug)]
enum Widened {
    /// The widened lines.
    Dense(Tensor),
    /// Where tokens went, and their widened lines.
    Experts(Routed),
}

/// What is kept of one layer.
#[derive(Debug)]
enum Step {
    /// What its backward pass needs.
    Kept(Box<Activations>),
    /// Its input, from which the rest is computed again.
    Again(Tensor),
}

/// Everything the backward pass needs.
#[derive(Debug)]
pub struct Tape {
    steps: Vec<Step>,
    /// Where tokens went among experts.
    spread: Spread,
}

impl Tape {
    /// The load-balancing loss, where there are experts.
    pub fn balance(&self) -> Option<f64> {
        self.spread.balance()
    }
}

impl Body {
    /// Prepares positions and attention for these packed rows.
    pub fn new(model: &Model, packed: &Packed) -> Body {
        let config = &model.config;
        let there = |tensor: Tensor| tensor.to_device(model.device());
        let places = (config.encoding == Positions::Learned)
            .then(|| there(Tensor::from_slice(&packed.positions)));
        let turns = config
            .ropes()
            .iter()
            .map(|rope| angles(rope, &packed.positions));
        let turns = turns.map(|(cos, sin)| (there(cos), there(sin))).collect();
        let mut widths: Vec<Option<usize>> = Vec::new();
        let mut attention_of = Vec::with_capacity(config.layers);
        for window in &config.windows {
            let known = widths.iter().position(|w| w == window);
            attention_of.push(known.unwrap_or(widths.len()));
            if known.is_none() {
                widths.push(*window);
            }
        }
        let like = (model.flat.kind(), model.device());
        let attention =
            |window: &Option<usize>| Attention::new(config, *window, &packed.trees, like);
        Body {
            config: config.clone(),
            peers: model.peers.clone(),
            crossing: Crossing::new(&model.peers, packed.len()),
            ids: Entering::new(model, &packed.ids),
            experts: match &config.routing {
                Some(routing) => model.cut.experts(routing),
                None => 0..0,
            },
            places,
            turns,
            attentions: widths.iter().map(attention).collect(),
            attention_of,
        }
    }

    /// The residual stream after the last layer, before the last norm, `[packed, hidden]`. A stage that has
    /// a next one gives it the stream and returns what it gave.
    pub fn forward(&self, model: &Model) -> Tensor {
        self.forward_counted(model, &mut Spread::default())
    }

    /// The same, counting in `spread` where tokens go among experts.
    pub fn forward_counted(&self, model: &Model, spread: &mut Spread) -> Tensor {
        self.forward_shown(model, spread, &mut |_, _| ())
    }

    /// The same, showing the projections that each layer's attention reads.
    pub fn forward_shown(
        &self,
        model: &Model,
        spread: &mut Spread,
        show: &mut dyn FnMut(usize, &Tensor),
    ) -> Tensor {
        let mut x = self.entered(model);
        for i in 0..self.config.layers {
            let layer = &*model.layer(i);
            let attention = &self.attentions[self.attention_of[i]];
            let (qkv, ..) = self.projected(i, layer, &x);
            show(i, &qkv);
            let attended = attention.forward(&qkv);
            let (middle, _) = self.after_attention(layer, &attended, &x);
            let (mlp, _, widened) = self.mlp(layer, self.mlp_input(&x, &middle));
            if let Widened::Experts(routed) = &widened {
                spread.add(routed);
            }
            x = self.added(mlp, layer.mlp_norm.as_ref(), &middle).0;
        }
        self.left(x)
    }

    /// The same, with what [`Body::backward`] needs.
    pub fn forward_taped(&self, model: &Model) -> (Tensor, Tape) {
        let mut x = self.entered(model);
        let mut steps = Vec::with_capacity(self.config.layers);
        let mut spread = Spread::default();
        for i in 0..self.config.layers {
            let (output, kept) = self.layer_taped(i, &model.layer(i), x);
            if let Widened::Experts(routed) = &kept.widened {
                spread.add(routed);
            }
            steps.push(if self.peers.layout.recompute {
                Step::Again(kept.input)
            } else {
                Step::Kept(Box::new(kept))
            });
            x = output;
        }
        (self.left(x), Tape { steps, spread })
    }

    fn layer_taped(&self, index: usize, layer: &Layer<Tensor>, x: Tensor) -> (Tensor, Activations) {
        let attention = &self.attentions[self.attention_of[index]];
        let (qkv, input_moments, unnormed) = self.projected(index, layer, &x);
        let (attended, kept) = attention.forward_kept(&qkv);
        let (middle, attention_out) = self.after_attention(layer, &attended, &x);
        let (mlp, middle_moments, widened) = self.mlp(layer, self.mlp_input(&x, &middle));
        let (output, mlp_out) = self.added(mlp, layer.mlp_norm.as_ref(), &middle);
        let activations = Activations {
            input: x,
            input_moments,
            qkv,
            unnormed,
            kept,
            attended,
            attention_out,
            middle,
            middle_moments,
            widened,
            mlp_out,
        };
        (output, activations)
    }

    /// Adds to `grads` the gradients of all weights below the last norm, given the gradient of the residual
    /// stream after the last layer, which a stage that has a next one gets from there. Activations are freed as
    /// they are used. `whole` says where all tokens of the update go, where the tape holds a part of them.
    pub fn backward(
        &self,
        model: &Model,
        grads: &mut Gradients,
        tape: Tape,
        grad: Option<Tensor>,
        whole: Option<Spread>,
    ) {
        let mut grad = match grad {
            Some(grad) => self.crossing.share(&grad).contiguous(),
            None => self.of_stage(model, 1),
        };
        let slope = self.config.balance().and_then(|weight| {
            let slope = whole.unwrap_or(tape.spread).slope();
            slope.map(|slope| (slope * weight).to_device(model.device()))
        });
        for (i, step) in tape.steps.into_iter().enumerate().rev() {
            let layer = &*model.layer(i);
            let kept = match step {
                Step::Kept(kept) => *kept,
                Step::Again(input) => self.layer_taped(i, layer, input).1,
            };
            let d_layer = grads.layer(i);
            match self.config.branches {
                Branches::Sequential => {
                    let d_branch = self.d_mlp_out(layer, d_layer, &kept, &grad);
                    let slope = slope.as_ref();
                    self.mlp_backward(layer, d_layer, &kept, d_branch, slope, &mut grad);
                    self.attention_backward(i, layer, d_layer, &kept, &mut grad);
                }
                Branches::Parallel => {
                    let d_branch = self.d_mlp_out(layer, d_layer, &kept, &grad);
                    let mut beside = grad.zeros_like();
                    let slope = slope.as_ref();
                    self.mlp_backward(layer, d_layer, &kept, d_branch, slope, &mut beside);
                    self.attention_backward(i, layer, d_layer, &kept, &mut grad);
                    grad += beside;
                }
            }
            grads.finish(i);
        }
        if model.cut.is_first() {
            self.embedding_backward(model, grads.ends(), grad)
        } else {
            self.to_stage(&grad, -1)
        }
    }

    fn embedding_backward(&self, model: &Model, grads: &mut Weights<Tensor>, grad: Tensor) {
        let mut grad = self.crossing.enter(&grad);
        if let Some(scale) = embed_scale(&self.config, model.weights.embed.kind()) {
            let _ = grad.g_mul_scalar_(scale);
        }
        let grad = grad.to_kind(wide(grad.kind()));
        let _ = match &self.ids {
            Entering::All(ids) => grads.embed.index_add_(0, ids, &grad),
            Entering::Some { lines, rows } => {
                let own = grad.index_select(0, lines);
                grads.embed.index_add_(0, rows, &own)
            }
        };
        if let (Some(table), Some(places)) = (&mut grads.positions, &self.places) {
            let _ = table.index_add_(0, places, &grad);
        }
    }

    /// The stream that enters the first layer here.
    fn entered(&self, model: &Model) -> Tensor {
        if !model.cut.is_first() {
            return self.of_stage(model, -1);
        }
        let weights = &model.weights;
        let mut x = match &self.ids {
            Entering::All(ids) => weights.embed.index_select(0, ids),
            Entering::Some { lines, rows } => {
                let own = weights.embed.index_select(0, rows);
                let shape = [self.crossing.lines(), self.config.hidden as i64];
                let mut partial = Tensor::zeros(shape, (own.kind(), own.device()));
                let _ = partial.index_copy_(0, lines, &own);
                self.crossing.leave(partial)
            }
        };
        if let Some(scale) = embed_scale(&self.config, x.kind()) {
            let _ = x.g_mul_scalar_(scale);
        }
        if let (Some(table), Some(places)) = (&weights.positions, &self.places) {
            x += self.crossing.share(&table.index_select(0, places));
        }
        x
    }

    /// The stream after the last layer here: given to the next stage, or whole.
    fn left(&self, x: Tensor) -> Tensor {
        let stages = &self.peers.stages;
        if stages.place() + 1 < stages.members().len() {
            self.to_stage(&x, 1);
            return x;
        }
        self.crossing.enter(&x)
    }

    /// Gives a stream, or its gradient, to the stage so many places further.
    fn to_stage(&self, x: &Tensor, by: isize) {
        let stages = &self.peers.stages;
        if x.numel() > 0 {
            connected(stages.send(&x.contiguous(), stages.place().wrapping_add_signed(by)));
        }
    }

    fn of_stage(&self, model: &Model, by: isize) -> Tensor {
        let stages = &self.peers.stages;
        let shape = [self.crossing.held(), self.config.hidden as i64];
        let x = Tensor::empty(shape, (model.flat.kind(), model.device()));
        if x.numel() > 0 {
            connected(stages.receive(&x, stages.place().wrapping_add_signed(by)));
        }
        x
    }

    fn turns(&self, layer: usize) -> Option<&(Tensor, Tensor)> {
        self.turns.get(self.config.rope_of(layer)?)
    }

    /// Query and key heads.
    fn turned(&self) -> i64 {
        (self.config.heads + self.config.kv_heads) as i64
    }

    /// Queries, keys and values of the layer with positions applied, and what their gradients need.
    fn projected(
        &self,
        index: usize,
        layer: &Layer<Tensor>,
        x: &Tensor,
    ) -> (Tensor, Moments, Option<Unnormed>) {
        let (normed, moments) = self.config.norm.forward(x, &layer.input_norm);
        let normed = self.crossing.enter(&normed);
        let mut qkv = linear(&normed, &layer.qkv, layer.qkv_bias.as_ref());
        let unnormed = layer
            .qk_norm
            .as_ref()
            .map(|weights| norm::qk_forward(&self.config, weights, &mut qkv));
        if let Some((cos, sin)) = self.turns(index) {
            let width = self.config.head_dim as i64;
            rotate(&mut qkv, self.turned(), width, cos, sin);
        }
        (qkv, moments, unnormed)
    }

    /// The residual stream after attention.
    fn after_attention(
        &self,
        layer: &Layer<Tensor>,
        attended: &Tensor,
        x: &Tensor,
    ) -> (Tensor, Branch) {
        let out = self.joined(attended, &layer.o, layer.o_bias.as_ref());
        self.added(out, layer.attention_norm.as_ref(), x)
    }

    /// `x · weightᵀ + bias` where each rank has some of the columns of both.
    fn joined(&self, x: &Tensor, weight: &Tensor, bias: Option<&Tensor>) -> Tensor {
        if self.crossing.is_alone() {
            return linear(x, weight, bias);
        }
        let mut sum = self.crossing.leave(linear(x, weight, None));
        match bias {
            Some(bias) => sum.g_add_(bias),
            None => sum,
        }
    }

    /// A branch's output added to the stream, through the norm that follows it where there is one.
    fn added(
        &self,
        out: Tensor,
        norm: Option<&NormWeights<Tensor>>,
        stream: &Tensor,
    ) -> (Tensor, Branch) {
        let mut out = out;
        match norm {
            None => (out.g_add_(stream), None),
            Some(weights) => {
                let (mut normed, moments) = self.config.norm.forward(&out, weights);
                (normed.g_add_(stream), Some((out, moments)))
            }
        }
    }

    /// What the MLP's norm reads, of the layer's input and the stream after attention.
    fn mlp_input<'t>(&self, x: &'t Tensor, middle: &'t Tensor) -> &'t Tensor {
        match self.config.branches {
            Branches::Sequential => middle,
            Branches::Parallel => x,
        }
    }

    /// The MLP's output, the moments of the norm before it, and what it keeps.
    fn mlp(&self, layer: &Layer<Tensor>, x: &Tensor) -> (Tensor, Moments, Widened) {
        let (normed, moments) = self.config.norm.forward(x, &layer.post_norm);
        let normed = self.crossing.enter(&normed);
        match &layer.mlp {
            Mlp::Dense(dense) => {
                let wide = linear(&normed, &dense.wide, dense.wide_bias.as_ref());
                let inner = self.config.gate.forward(&wide);
                let out = self.joined(&inner, &dense.down, dense.down_bias.as_ref());
                (out, moments, Widened::Dense(wide))
            }
            Mlp::Experts(experts) => {
                let (out, routed) = self.mixture(None).forward(&normed, experts);
                (self.crossing.leave(out), moments, Widened::Experts(routed))
            }
        }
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

    /// The gradient of the MLP's output, given that of the layer's.
    fn d_mlp_out(
        &self,
        layer: &Layer<Tensor>,
        grads: &mut Layer<Tensor>,
        kept: &Activations,
        grad: &Tensor,
    ) -> Tensor {
        let norm = layer.mlp_norm.as_ref().zip(grads.mlp_norm.as_mut());
        self.d_branch(norm, &kept.mlp_out, grad)
    }

    /// The gradient of a branch's output, given that of the stream it is added to.
    fn d_branch(
        &self,
        norm: Option<(&NormWeights<Tensor>, &mut NormWeights<Tensor>)>,
        out: &Branch,
        grad: &Tensor,
    ) -> Tensor {
        let (Some((weights, d_weights)), Some((out, moments))) = (norm, out) else {
            return grad.shallow_clone();
        };
        let mut d_out = grad.zeros_like();
        let rule = &self.config.norm;
        rule.backward(out, moments, weights, grad.copy(), &mut d_out, d_weights);
        d_out
    }

    /// Adds to `d_x` the gradient of what the MLP's norm reads, given that of the MLP's output.
    fn mlp_backward(
        &self,
        layer: &Layer<Tensor>,
        grads: &mut Layer<Tensor>,
        kept: &Activations,
        d_out: Tensor,
        slope: Option<&Tensor>,
        d_x: &mut Tensor,
    ) {
        let x = self.mlp_input(&kept.input, &kept.middle);
        let (norm, moments) = (&self.config.norm, &kept.middle_moments);
        let normed = || {
            self.crossing
                .enter(&norm.again(x, moments, &layer.post_norm))
        };
        let d_out = self.crossing.enter(&d_out);
        let d_normed = match (&layer.mlp, &mut grads.mlp, &kept.widened) {
            (Mlp::Dense(dense), Mlp::Dense(d_dense), Widened::Dense(wide)) => {
                let (d_wide, inner) = self.config.gate.backward(wide, d_out.mm(&dense.down));
                let d_bias = d_dense.down_bias.as_mut();
                linear_backward(&inner, &d_out, &mut d_dense.down, d_bias);
                let d_bias = d_dense.wide_bias.as_mut();
                linear_backward(&normed(), &d_wide, &mut d_dense.wide, d_bias);
                self.crossing.leave(d_wide.mm(&dense.wide))
            }
            (Mlp::Experts(experts), Mlp::Experts(d_experts), Widened::Experts(routed)) => self
                .mixture(slope)
                .backward(&normed(), routed, experts, d_experts, &d_out),
            // Weights, gradients and tape are of one layer, so they are of one kind.
            _ => return,
        };
        let d_norm = &mut grads.post_norm;
        norm.backward(x, moments, &layer.post_norm, d_normed, d_x, d_norm);
    }

    /// Makes the gradient of the stream after attention that of the layer's input, but for what the MLP
    /// reads of it.
    fn attention_backward(
        &self,
        index: usize,
        layer: &Layer<Tensor>,
        grads: &mut Layer<Tensor>,
        kept: &Activations,
        grad: &mut Tensor,
    ) {
        let norm = layer.attention_norm.as_ref();
        let norm = norm.zip(grads.attention_norm.as_mut());
        let d_out = self.d_branch(norm, &kept.attention_out, grad);
        let d_out = self.crossing.enter(&d_out);
        linear_backward(&kept.attended, &d_out, &mut grads.o, grads.o_bias.as_mut());
        let d_attended = d_out.mm(&layer.o);
        let attention = &self.attentions[self.attention_of[index]];
        let mut d_qkv = attention.backward(&kept.qkv, &kept.kept, &d_attended);
        if let Some((cos, sin)) = self.turns(index) {
            // The inverse of a rotation is its transpose.
            let width = self.config.head_dim as i64;
            rotate(&mut d_qkv, self.turned(), width, cos, &-sin);
        }
        if let (Some(weights), Some(d_weights), Some(unnormed)) =
            (&layer.qk_norm, &mut grads.qk_norm, &kept.unnormed)
        {
            norm::qk_backward(&self.config, weights, unnormed, &mut d_qkv, d_weights);
        }
        let (rule, moments) = (&self.config.norm, &kept.input_moments);
        let normed = rule.again(&kept.input, moments, &layer.input_norm);
        let normed = self.crossing.enter(&normed);
        linear_backward(&normed, &d_qkv, &mut grads.qkv, grads.qkv_bias.as_mut());
        let d_normed = self.crossing.leave(d_qkv.mm(&layer.qkv));
        let d_norm = &mut grads.input_norm;
        rule.backward(
            &kept.input,
            moments,
            &layer.input_norm,
            d_normed,
            grad,
            d_norm,
        );
    }
}

impl Entering {
    fn new(model: &Model, ids: &Tensor) -> Entering {
        if model.cut.tp.count == 1 {
            return Entering::All(ids.shallow_clone());
        }
        let own = model.cut.vocabulary(&model.config);
        let (first, end) = (own.start as i64, own.end as i64);
        let here = ids.ge(first).logical_and(&ids.lt(end));
        let lines = here.nonzero().view(-1);
        Entering::Some {
            rows: ids.index_select(0, &lines) - first,
            lines,
        }
    }
}
