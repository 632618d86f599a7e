//! Where every call runs and how its work is shared: plain data, the same on all ranks.

mod check;
mod place;
mod source;

pub(crate) use place::like;

use std::collections::BTreeMap;

use rlhf_lang::graph::{Graph, ModelId, NodeId, NodeKind, Train};
use serde::{Deserialize, Serialize};

use crate::layout::{Layout, Mesh, Offload};
pub(crate) use source::settings;

/// Where every call runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// Ranks of the run; a rank has one device.
    pub ranks: usize,
    /// Devices of one machine: ranks `0..machine` share one, and so on.
    pub machine: usize,
    /// The ranks of every call of a model and of every external reward, by node. What is not here is
    /// computed wherever its result is needed.
    pub calls: BTreeMap<u32, Mesh>,
}

impl Placement {
    /// Everything on one rank.
    pub fn single(graph: &Graph) -> Placement {
        Placement::symmetric(graph, Layout::default())
    }

    /// Every call of a model on all ranks, in one layout; external rewards on rank 0. A call takes from the
    /// layout what concerns it, so that generating knows of no micro-batch.
    pub fn symmetric(graph: &Graph, layout: Layout) -> Placement {
        let calls = calls(graph).map(|(id, kind)| (id.0, mesh(kind, 0, layout)));
        Placement {
            ranks: layout.ranks(),
            machine: layout.ranks(),
            calls: calls.collect(),
        }
    }

    /// Whether one that was read from a file places just the calls of this graph, on ranks that it has.
    pub fn is_for(&self, graph: &Graph) -> bool {
        let fits = |mesh: &Mesh| {
            // The text of a layout is read with the range of every setting.
            mesh.layout.to_string().parse() == Ok(mesh.layout)
                && mesh.first < self.ranks
                && mesh.ranks().end <= self.ranks
        };
        [self.ranks, self.machine]
            .iter()
            .all(|n| (1..=crate::layout::MAX_DEVICES).contains(n))
            && calls(graph).count() == self.calls.len()
            && calls(graph).all(|(id, _)| self.mesh(id).is_some_and(fits))
    }

    /// The ranks of a call; `None` for what runs wherever it is needed.
    pub fn mesh(&self, node: NodeId) -> Option<&Mesh> {
        self.calls.get(&node.0)
    }
}

/// Everything that a plan can place: the calls of models and the external rewards.
pub(crate) fn calls(graph: &Graph) -> impl Iterator<Item = (NodeId, &NodeKind)> {
    let nodes = graph.dag.order().map(|id| (id, &graph.dag.node(id).kind));
    nodes.filter(|(_, kind)| {
        matches!(
            kind,
            NodeKind::Generate { .. }
                | NodeKind::Forward(_)
                | NodeKind::Train(_)
                | NodeKind::Reward { .. }
        )
    })
}

/// The model that a call reads or changes; `None` for a reward.
pub(crate) fn model(kind: &NodeKind) -> Option<ModelId> {
    match kind {
        NodeKind::Generate { model, .. } => Some(*model),
        NodeKind::Forward(forward) => Some(forward.model),
        NodeKind::Train(train) => Some(train.model),
        _ => None,
    }
}

/// A call's ranks, with what of a layout concerns it.
pub(crate) fn mesh(kind: &NodeKind, first: usize, layout: Layout) -> Mesh {
    let Layout { dp, tp, pp, ep, .. } = layout;
    let sharding = Layout {
        dp,
        tp,
        pp,
        ep,
        sp: layout.sp && tp > 1,
        // Weights alone are shared where there is neither gradient nor optimizer.
        zero: if layout.zero == 3 { 3 } else { 0 },
        offload: layout.offload.filter(|o| *o == Offload::Host),
        ..Layout::default()
    };
    let layout = match kind {
        NodeKind::Generate { .. } => Layout {
            decode: layout.decode,
            ..sharding
        },
        NodeKind::Forward(_) => Layout {
            micro: layout.micro,
            ..sharding
        },
        NodeKind::Train(_) => Layout {
            sp: sharding.sp,
            decode: None,
            ..layout
        },
        // A reward is called from one rank.
        _ => Layout::default(),
    };
    Mesh { first, layout }
}

/// Rows of an update, which replicas share equally; `None` where only the data says.
pub(crate) fn update_rows(graph: &Graph, train: &Train) -> Option<usize> {
    train.minibatch.or(graph.trained_rows(train))
}
