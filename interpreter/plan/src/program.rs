//! The static instruction list of one rank.
//!
//! There is no scheduler at run time: every rank derives its own list from the same graph and the same
//! placement, so the order of instructions is known before anything starts.

use std::collections::BTreeMap;

use rlhf_lang::graph::{Graph, NodeId, NodeKind};
use serde::{Deserialize, Serialize};

pub use crate::copies::{CopyId, WeightCopy};
use crate::layout::Mesh;
use crate::lower::Lowering;
use crate::placement::Placement;

/// What one rank does: the step in every iteration, an evaluation when it is due.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RankProgram {
    /// This rank.
    pub rank: usize,
    /// How many there are.
    pub ranks: usize,
    /// The copies of weights of the whole run; a rank holds its part of those whose mesh it is in.
    pub copies: Vec<WeightCopy>,
    /// The copy that a call reads or changes, by node: of a blend, the one that moves.
    pub copy_of: BTreeMap<u32, CopyId>,
    /// The copy that a blend moves towards, by node. It lies as the one that moves.
    pub toward: BTreeMap<u32, CopyId>,
    /// One iteration.
    pub step: Vec<Instruction>,
    /// One list an evaluation, in the graph's order.
    pub evals: Vec<Vec<Instruction>>,
    /// Whether ranks begin an iteration while others train in the one before: some sample with late weights and others
    /// hold those that change.
    pub overlaps: bool,
}

/// One instruction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Instruction {
    /// Runs a node whose inputs are all present, with the other ranks of its mesh or alone.
    Call(NodeId),
    /// Sends the results of a node to a rank outside its mesh, and does not wait for it.
    Send {
        /// Whose results.
        node: NodeId,
        /// Who gets them.
        to: usize,
    },
    /// Waits for the results of a node that ran elsewhere.
    Receive {
        /// Whose results.
        node: NodeId,
        /// Who sends them.
        from: usize,
    },
    /// Gives a copy the weights that another has now. All ranks of both take part; nothing moves when `to`
    /// is as new as `from`. A late copy gets them after its last use, for the next iteration.
    Reallocate {
        /// The copy that changed.
        from: CopyId,
        /// The copy that follows it.
        to: CopyId,
    },
    /// Moves to host memory what of a copy leaves the device between calls.
    Offload(CopyId),
    /// Brings it back.
    Reload(CopyId),
}

impl RankProgram {
    /// The program of one rank of a placement.
    pub fn new(graph: &Graph, placement: &Placement, rank: usize) -> RankProgram {
        Lowering::new(graph, placement).program(rank)
    }

    /// The programs of all ranks, in their order; what they share is worked out once.
    pub fn all(graph: &Graph, placement: &Placement) -> Vec<RankProgram> {
        let lowering = Lowering::new(graph, placement);
        (0..placement.ranks)
            .map(|rank| lowering.program(rank))
            .collect()
    }

    /// The program of the only rank: every call, in an order that respects data and versions.
    pub fn single(graph: &Graph) -> RankProgram {
        RankProgram::new(graph, &Placement::single(graph), 0)
    }

    /// The ranks that run a node together; `None` for what every rank computes that needs it.
    pub fn mesh<'a>(&'a self, placement: &'a Placement, node: NodeId) -> Option<&'a Mesh> {
        if self.toward.contains_key(&node.0) {
            // An average moves where its weights lie.
            Some(&self.copy(*self.copy_of.get(&node.0)?).mesh)
        } else {
            placement.mesh(node)
        }
    }

    /// The place in the step's list from which on it serves reports alone: neither another rank nor the next iteration
    /// reads what comes there.
    pub fn reports(&self, graph: &Graph, placement: &Placement) -> usize {
        let is_shared = |instruction: &Instruction| match instruction {
            Instruction::Receive { .. } => false,
            Instruction::Call(id) => {
                let is_next = matches!(graph.dag.node(*id).kind, NodeKind::Next { .. });
                is_next || self.mesh(placement, *id).is_some()
            }
            _ => true,
        };
        self.step.iter().rposition(is_shared).map_or(0, |i| i + 1)
    }

    /// A copy. Ids come only from this program.
    pub fn copy(&self, id: CopyId) -> &WeightCopy {
        &self.copies[id.0 as usize]
    }
}
