//! Passes with the scalar head of a critic or reward model: a value before each response token, or after the last one.

use tch::{Device, Tensor};

use crate::batch::TokenBatch;
use crate::ops::router::RouterStats;
use crate::ops::wide;
use crate::passes::language::Trunk;
use crate::passes::pack::{Packed, PrefixSharing};
use crate::passes::token_shard::Selection;
use crate::{HeadKind, Model};

/// The positions of a response that get a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValuedStates {
    /// Before each token.
    Before,
    /// After the last token.
    After,
    /// Both.
    All,
}

/// The outputs of a scalar model, f32 at least; empty where not asked for.
#[derive(Debug)]
pub struct ScalarValues {
    /// The value before each response token, `[tokens]`.
    pub before: Tensor,
    /// The value after each response, or after the prompt if the response is empty, `[responses]`.
    pub after: Tensor,
}

impl ValuedStates {
    /// Packs a batch so that these positions are computed.
    pub fn packed(self, rows: &TokenBatch, sharing: PrefixSharing) -> Packed {
        match self {
            ValuedStates::Before => Packed::rows(rows, sharing),
            ValuedStates::After | ValuedStates::All => Packed::whole(rows, sharing),
        }
    }

    /// The packed indices of these positions: those before tokens, then those after responses.
    fn indices(self, packed: &Packed) -> Tensor {
        match self {
            ValuedStates::Before => packed.predicting.shallow_clone(),
            ValuedStates::After => packed.last.shallow_clone(),
            ValuedStates::All => Tensor::cat(&[&packed.predicting, &packed.last], 0),
        }
    }

    /// Splits values in the order of [`ValuedStates::indices`] into the two kinds.
    fn split(self, values: &Tensor, responses: i64) -> ScalarValues {
        let count = values.size()[0];
        let values = values.to_device(Device::Cpu);
        let tokens = match self {
            ValuedStates::Before => count,
            ValuedStates::After => 0,
            ValuedStates::All => count - responses,
        };
        ScalarValues { before: values.narrow(0, 0, tokens), after: values.narrow(0, tokens, count - tokens) }
    }
}

impl Model {
    /// Values at the wanted positions of each response, in batch order. Saves nothing for backward.
    pub fn values(&self, rows: &TokenBatch, states: ValuedStates) -> ScalarValues {
        let packed = states.packed(rows, self.sharing());
        let (packed, selection) = self.token_shard(packed, |packed| states.indices(packed));
        let values = self.apply_head(self.hidden(&packed, &selection.indices), &selection);
        states.split(&values, rows.responses.len() as i64)
    }

    /// The values of all selected tokens, in f32 at least, given this rank's hidden states; zeros on a stage without any.
    fn apply_head(&self, hidden: Option<Tensor>, selection: &Selection) -> Tensor {
        debug_assert_eq!(self.config.head, HeadKind::Scalar);
        let kind = wide(self.flat.kind());
        selection.gathered(&match hidden {
            Some(hidden) => {
                let weight = self.weights.head.to_kind(kind).view(-1);
                hidden.to_kind(kind).mv(&weight)
            }
            None => Tensor::zeros(selection.indices.size(), (kind, self.flat.device())),
        })
    }
}

/// A training forward pass of a scalar model, kept for its backward pass: see [`crate::LivePass`].
#[derive(Debug)]
pub struct ScalarPass {
    states: ValuedStates,
    responses: i64,
    trunk: Trunk,
    values: Tensor,
}

impl ScalarPass {
    /// Runs the model over the rows.
    pub fn forward(model: &Model, rows: &TokenBatch, states: ValuedStates) -> Self {
        ScalarPass::of_packed(model, rows, states.packed(rows, model.sharing()), states)
    }

    /// Runs the model over rows that [`ValuedStates::packed`] has packed.
    pub fn of_packed(model: &Model, rows: &TokenBatch, packed: Packed, states: ValuedStates) -> Self {
        let trunk = Trunk::forward(model, packed, |packed| states.indices(packed));
        let values = model.apply_head(trunk.hidden(model), &trunk.selection);
        ScalarPass { states, responses: rows.responses.len() as i64, trunk, values }
    }

    /// Marks this pass as a micro-batch of a batch whose routing [`Model::count_routing`] counted in `whole`.
    pub fn part_of(mut self, whole: &RouterStats) -> Self {
        self.trunk.whole = Some(whole.clone());
        self
    }

    /// The MoE routing of its tokens; none without tokens.
    pub fn router_stats(&self) -> Option<&RouterStats> {
        self.trunk.router_stats()
    }

    /// The values that were asked for.
    pub fn values(&self) -> ScalarValues {
        self.states.split(&self.values, self.responses)
    }

    /// Accumulates the gradient of `model`, which must be unchanged since the forward pass, given the gradients of
    /// [`ScalarPass::values`].
    pub fn backward(self, model: &mut Model, grads: &ScalarValues) {
        let trunk = self.trunk;
        if trunk.is_empty() {
            return;
        }

        let parts = match self.states {
            ValuedStates::Before => vec![&grads.before],
            ValuedStates::After => vec![&grads.after],
            ValuedStates::All => vec![&grads.before, &grads.after],
        };
        let kind = wide(model.flat.kind());
        let d_values = Tensor::cat(&parts, 0).to_kind(kind).to_device(model.device());
        let d_values = trunk.selection.local_gradient(&d_values);

        let mut gradients = model.pass_gradients();
        let model: &Model = model;
        let d_hidden = trunk.hidden(model).map(|hidden| {
            let d_weight = hidden.to_kind(kind).tr().mv(&d_values);
            if let Some(mut d_head) = gradients.head() {
                d_head += d_weight.unsqueeze(0);
            }
            let weight = model.weights.head.to_kind(kind);
            (d_values.unsqueeze(1) * weight).to_kind(hidden.kind())
        });
        trunk.backward(model, &mut gradients, d_hidden);
    }
}
