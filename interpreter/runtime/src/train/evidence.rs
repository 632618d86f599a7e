//! Hands the outputs of one training pass to [`inspect`], which checks assertions, explains NaNs and records batches.
//!
//! After the pass, per-token outputs are on the replicas that computed them. The other values of the step are on the
//! ranks that hold the responses, so the outputs are moved to those *holders* before a batch is recorded or explained.

use rlhf_graph::{Forward, Train, ValueId};
use tch::Tensor;

use super::forward::Scorer;
use super::minibatches;
use super::needed::{self, Needed};
use super::shares::Shares;
use crate::expr::{Env, addresses};
use crate::fault::{Fault, Result};
use crate::frame::{BatchRows, Frame, Rollout, per_token};
use crate::inspect::{self, Failure, InspectedBatch, InspectedUpdate};
use crate::model::{Model, ProcessGroups, vote};
use crate::setup::Setup;
use crate::value::Value;

/// An update after its forward pass. Every method is collective over the model's ranks.
pub(super) struct Evidence<'a> {
    pub setup: &'a Setup<'a>,
    pub train: &'a Train,
    pub frame: &'a Frame,
    pub rows: &'a BatchRows,
    /// The update's number within the iteration, from 1.
    pub number: usize,
    /// The values from which the loss was computed. Their tokens are on the replicas that computed them.
    pub env: &'a Env,
    /// The responses that each forward call has computed.
    pub needed: &'a [Needed],
    /// Whether the masks of unscored responses apply to real outputs of the model.
    pub can_hide_nan: bool,
}

impl Evidence<'_> {
    /// Fails, and records the batch, unless the assertions of the `train` block hold.
    pub fn check_assertions(&self, model: &Model) -> Result<()> {
        let Some(failure) =
            inspect::first_failed(self.setup, &self.train.assertions, self.frame, Some((self.rows, self.env)))?
        else {
            return Ok(());
        };
        self.record(model, Some(&failure))?;
        Err(failure.fault)
    }

    /// Warns of a NaN that depends on the model's outputs and passes for an unscored response.
    pub fn warn_of_hidden_nan(&self, groups: &ProcessGroups) -> Result<()> {
        // Sections may differ in what they have warned of, and moving the outputs takes all of them.
        if !self.can_hide_nan || !vote::any(&*groups.all, inspect::may_hide_nan(self.setup, self.frame))? {
            return Ok(());
        }
        inspect::warn_of_hidden_nan(self.setup, self.frame, Some(&self.on_holders(groups)?))
    }

    /// Records the batch. Skipped responses are scored first, since a record shows them too.
    pub fn record(&self, model: &Model, failure: Option<&Failure>) -> Result<()> {
        let mut update = self.on_holders(&model.groups)?;
        let (_, rollouts) = minibatches::select(self.setup.graph, self.train, self.frame, self.rows)?;
        let scorer = Scorer { setup: self.setup, model, layout: model.groups.layout };
        for ((forward, rollout), needed) in self.train.forwards.iter().zip(&rollouts).zip(self.needed) {
            scorer.fill_in_skipped(forward, rollout, needed, &mut update.env)?;
        }

        let batch = InspectedBatch { frame: self.frame, model: Some(self.train.model), update: Some(&update) };
        record_on_mesh(self.setup, &batch, failure, &model.groups)
    }

    /// The update with its outputs on the holders of their responses, where all other values of the step are.
    pub fn on_holders(&self, groups: &ProcessGroups) -> Result<InspectedUpdate<'_>> {
        let graph = self.setup.graph;
        let (mut env, rollouts) = minibatches::select(graph, self.train, self.frame, self.rows)?;
        let computed = needed::positions_by_forward(graph, self.train, &env)?;
        for (forward, rollout) in self.train.forwards.iter().zip(&rollouts) {
            for (output, id) in &forward.outputs {
                let value = self.output(*id)?;
                let mut numbers = value.tensor()?.f_detach()?;
                if per_token(*output) {
                    numbers = self.move_to_holders(&numbers, (forward, rollout), groups)?;
                }

                if let Some(distributions) = self.env.distributions.get(id) {
                    let states = self.move_to_holders(&distributions.states, (forward, rollout), groups)?;
                    // A token's address is its row of `states`, counted from 1. Tokens that were not computed keep the
                    // address 0.
                    let addresses = addresses(numbers.numel()) * numbers.f_gt(0.0)?;
                    env.insert_distributions(graph, *id, distributions.with_states(states), &addresses);
                } else {
                    env.values.insert(*id, Value::num(value.axes.clone(), &numbers));
                }
            }
        }

        Ok(InspectedUpdate { train: self.train, number: self.number, rows: self.rows, computed, env })
    }

    fn output(&self, id: ValueId) -> Result<&Value> {
        self.env.values.get(&id).ok_or_else(|| Fault::internal("an update is inspected before its forward pass"))
    }

    /// Moves a tensor with one row per token of this replica to the holders.
    fn move_to_holders(
        &self,
        rows: &Tensor,
        (forward, rollout): (&Forward, &Rollout),
        groups: &ProcessGroups,
    ) -> Result<Tensor> {
        let tokens = self.env.shapes.ragged(self.setup.graph.rollout(forward.rollout).tokens);
        let Some(tokens) = tokens.filter(|_| !groups.is_alone()) else {
            return Ok(rows.shallow_clone());
        };
        let shares = Vec::from_iter(tokens.responses.iter().flatten().map(|response| response.holder));
        let routes = Shares::new(groups).to_holders(rollout, &shares, &self.setup.program.sections);
        routes.rows(rows, |response| tokens.offsets[response], |response| tokens.length(response))
    }
}

/// Has the first section of a model's ranks record a batch. The others wait: by ending the run they would cancel it.
pub(crate) fn record_on_mesh(
    setup: &Setup,
    batch: &InspectedBatch,
    failure: Option<&Failure>,
    groups: &ProcessGroups,
) -> Result<()> {
    inspect::record(setup, batch, failure, groups.all.members()[0])?;
    vote::barrier(&*groups.all)
}
