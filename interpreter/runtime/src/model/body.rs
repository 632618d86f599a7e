//! The decoder's body: packed tokens to hidden states, and gradients of hidden states to gradients of weights.

mod layer;
mod mixer;

use std::ops::Range;

use rlhf_kernels::delta::ChunkedDelta;
use tch::{Kind, Tensor};

use crate::model::Model;
use crate::model::config::{Config, Positions};
use crate::model::ops::attention::Attention;
use crate::model::ops::moe::RouterStats;
use crate::model::ops::{angles, embed_scale, wide};
use crate::model::parallel::process_groups::{ProcessGroups, unwind_if_lost};
use crate::model::parallel::tensor_parallel::TensorParallel;
use crate::model::params::gradients::Gradients;
use crate::model::passes::pack::Packed;

use layer::Activations;

/// What does not change from layer to layer, and the attention of each kind of layer.
#[derive(Debug)]
pub struct Body {
    /// The shape of this rank's part of the model.
    config: Config,
    groups: ProcessGroups,
    tp: TensorParallel,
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
    /// The same of gated delta layers.
    pieces: Option<ChunkedDelta>,
    /// The lines that the last MLP is computed for, where nobody reads the others.
    read: Option<Tensor>,
    /// See [`Packed::repeated`].
    repeated: i64,
}

/// Tokens on their way through the embedding, of which a rank may hold a part.
#[derive(Debug)]
enum Entering {
    /// All of them, `[packed]`.
    All(Tensor),
    /// Those that are here: their packed lines, and their rows in this part of the embedding.
    Some { lines: Tensor, rows: Tensor },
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
    pub(crate) router_stats: RouterStats,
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
            |window: &Option<usize>| Attention::new(config, *window, &packed.branches, like);
        Body {
            config: config.clone(),
            groups: model.groups.clone(),
            tp: TensorParallel::new(&model.groups, packed.len()),
            ids: Entering::new(model, &packed.ids),
            experts: match &config.routing {
                Some(routing) => model.shard.experts(routing),
                None => 0..0,
            },
            places,
            turns,
            attentions: widths.iter().map(attention).collect(),
            attention_of,
            pieces: config
                .delta
                .as_ref()
                .map(|delta| ChunkedDelta::new(delta.shape, &packed.branches, model.device())),
            read: None,
            repeated: packed.repeated as i64,
        }
    }

    /// The same where only these lines of the result are read.
    pub fn reading(model: &Model, packed: &Packed, lines: &Tensor) -> Body {
        // The balance of experts reads all lines, and with `sp` they are dealt out among ranks.
        let skips =
            model.shard.is_last() && model.config.routing.is_none() && !model.groups.layout.sp;
        let once = || {
            Tensor::zeros([packed.len()], (Kind::Bool, model.device()))
                .index_fill(0, lines, 1)
                .nonzero()
                .view(-1)
        };
        Body {
            read: skips.then(once),
            ..Body::new(model, packed)
        }
    }

    /// The residual stream after the last layer, before the last norm, `[packed, hidden]`. A stage that has
    /// a next one gives it the stream and returns what it gave.
    pub fn forward(&self, model: &Model) -> Tensor {
        self.forward_counted(model, &mut RouterStats::default())
    }

    /// The same, counting in `router_stats` where tokens go among experts.
    pub fn forward_counted(&self, model: &Model, router_stats: &mut RouterStats) -> Tensor {
        self.forward_shown(model, router_stats, &mut |_, _| ())
    }

    /// The same, showing the projections that each layer's attention reads.
    pub fn forward_shown(
        &self,
        model: &Model,
        router_stats: &mut RouterStats,
        show: &mut dyn FnMut(usize, &Tensor),
    ) -> Tensor {
        let mut x = self.entered(model);
        for (i, layer) in model.layers(0..self.config.layers) {
            x = self.layer(i, &layer, &x, router_stats, &mut |qkv| show(i, qkv));
        }
        self.left(x)
    }

    /// The same, with what [`Body::backward`] needs.
    pub fn forward_taped(&self, model: &Model) -> (Tensor, Tape) {
        let mut x = self.entered(model);
        let mut steps = Vec::with_capacity(self.config.layers);
        let mut router_stats = RouterStats::default();
        let recomputes =
            self.groups.layout.recompute || self.tp.lines() as usize > model.recompute_above;
        for (i, layer) in model.layers(0..self.config.layers) {
            let (output, kept) = self.layer_taped(i, &layer, x);
            kept.widened.count(&mut router_stats, self.repeated);
            steps.push(if recomputes {
                Step::Again(kept.input)
            } else {
                Step::Kept(Box::new(kept))
            });
            x = output;
        }
        (
            self.left(x),
            Tape {
                steps,
                router_stats,
            },
        )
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
        whole: Option<RouterStats>,
    ) {
        let mut grad = match grad {
            Some(grad) => self.tp.share(&grad).contiguous(),
            None => self.of_stage(model, 1),
        };
        let d_balance = self.config.balance().and_then(|weight| {
            let d_balance = whole.unwrap_or(tape.router_stats).gradient();
            d_balance.map(|d_balance| (d_balance * weight).to_device(model.device()))
        });
        let layers = model.layers((0..self.config.layers).rev());
        for ((i, layer), step) in layers.zip(tape.steps.into_iter().rev()) {
            let layer = &*layer;
            let kept = match step {
                Step::Kept(kept) => *kept,
                Step::Again(input) => self.layer_taped(i, layer, input).1,
            };
            self.layer_backward(
                i,
                layer,
                &mut grads.layer(i),
                &kept,
                d_balance.as_ref(),
                &mut grad,
            );
            grads.finish(i);
        }
        if model.shard.is_first() {
            self.embedding_backward(model, grads, grad)
        } else {
            self.to_stage(&grad, -1)
        }
        grads.wait();
    }

    fn embedding_backward(&self, model: &Model, grads: &mut Gradients, grad: Tensor) {
        let Some((d_embed, d_positions)) = grads.tables() else {
            return;
        };
        let mut grad = self.tp.enter(&grad);
        if let Some(scale) = embed_scale(&self.config, model.weights.embed.kind()) {
            let _ = grad.g_mul_scalar_(scale);
        }
        let grad = grad.to_kind(wide(grad.kind()));
        let _ = match &self.ids {
            Entering::All(ids) => d_embed.index_add_(0, ids, &grad),
            Entering::Some { lines, rows } => {
                let own = grad.index_select(0, lines);
                d_embed.index_add_(0, rows, &own)
            }
        };
        if let (Some(table), Some(places)) = (d_positions, &self.places) {
            let _ = table.index_add_(0, places, &grad);
        }
    }

    /// The stream that enters the first layer here.
    fn entered(&self, model: &Model) -> Tensor {
        if !model.shard.is_first() {
            return self.of_stage(model, -1);
        }
        let weights = &model.weights;
        let mut x = match &self.ids {
            Entering::All(ids) => weights.embed.index_select(0, ids),
            Entering::Some { lines, rows } => {
                let own = weights.embed.index_select(0, rows);
                let shape = [self.tp.lines(), self.config.hidden as i64];
                let mut partial = Tensor::zeros(shape, (own.kind(), own.device()));
                let _ = partial.index_copy_(0, lines, &own);
                self.tp.leave(partial)
            }
        };
        if let Some(scale) = embed_scale(&self.config, x.kind()) {
            let _ = x.g_mul_scalar_(scale);
        }
        if let (Some(table), Some(places)) = (&weights.positions, &self.places) {
            x += self.tp.share(&table.index_select(0, places));
        }
        x
    }

    /// The stream after the last layer here: given to the next stage, or whole.
    fn left(&self, x: Tensor) -> Tensor {
        let stages = &self.groups.stages;
        if stages.place() + 1 < stages.members().len() {
            self.to_stage(&x, 1);
            return x;
        }
        self.tp.enter(&x)
    }

    /// Gives a stream, or its gradient, to the stage so many places further.
    fn to_stage(&self, x: &Tensor, by: isize) {
        let stages = &self.groups.stages;
        if x.numel() > 0 {
            unwind_if_lost(stages.send(&x.contiguous(), stages.place().wrapping_add_signed(by)));
        }
    }

    fn of_stage(&self, model: &Model, by: isize) -> Tensor {
        let stages = &self.groups.stages;
        let shape = [self.tp.held(), self.config.hidden as i64];
        let x = Tensor::empty(shape, (model.flat.kind(), model.device()));
        if x.numel() > 0 {
            unwind_if_lost(stages.receive(&x, stages.place().wrapping_add_signed(by)));
        }
        x
    }
}

impl Entering {
    fn new(model: &Model, ids: &Tensor) -> Entering {
        if model.shard.tp.count == 1 {
            return Entering::All(ids.shallow_clone());
        }
        let own = model.shard.vocabulary(&model.config);
        let (first, end) = (own.start as i64, own.end as i64);
        let here = ids.ge(first).logical_and(&ids.lt(end));
        let lines = here.nonzero().view(-1);
        Entering::Some {
            rows: ids.index_select(0, &lines) - first,
            lines,
        }
    }
}
