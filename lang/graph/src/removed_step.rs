//! The graph of a run that only evaluates: what it records of its removed step, and how it reads a plan for that step.

use std::collections::BTreeMap;
use std::mem::discriminant;

use serde::{Deserialize, Serialize};

use crate::{DataFormat, DataId, Graph, ModelId, NodeId, NodeKind, Placed, Scope, WrittenPlan};

/// Responses that a run without a step holds at a time. It is the same under every plan, since rewards see the batches.
pub const EVALUATION_BATCH: usize = 8192;

/// The facts about a program that its evaluations alone do not show.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RemovedStep {
    /// The names of the removed calls, each with those of the remaining calls that take its place in a plan.
    pub calls: BTreeMap<String, Vec<String>>,
    /// See [`MetricFacts::relative_to_start`](crate::MetricFacts::relative_to_start).
    pub relative_to_start: Vec<String>,
}

impl Graph {
    /// Whether the graph has evaluations and no step, as with `--iterations 0`.
    pub fn only_evaluates(&self) -> bool {
        self.removed_step.is_some()
    }

    /// Whether a plan is chosen for the speed of a scope. That is the step, or without one every evaluation.
    pub fn is_timed(&self, scope: Scope) -> bool {
        scope == Scope::Step || self.only_evaluates()
    }

    /// The nodes of the [timed](Graph::is_timed) scopes, inputs before their uses.
    pub fn timed_nodes(&self) -> Vec<NodeId> {
        self.dag.order().filter(|id| self.is_timed(self.dag.node(*id).scope)).collect()
    }

    /// Whether the program as written updates a model, even if this run does not.
    pub fn is_written_as_trained(&self, id: ModelId) -> bool {
        self.changes(id) || (self.only_evaluates() && self.model(id).optim.is_some())
    }

    /// Removes the sources of those `candidates` among the datasets that no node loads, so that nothing looks for their files.
    pub fn drop_unread_sources(&mut self, candidates: std::ops::Range<usize>) {
        for index in candidates {
            let id = DataId(index as u32);
            let is_loaded = self.kinds().any(|kind| matches!(kind, NodeKind::Load { data, .. } if *data == id));
            let data = &mut self.data[index];
            if !is_loaded && data.has_source() {
                data.format = DataFormat::Mixture;
                data.options.part = None;
            }
        }
    }

    /// The call of the step that is most similar to the call `id` of an evaluation. In order of preference, it has the same
    /// name (likeness 3), the same kind and the same model or reward (2), or only the same model (1).
    pub fn similar_step_call(&self, id: NodeId) -> Option<NodeId> {
        let node = self.dag.node(id);
        let likeness = |other: NodeId| {
            let other = self.dag.node(other);
            let has_same_subject = match (&node.kind, &other.kind) {
                (NodeKind::Reward { reward: a, .. }, NodeKind::Reward { reward: b, .. }) => a == b,
                (a, b) => a.model().is_some() && a.model() == b.model(),
            };
            if other.name == node.name {
                3
            } else if has_same_subject && discriminant(&other.kind) == discriminant(&node.kind) {
                2
            } else {
                u8::from(has_same_subject)
            }
        };

        let step = self.order(Scope::Step).into_iter().filter(|other| self.dag.node(*other).kind.is_placed());
        // `min_by_key` returns the first of equals.
        step.filter(|other| likeness(*other) > 0).min_by_key(|other| std::cmp::Reverse(likeness(*other)))
    }

    /// A plan in which the line of each removed call goes to the calls that take its place, unless they have their own.
    pub fn without_removed_calls(&self, plan: &WrittenPlan) -> WrittenPlan {
        let mut calls = vec![];
        for line in &plan.calls {
            let successors = self.removed_step.as_ref().and_then(|step| step.calls.get(&line.name));
            if successors.is_none() || self.dag.order().any(|id| self.dag.node(id).name == line.name) {
                calls.push(line.clone());
            }
            let unplaced =
                successors.into_iter().flatten().filter(|name| plan.calls.iter().all(|own| own.name != **name));
            calls.extend(unplaced.map(|name| Placed { name: name.clone(), ..line.clone() }));
        }
        WrittenPlan { calls, ..plan.clone() }
    }
}
