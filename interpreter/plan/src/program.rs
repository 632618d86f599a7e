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

/// The instructions of one rank: the step for every iteration, and the evaluations.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RankProgram {
    /// This rank.
    pub rank: usize,
    /// World size.
    pub ranks: usize,
    /// All weight copies of the run; a rank holds a shard of those whose mesh it is in.
    pub copies: Vec<WeightCopy>,
    /// The copy that a call reads or updates, by node; for an EMA update, the EMA's.
    pub copy_of: BTreeMap<u32, CopyId>,
    /// The target of an EMA update, by node. It is sharded like the EMA.
    pub toward: BTreeMap<u32, CopyId>,
    /// One iteration.
    pub step: Vec<Instruction>,
    /// One list per evaluation, in the graph's order.
    pub evals: Vec<Vec<Instruction>>,
    /// Whether iterations overlap: some ranks sample with stale weights while others train on the iteration before.
    pub overlaps: bool,
}

/// One instruction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Instruction {
    /// Runs a node whose inputs are all present, with the other ranks of its mesh or alone.
    Call(NodeId),
    /// Sends the results of a node to a rank outside its mesh, and does not wait for it.
    Send {
        /// The node that produced the results.
        node: NodeId,
        /// The receiving rank.
        to: usize,
    },
    /// Waits for the results of a node that ran elsewhere.
    Receive {
        /// The node that produced the results.
        node: NodeId,
        /// The sending rank.
        from: usize,
    },
    /// Reshards weights from one copy to another, on all ranks of both; a no-op when `to` is as new as `from`. A stale copy is
    /// refreshed after its last use, for the next iteration.
    Reallocate {
        /// The source copy.
        from: CopyId,
        /// The target copy.
        to: CopyId,
    },
    /// Moves the offloaded part of a copy to host memory.
    Offload(CopyId),
    /// Moves the offloaded part of a copy back to the device.
    Reload(CopyId),
}

impl RankProgram {
    /// The program of one rank of a placement.
    pub fn new(graph: &Graph, placement: &Placement, rank: usize) -> RankProgram {
        Lowering::new(graph, placement).program(rank)
    }

    /// The programs of all ranks, in rank order, from one shared lowering.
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

    /// The ranks that run a node together; `None` if each rank that needs the result computes it.
    pub fn mesh<'a>(&'a self, placement: &'a Placement, node: NodeId) -> Option<&'a Mesh> {
        if self.toward.contains_key(&node.0) {
            // An EMA update runs on the mesh of its weights.
            Some(&self.copy(*self.copy_of.get(&node.0)?).mesh)
        } else {
            placement.mesh(node)
        }
    }

    /// The index in the step's list from which instructions serve only logging: neither another rank nor the next iteration
    /// reads their results.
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

    /// The instructions of the step and of all evaluations.
    pub fn instructions(&self) -> impl Iterator<Item = &Instruction> {
        self.step.iter().chain(self.evals.iter().flatten())
    }

    /// A copy. Ids come only from this program.
    pub fn copy(&self, id: CopyId) -> &WeightCopy {
        &self.copies[id.0 as usize]
    }
}
