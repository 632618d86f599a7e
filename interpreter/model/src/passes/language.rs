//! Passes with the LM head: scoring without gradients, and the training forward and backward pass.
//!
//! Every function here is one pass over its whole batch: callers split micro-batches. A batch without a token to predict runs no
//! layer and no collective. Under context parallelism a rank computes its own tokens; outputs and their gradients are those of the
//! whole batch.
//!
//! Responses that share a prefix can predict the same target from the same packed token. The head scores each such pair
//! once; these are the *distinct* tokens. Their scores are then copied to the duplicates, whose gradients are summed.

use rlhf_checkpoint::targets::Table;
use rlhf_kernels::sample::Rule;
use tch::{Device, Tensor};

use crate::Model;
use crate::batch::TokenBatch;
use crate::executors::train::{Activations, Observers, TrainExecutor};
use crate::ops::lm_head::{LmHead, TokenScores};
use crate::ops::router::RouterStats;
use crate::ops::wide;
use crate::params::gradients::Gradients;
use crate::passes::pack::{Packed, PrefixSharing};
use crate::passes::token_shard::Selection;
use crate::sizes::SIZES;

/// The settings by which logits become a distribution.
#[derive(Clone, Copy, Debug)]
pub struct Softmax {
    /// Divisor of the logits; 0 reads as 1.
    pub temperature: f64,
    /// See [`LmHead::truncation`].
    pub truncation: Option<Rule>,
}

impl From<f64> for Softmax {
    fn from(temperature: f64) -> Softmax {
        Softmax { temperature, truncation: None }
    }
}

impl Model {
    /// Log-probability of each response token, in batch order, and the entropy of each distribution
    /// if wanted. Saves nothing for backward.
    pub fn score(&self, rows: &TokenBatch, softmax: impl Into<Softmax>, want_entropy: bool) -> TokenScores {
        self.scored(rows, softmax, want_entropy).0
    }

    /// [`Model::score`] with the hidden state that predicts each token: see [`LivePass::states`].
    pub fn score_with_states(
        &self,
        rows: &TokenBatch,
        softmax: impl Into<Softmax>,
        want_entropy: bool,
    ) -> (TokenScores, Option<Tensor>) {
        let (scores, hidden, selection) = self.scored(rows, softmax, want_entropy);
        (scores, hidden.map(|local| selection.gathered(&local)))
    }

    /// The scores of all tokens of the batch, and the hidden states of this rank's tokens.
    fn scored(
        &self,
        rows: &TokenBatch,
        softmax: impl Into<Softmax>,
        want_entropy: bool,
    ) -> (TokenScores, Option<Tensor>, Selection) {
        let (packed, selection) = self.token_shard(Packed::rows(rows, self.sharing()), predicting);
        let hidden = self.hidden(&packed, &selection.indices);
        let head = head(self, softmax.into());
        let scores = packed.scores(self, &head, hidden.as_ref(), want_entropy);
        let scores = packed.per_token(&scores, &selection);
        let scores = scores.map(|values| values.to_device(Device::Cpu));
        (scores, hidden, selection)
    }

    /// Adds the MoE routing of a batch, packed by `pack`, to `router_stats`.
    pub fn count_routing(
        &self,
        rows: &TokenBatch,
        pack: impl Fn(&TokenBatch, PrefixSharing) -> Packed,
        router_stats: &mut RouterStats,
    ) {
        let (packed, _) = self.token_shard(pack(rows, self.sharing()), predicting);
        if !packed.is_empty() {
            let observers = Observers { router_stats: Some(router_stats), ..Observers::default() };
            let _ = TrainExecutor::new(self, &packed).forward(self, observers);
        }
    }

    /// Logits after each token of one sequence, f32 at least, `[len, vocabulary]`, for comparisons. The model must be unsharded.
    pub fn forward_logits(&self, ids: &[u32]) -> Tensor {
        let packed = Packed::sequence(ids).on(self.device());
        let residual = TrainExecutor::new(self, &packed).forward(self, Observers::default());
        self.logits(&residual)
    }

    /// Next-token logits of each sequence over this rank's vocabulary shard, `[rows, shard]`; none except on the last stage.
    /// `selected` receives the experts of each sequence's last token.
    pub(crate) fn last_logits(&self, rows: &TokenBatch, selected: Option<&mut Vec<Tensor>>) -> Option<Tensor> {
        let packed = Packed::whole(rows, self.sharing()).on(self.device());
        let mut layers = vec![];
        let observers = Observers { selected: Some(&mut layers), ..Observers::default() };
        let residual = TrainExecutor::new(self, &packed).forward(self, observers);
        if let Some(selected) = selected {
            selected.push(self.stack_selected(&layers, packed.len()).index_select(1, &packed.last));
        }

        let is_last = self.shard.is_last();
        is_last.then(|| self.logits(&residual.index_select(0, &packed.last)))
    }

    /// Logits of rows of the residual, over this rank's vocabulary shard.
    pub fn logits(&self, residual: &Tensor) -> Tensor {
        let hidden = self.final_norm(residual);
        let logits = head(self, Softmax::from(1.0)).project(&hidden, 0, self.weights.head.size()[0]);
        let logits = logits.to_kind(wide(logits.kind()));
        match self.config.logit_cap {
            None => logits,
            Some(cap) => (logits / cap).tanh() * cap,
        }
    }

    /// Final hidden states of the packed tokens at `indices`, `[indices, hidden]`; none except on the last stage, or without
    /// tokens.
    pub(crate) fn hidden(&self, packed: &Packed, indices: &Tensor) -> Option<Tensor> {
        if packed.is_empty() {
            return None;
        }
        let residual = TrainExecutor::reading(self, packed, indices).forward(self, Observers::default());
        let is_last = self.shard.is_last();
        is_last.then(|| self.final_norm(&residual.index_select(0, indices)))
    }

    fn final_norm(&self, residual: &Tensor) -> Tensor {
        self.scaled(match &self.weights.norm {
            Some(norm) => norm.forward(&self.config.norm, residual),
            None => residual.to_kind(self.dtype.kind()),
        })
    }

    /// Hidden states, or their gradient, times [`crate::Config::state_scale`].
    fn scaled(&self, states: Tensor) -> Tensor {
        match self.config.state_scale() {
            Some(scale) => states * scale,
            None => states,
        }
    }
}

impl Packed {
    /// Scores the distinct tokens, given the hidden states of all.
    fn scores(&self, model: &Model, head: &LmHead, hidden: Option<&Tensor>, want_entropy: bool) -> TokenScores {
        match hidden {
            Some(hidden) => {
                head.forward(&self.select_distinct(hidden), &self.select_distinct(&self.targets), want_entropy)
            }
            None => TokenScores::none(model, self.distinct.size()[0], want_entropy),
        }
    }

    fn select_distinct(&self, per_token: &Tensor) -> Tensor {
        per_token.index_select(0, &self.distinct)
    }

    /// Expands the scores of this rank's distinct tokens to all tokens of the batch.
    fn per_token(&self, distinct: &TokenScores, selection: &Selection) -> TokenScores {
        distinct.map(|values| selection.gathered(&values.index_select(0, &self.distinct_index)))
    }
}

fn predicting(packed: &Packed) -> Tensor {
    packed.predicting.shallow_clone()
}

fn head(model: &Model, softmax: Softmax) -> LmHead<'_> {
    LmHead {
        weight: &model.weights.head,
        term: model.table_term(Table::Head),
        first: model.shard.vocabulary(&model.config).start as i64,
        group: &*model.groups.tensor,
        cap: model.config.logit_cap,
        kept: 0,
        temperature: if softmax.temperature == 0.0 { 1.0 } else { softmax.temperature },
        truncation: softmax.truncation,
        vocabulary: model.config.vocab as i64,
    }
}

/// The part of a training pass below the head: final hidden states of selected tokens, and what their backward pass needs.
#[derive(Debug)]
pub(crate) struct Trunk {
    packed: Packed,
    /// The layers and their saved activations; none without tokens.
    layers: Option<(TrainExecutor, Activations)>,
    pub(crate) selection: Selection,
    /// The residual at the selected tokens, `[indices, hidden]`; none except on the last stage.
    residual: Option<Tensor>,
    /// The MoE routing of the whole minibatch, if this pass is one of its micro-batches.
    pub(crate) whole: Option<RouterStats>,
}

impl Trunk {
    /// Runs the body over this rank's tokens of a packed batch and saves what backward needs.
    pub(crate) fn forward(model: &Model, packed: Packed, selected: impl FnOnce(&Packed) -> Tensor) -> Trunk {
        let (packed, selection) = model.token_shard(packed, selected);
        let indices = &selection.indices;

        let mut layers = None;
        let mut residual = None;
        if !packed.is_empty() {
            let executor = TrainExecutor::reading(model, &packed, indices);
            let (output, saved) = executor.forward_saving(model);
            residual = model.shard.is_last().then(|| output.index_select(0, indices));
            layers = Some((executor, saved));
        }
        Trunk { packed, layers, selection, residual, whole: None }
    }

    /// Whether the batch has no token to compute.
    pub(crate) fn is_empty(&self) -> bool {
        self.layers.is_none()
    }

    /// The MoE routing of its tokens; none without tokens.
    pub(crate) fn router_stats(&self) -> Option<&RouterStats> {
        Some(&self.layers.as_ref()?.1.router_stats)
    }

    /// Final hidden states of the selected tokens, `[indices, hidden]`; none except on the last stage.
    pub(crate) fn hidden(&self, model: &Model) -> Option<Tensor> {
        let residual = self.residual.as_ref()?;
        Some(model.final_norm(residual))
    }

    /// Accumulates the gradients of the final norm and the layers into `grads`, given the gradient of [`Trunk::hidden`] if any.
    pub(crate) fn backward(self, model: &Model, grads: &mut Gradients, d_hidden: Option<Tensor>) {
        let d_residual = self.residual.zip(d_hidden).map(|(residual, d_hidden)| {
            let mut d_selected = residual.zeros_like();
            let rule = &model.config.norm;
            let d_hidden = model.scaled(d_hidden);
            match model.weights.norm.as_ref().zip(grads.norm()) {
                Some((norm, d_norm)) => norm.backward(rule, &residual, &d_hidden, &mut d_selected, d_norm),
                None => d_selected += d_hidden,
            }

            let shape = [self.packed.len(), model.config.hidden as i64];
            let kind = wide(residual.kind());
            Tensor::zeros(shape, (kind, residual.device()))
                .index_add_(0, &self.selection.indices, &d_selected.to_kind(kind))
                .to_kind(model.dtype.kind())
        });

        if let Some((executor, saved)) = self.layers {
            executor.backward(model, grads, saved, d_residual, self.whole);
        }
    }
}

/// A training forward pass, kept for its backward pass.
///
/// The body saves its activations, and the head the logits that fit. The caller computes the loss from the per-token outputs and
/// passes their gradients to [`LivePass::backward`], which accumulates into [`Model::gradient`]. Micro-batches therefore sum to the
/// gradient of the whole batch.
#[derive(Debug)]
pub struct LivePass {
    softmax: Softmax,
    trunk: Trunk,
    /// Scores of this rank's distinct tokens.
    scores: TokenScores,
    /// Scores of all tokens of the batch.
    outputs: TokenScores,
    d_states: Option<Tensor>,
}

impl LivePass {
    /// Runs the model over the rows.
    pub fn forward(model: &Model, rows: &TokenBatch, softmax: impl Into<Softmax>, want_entropy: bool) -> Self {
        let packed = Packed::rows(rows, model.sharing());
        LivePass::of_packed(model, packed, softmax, want_entropy)
    }

    /// Runs the model over rows that [`Packed::rows`] has packed.
    pub fn of_packed(model: &Model, packed: Packed, softmax: impl Into<Softmax>, want_entropy: bool) -> Self {
        let trunk = Trunk::forward(model, packed, predicting);
        let softmax = softmax.into();
        let mut head = head(model, softmax);
        if !model.groups.layout.recompute {
            head.kept = SIZES.kept_logits;
        }
        let scores = trunk.packed.scores(model, &head, trunk.hidden(model).as_ref(), want_entropy);
        LivePass { softmax, outputs: trunk.packed.per_token(&scores, &trunk.selection), trunk, scores, d_states: None }
    }

    /// Marks this pass as a micro-batch of a batch whose routing [`Model::count_routing`] counted in `whole`.
    pub fn part_of(mut self, whole: &RouterStats) -> Self {
        self.trunk.whole = Some(whole.clone());
        self
    }

    /// Log-probability of each response token, f32 at least, `[tokens]`.
    pub fn logp(&self) -> Tensor {
        self.outputs.logp.to_device(Device::Cpu)
    }

    /// The hidden state that predicts each token, on the model's device, `[tokens, hidden]`; none except on the last stage, or
    /// without tokens. Collective over the context-parallel group.
    pub fn states(&self, model: &Model) -> Option<Tensor> {
        let hidden = self.trunk.hidden(model);
        hidden.map(|local| self.trunk.selection.gathered(&local))
    }

    /// Sets the gradient of the loss with respect to [`LivePass::states`], if there is one.
    pub fn with_state_gradient(self, d_states: Option<Tensor>) -> Self {
        let d_states = d_states.map(|gradient| self.trunk.selection.local_gradient(&gradient));
        LivePass { d_states, ..self }
    }

    /// The MoE routing of its tokens, with a prompt counted once per group; none without tokens. Backward adds the load-balancing
    /// loss [`RouterStats::balance`], weighted by [`crate::config::Routing::balance`].
    pub fn router_stats(&self) -> Option<&RouterStats> {
        self.trunk.router_stats()
    }

    /// Entropy at each response token, f32 `[tokens]`, where asked for.
    pub fn entropy(&self) -> Option<Tensor> {
        let entropy = self.outputs.entropy.as_ref();
        entropy.map(|entropy| entropy.to_device(Device::Cpu))
    }

    /// Accumulates the gradient of `model`, which must be unchanged since the forward pass, given the gradients of the
    /// log-probabilities and entropies, both `[tokens]`. `d_entropy` is ignored unless entropy was asked for.
    pub fn backward(self, model: &mut Model, d_logp: &Tensor, d_entropy: Option<&Tensor>) {
        if self.trunk.is_empty() {
            return;
        }

        // A zero gradient, as in a group of equal rewards without a KL penalty, changes nothing.
        let d_outputs = [Some(d_logp), d_entropy, self.d_states.as_ref()];
        let is_zero = || d_outputs.iter().flatten().all(|gradient| gradient.any().int64_value(&[]) == 0);
        if self.may_skip_backward(model) && is_zero() {
            // This allocates the gradient, which callers expect after any pass.
            model.gradients();
            return;
        }

        let mut grads = model.pass_gradients();
        let model: &Model = model;
        let kind = wide(model.flat.kind());
        let packed = &self.trunk.packed;
        let sum_duplicates = |gradient: &Tensor| {
            let per_token = gradient.to_kind(kind).to_device(model.device());
            self.scores.logp.zeros_like().index_add_(
                0,
                &packed.distinct_index,
                &self.trunk.selection.local_gradient(&per_token),
            )
        };
        let d_logp = sum_duplicates(d_logp);
        let d_entropy = d_entropy.map(sum_duplicates);

        let d_hidden = self.trunk.hidden(model).map(|hidden| {
            let head = head(model, self.softmax);
            let d_weight = grads.lm_head();
            let states = packed.select_distinct(&hidden);
            let targets = packed.select_distinct(&packed.targets);
            let through_head = head.backward(&states, &targets, self.scores, &d_logp, d_entropy.as_ref(), &d_weight);
            let direct = self.d_states.unwrap_or_else(|| hidden.zeros_like());
            direct.index_add(0, &packed.distinct, &through_head)
        });
        self.trunk.backward(model, &mut grads, d_hidden);
    }

    /// Whether every rank that takes part in this backward pass sees all of its gradient, so that all would skip it together.
    fn may_skip_backward(&self, model: &Model) -> bool {
        let layout = &model.groups.layout;
        let is_gradient_sharded = layout.pp > 1 || layout.cp > 1 || (layout.tp > 1 && self.d_states.is_some());
        !is_gradient_sharded && !model.trains_in_lockstep() && model.config.balance().is_none()
    }
}

impl TokenScores {
    fn map(&self, change: impl Fn(&Tensor) -> Tensor) -> TokenScores {
        TokenScores { logp: change(&self.logp), entropy: self.entropy.as_ref().map(&change), saved: None }
    }

    /// Zeros for a stage other than the last, to which the last stage's scores are added.
    fn none(model: &Model, tokens: i64, want_entropy: bool) -> TokenScores {
        let options = (wide(model.flat.kind()), model.flat.device());
        let zeros = || Tensor::zeros([tokens], options);
        TokenScores { logp: zeros(), entropy: want_entropy.then(zeros), saved: None }
    }
}
