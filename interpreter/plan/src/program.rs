//! The static instruction list of one rank.
//!
//! There is no scheduler at run time: every rank derives its own list from the same graph and the same
//! placement, so the order of instructions is known before anything starts.

use std::collections::BTreeMap;
use std::ops::Range;

use rlhf_graph::{Graph, NodeId, Scope};
use serde::{Deserialize, Serialize};

pub use crate::copies::{CopyId, WeightCopy};
use crate::layout::{Mesh, Offload};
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
    /// The copies of the other models that answer the roles of an agent, by node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub other_copies: BTreeMap<u32, Vec<CopyId>>,
    /// The target of an EMA update, by node. It is sharded like the EMA.
    pub toward: BTreeMap<u32, CopyId>,
    /// One iteration.
    pub step: Vec<Instruction>,
    /// One list per evaluation, in the graph's order.
    pub evals: Vec<Vec<Instruction>>,
    /// Whether iterations overlap: some ranks begin one while others train on the one before.
    pub overlaps: bool,
    /// The copies that the step refreshes for the next iteration, right after the update of their source.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub prefetched: Vec<CopyId>,
    /// The copies that have memory only from their [`Instruction::Reallocate`] to their [`Instruction::Release`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub transient: Vec<CopyId>,
    /// The sections: ranges of ranks that take part in the same model calls. A section shares one copy of the values that it needs,
    /// and evaluates expressions together.
    pub sections: Vec<Range<usize>>,
    /// The ranks that run a reward together, by node: the sections that have a rank of its mesh.
    pub callers: BTreeMap<u32, Range<usize>>,
    /// The first rank of the section that computes the step's metrics. The section of rank 0 computes the metrics of evaluations.
    pub reporter: usize,
}

/// One instruction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Instruction {
    /// Runs a node whose inputs are all present, with the other ranks of its mesh, or else of its section.
    Call(NodeId),
    /// Sends the results of a node to a rank of another section, and does not wait for it.
    Send {
        /// The node that produced the results.
        node: NodeId,
        /// The receiving rank.
        to: usize,
    },
    /// Waits for the results of a node that ran elsewhere. A rank gets responses from every rank whose share overlaps its own.
    Receive {
        /// The node that produced the results.
        node: NodeId,
        /// The sending rank.
        from: usize,
    },
    /// Reshards weights from one copy to another, on all ranks of both; a no-op when `to` is as new as `from`. A stale or a
    /// prefetched copy is refreshed after its last use, for the next iteration.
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
    /// Frees a transient copy after its last reader. The next reallocation allocates it again.
    Release(CopyId),
}

impl RankProgram {
    /// The stale copies that a call reads: its model's, then those of its other roles.
    pub fn late_copies(&self, node: u32) -> impl Iterator<Item = CopyId> {
        let copies = self.copy_of.get(&node).into_iter().chain(self.other_copies.get(&node).into_iter().flatten());
        copies.copied().filter(|copy| self.copy(*copy).late)
    }

    /// The program of one rank of a placement.
    pub fn new(graph: &Graph, placement: &Placement, rank: usize) -> RankProgram {
        Lowering::new(graph, placement).program(rank)
    }

    /// The programs of all ranks, in rank order, from one shared lowering.
    pub fn all(graph: &Graph, placement: &Placement) -> Vec<RankProgram> {
        let lowering = Lowering::new(graph, placement);
        (0..placement.ranks).map(|rank| lowering.program(rank)).collect()
    }

    /// The program of the only rank: every call, in an order that respects data and versions.
    pub fn single(graph: &Graph) -> RankProgram {
        RankProgram::new(graph, &Placement::single(graph), 0)
    }

    /// The ranks that run a node together; `None` if each section that needs the result computes it.
    pub fn participants(&self, placement: &Placement, node: NodeId) -> Option<Range<usize>> {
        if self.toward.contains_key(&node.0) {
            // An EMA update runs on the mesh of its weights.
            return Some(self.copy(*self.copy_of.get(&node.0)?).mesh.ranks());
        }
        self.callers.get(&node.0).cloned().or(placement.mesh(node).map(Mesh::ranks))
    }

    /// The first rank of the section that computes the metrics of the step or of an evaluation.
    pub fn reporter_of(&self, scope: Scope) -> usize {
        match scope {
            Scope::Step => self.reporter,
            Scope::Eval(_) => 0,
        }
    }

    /// The section of a rank.
    pub fn section(&self, rank: usize) -> &Range<usize> {
        &self.sections[self.sections.partition_point(|section| section.end <= rank)]
    }

    /// The sections that make up the mesh of a model call.
    pub fn sections_of(&self, mesh: &Mesh) -> &[Range<usize>] {
        let before = |rank: usize| self.sections.partition_point(|section| section.start < rank);
        &self.sections[before(mesh.ranks().start)..before(mesh.ranks().end)]
    }

    /// The ranks from which this one receives the results of a node, ascending.
    pub fn senders(&self, id: NodeId) -> Vec<usize> {
        let sender = |instruction: &Instruction| match *instruction {
            Instruction::Receive { node, from } if node == id => Some(from),
            _ => None,
        };
        self.instructions().filter_map(sender).collect()
    }

    /// The instructions of the step or of an evaluation.
    pub fn list(&self, scope: Scope) -> &[Instruction] {
        match scope {
            Scope::Step => &self.step,
            Scope::Eval(index) => self.evals.get(index as usize).map_or(&[], Vec::as_slice),
        }
    }

    /// The instructions of the step and of all evaluations.
    pub fn instructions(&self) -> impl Iterator<Item = &Instruction> {
        self.step.iter().chain(self.evals.iter().flatten())
    }

    /// Whether a copy is in host memory between its uses. A transient copy is not, since it is freed instead.
    pub fn is_offloaded(&self, id: CopyId) -> bool {
        self.copy(id).mesh.layout.offload == Some(Offload::Host) && !self.transient.contains(&id)
    }

    /// A copy. Ids come only from this program.
    pub fn copy(&self, id: CopyId) -> &WeightCopy {
        &self.copies[id.0 as usize]
    }
}
