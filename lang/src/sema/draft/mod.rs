//! The graph under construction: how expressions are added to it, and the passes that complete it.

mod chosen_calls;
mod emit;
pub(crate) mod finish;
mod fold;
pub(super) mod inspection;
pub(crate) mod loss_terms;
mod metric_calls;
pub(crate) mod remove_step;
pub(super) mod size;
pub(crate) mod unscored;

use std::collections::HashMap;

use crate::graph::{AxisId, ExprRef, Node, NodeKind, RolloutId, Selection};

use super::exprs::vocabulary;
use super::{Batch, Origin};

/// The nodes of the graph under construction, and the tables that only lowering needs.
#[derive(Default)]
pub(crate) struct Draft {
    /// Nodes so far, every one after those it reads.
    pub nodes: Vec<Node>,
    /// The provenance of each rollout.
    pub origins: Vec<Origin>,
    /// Expressions by structural hash, for hash-consing.
    pub interned: HashMap<u64, Vec<ExprRef>>,
    /// The condition of each row subset.
    pub conditions: HashMap<AxisId, ExprRef>,
    /// The axes that selections have created, by the source axis and a key that identifies the selection.
    pub derived: HashMap<(AxisId, String), AxisId>,
    /// The expression of each column that was read, by the index of its `Load` node and the index of the column.
    pub columns: HashMap<(usize, usize), ExprRef>,
    /// Expressions that have a vocabulary axis.
    pub vocabulary: vocabulary::Table,
    /// How often the setting `limit`, or a binding of `limit_bindings`, has been read. Constants are folded, so only a change of
    /// this count shows that a value was computed from the setting.
    pub limit_reads: usize,
    /// The places of the bindings whose values were computed from the setting `limit`.
    pub limit_bindings: Vec<crate::source::Span>,
    /// The models behind servers.
    pub served: Vec<crate::graph::ServedModel>,
}

impl Draft {
    /// Whether a rollout comes from `latest`, directly or through selections.
    pub(crate) fn is_latest(&self, r: RolloutId) -> bool {
        match self.nodes[self.origins[r.0 as usize].node].kind {
            NodeKind::Select { from, by, .. } => matches!(by, Selection::Latest(_)) || self.is_latest(from),
            _ => false,
        }
    }

    /// The rollout that `steps` was split from.
    pub(crate) fn split_source(&self, steps: RolloutId) -> Option<RolloutId> {
        match self.nodes[self.origins[steps.0 as usize].node].kind {
            NodeKind::Select { from, by: Selection::Steps { .. }, .. } => Some(from),
            _ => None,
        }
    }

    /// Whether a node was added after the batch's `Load`. On the `step` line, that means a call such as a reward.
    pub(crate) fn has_nodes_after_load(&self, batch: Batch) -> bool {
        self.nodes.len() > batch.load + 1
    }
}
