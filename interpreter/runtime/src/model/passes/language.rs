//! Scoring rows, and the live pass through which gradients reach a model.
//!
//! Every function here is one pass over all the rows that it is given: callers cut micro-batches. Rows without a token to predict
//! run no layer and no collective.

use tch::{Device, Tensor};

use crate::batch::TokenBatch;
use crate::model::Model;
use crate::model::body::{Body, Tape};
use crate::model::ops::lm_head::{Head, TokenScores};
use crate::model::ops::moe::RouterStats;
use crate::model::ops::norm::Passes as _;
use crate::model::ops::wide;
use crate::model::params::gradients::Gradients;
use crate::model::passes::pack::{Packed, PrefixSharing};
use crate::sizes::SIZES;

impl Model {
    /// Log-probability of each response token at `temperature` (0 reads as 1), in the order of the
    /// rows, and the entropy of each distribution if wanted. Keeps nothing for a gradient.
    pub fn score(&self, rows: &TokenBatch, temperature: f64, want_entropy: bool) -> TokenScores {
        self.score_with_hidden(rows, temperature, want_entropy).0
    }

    /// The same, with the hidden state that predicts each token: see [`LivePass::states`].
    pub fn score_with_states(
        &self,
        rows: &TokenBatch,
        temperature: f64,
        want_entropy: bool,
    ) -> (TokenScores, Tensor) {
        let (scores, hidden) = self.score_with_hidden(rows, temperature, want_entropy);
        (scores, self.states(hidden.as_ref(), rows.tokens() as i64))
    }

    /// Hidden states as they leave a pass; without any, so many lines of zeros.
    pub fn states(&self, hidden: Option<&Tensor>, lines: i64) -> Tensor {
        let kind = wide(self.flat.kind());
        hidden.map_or_else(
            || Tensor::zeros([lines, self.config.hidden as i64], (kind, Device::Cpu)),
            |hidden| hidden.to_device(Device::Cpu).to_kind(kind),
        )
    }

    fn score_with_hidden(
        &self,
        rows: &TokenBatch,
        temperature: f64,
        want_entropy: bool,
    ) -> (TokenScores, Option<Tensor>) {
        let packed = Packed::rows(rows, self.sharing()).on(self.device());
        let hidden = self.hidden(&packed, &packed.predicting);
        let scores = packed.scores(
            self,
            &head(self, temperature),
            hidden.as_ref(),
            want_entropy,
        );
        let scores = TokenScores {
            logp: packed.per_token(&scores.logp),
            entropy: scores.entropy.map(|entropy| packed.per_token(&entropy)),
            known: None,
        };
        (scores, hidden)
    }

    /// Counts in `router_stats` where the tokens of all rows, packed by `pack`, go among experts.
    pub fn count_routing(
        &self,
        rows: &TokenBatch,
        pack: impl Fn(&TokenBatch, PrefixSharing) -> Packed,
        router_stats: &mut RouterStats,
    ) {
        let packed = pack(rows, self.sharing()).on(self.device());
        if !packed.is_empty() {
            let _ = Body::new(self, &packed).forward_counted(self, router_stats);
        }
    }

    /// Logits after each token of one sequence, f32 at least, `[len, vocabulary]`: whole, for comparisons. The
    /// model is on one rank.
    pub fn forward_logits(&self, ids: &[u32]) -> Tensor {
        let packed = Packed::sequence(ids).on(self.device());
        let stream = Body::new(self, &packed).forward(self);
        self.logits(&stream)
    }

    /// Logits of the token after each sequence, of the tokens that are here, `[rows, tokens]`; none but on the
    /// last stage.
    pub fn last_logits(&self, rows: &TokenBatch) -> Option<Tensor> {
        let packed = Packed::whole(rows, self.sharing()).on(self.device());
        let stream = Body::new(self, &packed).forward(self);
        let last = self.shard.is_last();
        last.then(|| self.logits(&stream.index_select(0, &packed.last)))
    }

    /// Runs the layers here on packed lines and shows what each layer's heads read: queries, keys and values with
    /// positions applied, `[packed, (heads + 2 · kv_heads) · width]`. Returns the stream after the last layer here.
    pub fn shown(&self, packed: &Packed, show: &mut dyn FnMut(usize, &Tensor)) -> Tensor {
        Body::new(self, packed).forward_shown(self, &mut RouterStats::default(), show)
    }

    /// Logits that follow lines of the residual stream, of the tokens that are here.
    pub fn logits(&self, stream: &Tensor) -> Tensor {
        let hidden = self.last_norm(stream);
        let logits = crate::model::ops::logits(&hidden, &self.weights.head);
        let logits = logits.to_kind(wide(logits.kind()));
        match self.config.logit_cap {
            None => logits,
            Some(cap) => (logits / cap).tanh() * cap,
        }
    }

    /// Hidden states of some packed lines, `[lines, hidden]`; none but on the last stage, and none without tokens.
    pub(crate) fn hidden(&self, packed: &Packed, lines: &Tensor) -> Option<Tensor> {
        if packed.is_empty() {
            return None;
        }
        let stream = Body::reading(self, packed, lines).forward(self);
        let last = self.shard.is_last();
        last.then(|| self.last_norm(&stream.index_select(0, lines)))
    }

    fn last_norm(&self, stream: &Tensor) -> Tensor {
        self.scaled(self.config.norm.forward(stream, &self.weights.norm))
    }

    /// Hidden states, or their gradient, times [`crate::model::Config::state_scale`].
    fn scaled(&self, states: Tensor) -> Tensor {
        match self.config.state_scale() {
            Some(scale) => states * scale,
            None => states,
        }
    }
}

impl Packed {
    /// Scores of the distinct tokens, given the hidden states of all.
    fn scores(
        &self,
        model: &Model,
        head: &Head,
        hidden: Option<&Tensor>,
        want_entropy: bool,
    ) -> TokenScores {
        match hidden {
            Some(hidden) => {
                head.forward(&self.once(hidden), &self.once(&self.targets), want_entropy)
            }
            None => TokenScores::none(model, self.distinct.size()[0], want_entropy),
        }
    }

    fn once(&self, per_token: &Tensor) -> Tensor {
        per_token.index_select(0, &self.distinct)
    }

    /// Numbers of the distinct tokens for all, on the host.
    fn per_token(&self, distinct: &Tensor) -> Tensor {
        distinct.index_select(0, &self.alike).to_device(Device::Cpu)
    }
}

fn head(model: &Model, temperature: f64) -> Head<'_> {
    Head {
        weight: &model.weights.head,
        first: model.shard.vocabulary(&model.config).start as i64,
        group: &*model.groups.tensor,
        cap: model.config.logit_cap,
        kept: 0,
        temperature: if temperature == 0.0 { 1.0 } else { temperature },
    }
}

/// The body's part of a differentiable pass: hidden states of some lines, and the way back from them.
#[derive(Debug)]
pub(crate) struct Trunk {
    packed: Packed,
    /// The layers and their activations; none without tokens.
    layers: Option<(Body, Tape)>,
    lines: Tensor,
    /// The residual stream at `lines`, `[lines, hidden]`; none but on the last stage.
    stream: Option<Tensor>,
    /// Where the tokens of all passes of an update go, where this is one of several.
    pub(crate) whole: Option<RouterStats>,
}

impl Trunk {
    /// Runs the body over the packed rows and keeps what its backward pass needs.
    pub(crate) fn forward(model: &Model, packed: Packed, lines: Tensor) -> Trunk {
        let (mut layers, mut stream) = (None, None);
        if !packed.is_empty() {
            let body = Body::reading(model, &packed, &lines);
            let (all, tape) = body.forward_taped(model);
            stream = model.shard.is_last().then(|| all.index_select(0, &lines));
            layers = Some((body, tape));
        }
        Trunk {
            packed,
            layers,
            lines,
            stream,
            whole: None,
        }
    }

    /// Whether the rows have no token to compute.
    pub(crate) fn is_empty(&self) -> bool {
        self.layers.is_none()
    }

    /// Routing of its tokens; none without tokens.
    pub(crate) fn router_stats(&self) -> Option<&RouterStats> {
        Some(&self.layers.as_ref()?.1.router_stats)
    }

    /// How many lines are read.
    pub(crate) fn lines(&self) -> i64 {
        self.lines.size()[0]
    }

    /// Hidden states at the lines, `[lines, hidden]`; none but on the last stage.
    pub(crate) fn hidden(&self, model: &Model) -> Option<Tensor> {
        let stream = self.stream.as_ref()?;
        Some(model.last_norm(stream))
    }

    /// Adds the gradients of the last norm and of everything below it to `grads`, given that of
    /// [`Trunk::hidden`] where there is one.
    pub(crate) fn backward(self, model: &Model, grads: &mut Gradients, d_hidden: Option<Tensor>) {
        let d_stream = self.stream.zip(d_hidden).map(|(stream, d_hidden)| {
            let mut d_chosen = stream.zeros_like();
            let (rule, weights) = (&model.config.norm, &model.weights.norm);
            let d_norm = grads.norm();
            rule.backward(
                &stream,
                weights,
                &model.scaled(d_hidden),
                &mut d_chosen,
                d_norm,
            );
            let shape = [self.packed.len(), model.config.hidden as i64];
            let kind = wide(stream.kind());
            Tensor::zeros(shape, (kind, stream.device()))
                .index_add_(0, &self.lines, &d_chosen.to_kind(kind))
                .to_kind(stream.kind())
        });
        if let Some((body, tape)) = self.layers {
            body.backward(model, grads, tape, d_stream, self.whole);
        }
    }
}

/// A forward pass whose numbers can be differentiated in two stages.
///
/// The body runs once and keeps its activations, the head the logits that fit. The loss is someone else's expression over
/// the numbers per token; its gradient with respect to them comes back through [`LivePass::backward`], which adds to
/// [`Model::gradient`]. Rows cut into several passes give the gradient of the whole.
#[derive(Debug)]
pub struct LivePass {
    temperature: f64,
    trunk: Trunk,
    /// Of the distinct tokens.
    scores: TokenScores,
    d_states: Option<Tensor>,
}

impl LivePass {
    /// Runs the model over the rows. `temperature` 0 reads as 1.
    pub fn forward(model: &Model, rows: &TokenBatch, temperature: f64, want_entropy: bool) -> Self {
        LivePass::of_packed(
            model,
            Packed::rows(rows, model.sharing()),
            temperature,
            want_entropy,
        )
    }

    /// Runs the model over rows that [`Packed::rows`] has packed.
    pub fn of_packed(model: &Model, packed: Packed, temperature: f64, want_entropy: bool) -> Self {
        let packed = packed.on(model.device());
        let lines = packed.predicting.shallow_clone();
        let trunk = Trunk::forward(model, packed, lines);
        let kept = if model.groups.layout.recompute {
            0
        } else {
            SIZES.kept_logits
        };
        let head = Head {
            kept,
            ..head(model, temperature)
        };
        let scores = trunk
            .packed
            .scores(model, &head, trunk.hidden(model).as_ref(), want_entropy);
        LivePass {
            temperature,
            trunk,
            scores,
            d_states: None,
        }
    }

    /// This pass as one of several whose tokens [`Model::count_routing`] counted in `whole`.
    pub fn part_of(mut self, whole: &RouterStats) -> Self {
        self.trunk.whole = Some(whole.clone());
        self
    }

    /// Log-probability of each response token, f32 at least, `[tokens]`.
    pub fn logp(&self) -> Tensor {
        self.trunk.packed.per_token(&self.scores.logp)
    }

    /// The hidden state that predicts each token, on the host, f32 at least, `[tokens, hidden]`; zeros but on the last stage.
    pub fn states(&self, model: &Model) -> Tensor {
        model.states(self.trunk.hidden(model).as_ref(), self.trunk.lines())
    }

    /// This pass with the loss's gradient with respect to [`LivePass::states`], if it has one.
    pub fn with_state_gradient(self, d_states: Option<Tensor>) -> Self {
        LivePass { d_states, ..self }
    }

    /// Routing of its tokens, a prompt's counted once for its group; none without tokens. In the backward pass
    /// [`RouterStats::balance`] is a part of the loss, weighted by [`crate::model::config::Routing::balance`].
    pub fn router_stats(&self) -> Option<&RouterStats> {
        self.trunk.router_stats()
    }

    /// Entropy at each response token, f32 `[tokens]`, where asked for.
    pub fn entropy(&self) -> Option<Tensor> {
        let entropy = self.scores.entropy.as_ref();
        entropy.map(|entropy| self.trunk.packed.per_token(entropy))
    }

    /// Adds to the gradient of `model`, which must be as it was in the forward pass, given the loss's
    /// gradient with respect to each log-probability and each entropy, both `[tokens]`. `d_entropy`
    /// counts only where entropy was asked for.
    pub fn backward(self, model: &mut Model, d_logp: &Tensor, d_entropy: Option<&Tensor>) {
        if self.trunk.is_empty() {
            return;
        }
        let mut grads = model.pass_gradients();
        let model: &Model = model;
        let is_flat = [Some(d_logp), d_entropy, self.d_states.as_ref()]
            .iter()
            .flatten()
            .all(|d| d.any().int64_value(&[]) == 0);
        if model.groups.is_alone() && model.config.balance().is_none() && is_flat {
            return;
        }
        let (kind, packed) = (wide(model.flat.kind()), &self.trunk.packed);
        let there = |slope: &Tensor| slope.to_kind(kind).to_device(model.device());
        let summed = |slope: &Tensor| {
            self.scores
                .logp
                .zeros_like()
                .index_add_(0, &packed.alike, &there(slope))
        };
        let (d_logp, d_entropy) = (summed(d_logp), d_entropy.map(summed));
        let d_hidden = self.trunk.hidden(model).map(|hidden| {
            let (head, d_weight) = (head(model, self.temperature), grads.head());
            let (states, targets) = (packed.once(&hidden), packed.once(&packed.targets));
            let through_head = head.backward(
                &states,
                &targets,
                self.scores,
                &d_logp,
                d_entropy.as_ref(),
                d_weight,
            );
            let direct = self
                .d_states
                .map_or_else(|| hidden.zeros_like(), |d| there(&d).to_kind(hidden.kind()));
            direct.index_add(0, &packed.distinct, &through_head)
        });
        self.trunk.backward(model, &mut grads, d_hidden);
    }
}

impl TokenScores {
    /// What a stage has that is not the last: zeros, to which the last one's numbers are added.
    fn none(model: &Model, tokens: i64, want_entropy: bool) -> TokenScores {
        let like = (wide(model.flat.kind()), model.flat.device());
        let zeros = || Tensor::zeros([tokens], like);
        TokenScores {
            logp: zeros(),
            entropy: want_entropy.then(zeros),
            known: None,
        }
    }
}
