//! The scalar head: one number for a state, before each response token or after the last one.

use tch::{Device, Tensor};

use crate::batch::TokenBatch;
use crate::model::ops::moe::RouterStats;
use crate::model::ops::wide;
use crate::model::passes::language::Trunk;
use crate::model::passes::pack::{Packed, PrefixSharing};
use crate::model::{HeadKind, Model};

/// Which states of a response are valued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValuedStates {
    /// Those before each token.
    Before,
    /// The one after the last token.
    After,
    /// Both.
    All,
}

/// The numbers of a scalar model, f32 at least. Empty where they were not asked for.
#[derive(Debug)]
pub struct ScalarValues {
    /// Of the state that predicts each response token, `[tokens]`.
    pub before: Tensor,
    /// Of the state after each response, `[responses]`; of a response without tokens it is the state
    /// after the prompt.
    pub after: Tensor,
}

impl ValuedStates {
    /// The rows packed so that these states are there.
    pub fn packed(self, rows: &TokenBatch, sharing: PrefixSharing) -> Packed {
        match self {
            ValuedStates::Before => Packed::rows(rows, sharing),
            ValuedStates::After | ValuedStates::All => Packed::whole(rows, sharing),
        }
    }

    /// The packed lines whose states are valued: those before tokens, then those after responses.
    fn lines(self, packed: &Packed) -> Tensor {
        match self {
            ValuedStates::Before => packed.predicting.shallow_clone(),
            ValuedStates::After => packed.last.shallow_clone(),
            ValuedStates::All => Tensor::cat(&[&packed.predicting, &packed.last], 0),
        }
    }

    /// Numbers of lines in the order of [`ValuedStates::lines`], cut in two.
    fn split(self, numbers: &Tensor, responses: i64) -> ScalarValues {
        let (numbers, all) = (numbers.to_device(Device::Cpu), numbers.size()[0]);
        let tokens = match self {
            ValuedStates::Before => all,
            ValuedStates::After => 0,
            ValuedStates::All => all - responses,
        };
        ScalarValues {
            before: numbers.narrow(0, 0, tokens),
            after: numbers.narrow(0, tokens, all - tokens),
        }
    }
}

impl Model {
    /// Values of the wanted states of each response, in the order of the rows. Keeps nothing for a
    /// gradient.
    pub fn values(&self, rows: &TokenBatch, states: ValuedStates) -> ScalarValues {
        let packed = states.packed(rows, self.sharing()).on(self.device());
        let lines = states.lines(&packed);
        let numbers = self.numbers(self.hidden(&packed, &lines), lines.size()[0]);
        states.split(&numbers, rows.responses.len() as i64)
    }

    /// The head's number for each of `count` hidden states, in f32 at least whatever the model's type is; zeros
    /// on a stage that has no states.
    fn numbers(&self, hidden: Option<Tensor>, count: i64) -> Tensor {
        debug_assert_eq!(self.config.head, HeadKind::Scalar);
        let kind = wide(self.flat.kind());
        match hidden {
            Some(hidden) => {
                let weight = self.weights.head.to_kind(kind).view(-1);
                hidden.to_kind(kind).mv(&weight)
            }
            None => Tensor::zeros([count], (kind, self.flat.device())),
        }
    }
}

/// A forward pass of a scalar model whose numbers can be differentiated: see [`crate::model::LivePass`].
#[derive(Debug)]
pub struct ScalarPass {
    states: ValuedStates,
    responses: i64,
    trunk: Trunk,
    numbers: Tensor,
}

impl ScalarPass {
    /// Runs the model over the rows.
    pub fn forward(model: &Model, rows: &TokenBatch, states: ValuedStates) -> Self {
        ScalarPass::of_packed(model, rows, states.packed(rows, model.sharing()), states)
    }

    /// Runs the model over rows that [`ValuedStates::packed`] has packed.
    pub fn of_packed(
        model: &Model,
        rows: &TokenBatch,
        packed: Packed,
        states: ValuedStates,
    ) -> Self {
        let packed = packed.on(model.device());
        let lines = states.lines(&packed);
        let trunk = Trunk::forward(model, packed, lines);
        let numbers = model.numbers(trunk.hidden(model), trunk.lines());
        ScalarPass {
            states,
            responses: rows.responses.len() as i64,
            trunk,
            numbers,
        }
    }

    /// This pass as one of several whose tokens [`Model::count_routing`] counted in `whole`.
    pub fn part_of(mut self, whole: &RouterStats) -> Self {
        self.trunk.whole = Some(whole.clone());
        self
    }

    /// Routing of its tokens; none without tokens.
    pub fn router_stats(&self) -> Option<&RouterStats> {
        self.trunk.router_stats()
    }

    /// The numbers that were asked for.
    pub fn values(&self) -> ScalarValues {
        self.states.split(&self.numbers, self.responses)
    }

    /// Adds to the gradient of `model`, which must be as it was in the forward pass, given the loss's
    /// gradient with respect to each number, in the shapes of [`ScalarPass::values`].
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
        let d_number = Tensor::cat(&parts, 0)
            .to_kind(kind)
            .to_device(model.device());
        let mut gradients = model.pass_gradients();
        let model: &Model = model;
        let d_hidden = trunk.hidden(model).map(|hidden| {
            let pull = hidden.to_kind(kind).tr().mv(&d_number);
            if let Some(mut d_head) = gradients.head() {
                d_head += pull.unsqueeze(0);
            }
            let weight = model.weights.head.to_kind(kind);
            (d_number.unsqueeze(1) * weight).to_kind(hidden.kind())
        });
        trunk.backward(model, &mut gradients, d_hidden);
    }
}
