//! Lowering of a placement to the instruction list of every rank.
//!
//! All ranks walk the calls in one global order, and each records its part. A call is preceded by the inputs that the rank
//! lacks, and followed by sends to sections outside its mesh. So a rank receives as late as it can, disjoint meshes overlap, and
//! every wait is for something earlier in that order: the lists cannot deadlock.
//!
//! A *section* is a range of ranks that take part in the same model calls. A *copy* is a model's weights in one
//! sharding, and it is *refreshed* by a reallocation from the copy that is trained. The *refill* node is the condition
//! of `rounds:`; the list is repeated up to that node until enough rows satisfy it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use rlhf_graph::{Graph, NodeId, NodeKind, Scope};

use crate::copies::{Copies, CopyId};
use crate::iteration_overlap::{IndependentCalls, Prefetch};
use crate::layout::Mesh;
use crate::needs::{Needs, scopes};
use crate::partition::Slot;
use crate::placement::Placement;
use crate::program::{Instruction, RankProgram};

/// The analysis that the lists of all ranks share.
pub(crate) struct Lowering<'g> {
    graph: &'g Graph,
    placement: &'g Placement,
    copies: Copies,
    needs: Needs,
    /// The condition by which all ranks decide whether to read another batch.
    refill: Option<NodeId>,
    /// Ranges of ranks that take part in the same calls and so need the same results.
    sections: Vec<Range<usize>>,
    /// See [`RankProgram::reporter`].
    reporter: usize,
    /// See [`RankProgram::overlaps`].
    overlaps: bool,
    /// The copies that are refreshed right after a `train` call, with that call.
    prefetched: BTreeMap<CopyId, NodeId>,
    /// See [`RankProgram::transient`].
    transient: Vec<CopyId>,
    /// The step, then the evaluations.
    scopes: Vec<ScopePlan>,
}

/// The lowered step or evaluation.
struct ScopePlan {
    order: Vec<NodeId>,
    /// Reallocations as (node they precede, source, target), in node order.
    moves: Vec<(NodeId, CopyId, CopyId)>,
    /// Whether a section needs the result of a node, by section and by node.
    needed: Vec<Vec<bool>>,
}

impl<'g> Lowering<'g> {
    pub fn new(graph: &'g Graph, placement: &'g Placement) -> Lowering<'g> {
        let mut lowering = Lowering {
            graph,
            placement,
            copies: Copies::of(graph, placement),
            needs: Needs::of(graph),
            refill: graph.refill.and_then(|refill| graph.node_of(refill.condition)),
            sections: vec![],
            reporter: 0,
            overlaps: false,
            prefetched: BTreeMap::new(),
            transient: vec![],
            scopes: vec![],
        };

        lowering.sections = lowering.sections();
        lowering.plan_overlap();
        let copies =
            (0..lowering.copies.all.len() as u32).map(CopyId).filter(|copy| !lowering.prefetched.contains_key(copy));
        lowering.transient = copies.filter(|copy| lowering.copies.is_overwritten_before_use(graph, *copy)).collect();
        let scopes = scopes(graph).map(|scope| lowering.plan_scope(scope));
        lowering.scopes = scopes.collect();
        lowering
    }

    /// The mesh of a node; `None` if each section that needs the result computes it.
    fn mesh(&self, id: NodeId) -> Option<&Mesh> {
        match &self.graph.dag.node(id).kind {
            NodeKind::EmaUpdate { .. } => Some(&self.copies.get(*self.copies.of.get(&id.0)?).mesh),
            _ => self.placement.mesh(id),
        }
    }

    /// Whether a node calls a reward or a served model. It runs in whole sections, and needs no weights.
    fn is_external(&self, id: NodeId) -> bool {
        matches!(self.graph.dag.node(id).kind, NodeKind::Reward { .. } | NodeKind::Served(_))
    }

    /// The sections that have a rank of a node's mesh.
    fn sections_running(&self, id: NodeId) -> Option<&[Range<usize>]> {
        let ranks = self.mesh(id)?.ranks();
        let first = self.sections.partition_point(|section| section.end <= ranks.start);
        Some(&self.sections[first..self.sections.partition_point(|section| section.start < ranks.end)])
    }

    fn participants(&self, id: NodeId) -> Option<Range<usize>> {
        let sections = self.sections_running(id)?;
        Some(sections.first()?.start..sections.last()?.end)
    }

    fn runs(&self, id: NodeId, rank: usize) -> bool {
        self.participants(id).is_none_or(|ranks| ranks.contains(&rank))
    }

    /// Decides whether iterations overlap. The ranks that still train then report the metrics, so the others do not wait.
    fn plan_overlap(&mut self) {
        let independent = IndependentCalls::of(self.graph, &self.needs);
        let copy = |id: NodeId| self.copies.of[&id.0];
        let mesh = |id: NodeId| self.copies.of.get(&id.0).map_or(Mesh::default(), |copy| self.copies.get(*copy).mesh);
        let trailing = independent.trailing_train(mesh);
        self.overlaps = trailing.is_some() || self.copies.has_remote_stale_copy();
        if !self.overlaps {
            return;
        }

        let trains = |id: &NodeId| matches!(self.graph.dag.node(*id).kind, NodeKind::Train(_));
        let reporting = trailing.or_else(|| self.graph.order(Scope::Step).into_iter().rfind(trains));
        self.reporter = reporting.map_or(0, |id| mesh(id).first);

        let prefetches = independent.prefetches(mesh).into_iter();
        self.prefetched = prefetches.map(|Prefetch { update, reader }| (copy(reader), update)).collect();
    }

    /// Divides the ranks into sections at the ends of every mesh. The meshes of rewards are ignored, because a section
    /// made for a reward would need its own copy of all responses.
    fn sections(&self) -> Vec<Range<usize>> {
        let mut bounds = BTreeSet::from([0, self.placement.ranks]);
        for id in self.graph.dag.order().filter(|id| !self.is_external(*id)) {
            if let Some(mesh) = self.mesh(id) {
                bounds.extend([mesh.ranks().start, mesh.ranks().end]);
            }
        }
        let bounds: Vec<usize> = bounds.into_iter().filter(|c| *c <= self.placement.ranks).collect();
        bounds.windows(2).map(|pair| pair[0]..pair[1]).collect()
    }

    fn plan_scope(&self, scope: Scope) -> ScopePlan {
        let order = self.graph.order(scope);
        let needed = self.sections.iter().map(|section| self.needed(&order, scope, section.start));
        ScopePlan { needed: needed.collect(), moves: self.moves(&order), order }
    }

    /// Whether the section that begins with a rank needs the result of a node, by node.
    fn needed(&self, order: &[NodeId], scope: Scope, rank: usize) -> Vec<bool> {
        let mut needed = vec![false; self.node_count()];
        let reporter = if scope == Scope::Step { self.reporter } else { 0 };
        if rank == reporter {
            for id in self.needs.reported(scope) {
                needed[id.0 as usize] = true;
            }
        }

        // Inputs precede their readers, so one reverse pass finds everything.
        for id in order.iter().rev() {
            let kind = &self.graph.dag.node(*id).kind;
            let takes_part = self.mesh(*id).is_some() && self.runs(*id, rank);
            // States and the data cursor are replicated on all ranks.
            if takes_part || self.refill == Some(*id) || kind.carries() {
                needed[id.0 as usize] = true;
            }
            if needed[id.0 as usize] {
                let reads = if self.runs(*id, rank) { self.needs.inputs(*id) } else { self.needs.lengths(*id) };
                reads.iter().for_each(|read| needed[read.0 as usize] = true);
            }
        }

        // A rank with any work needs the loaded rows.
        let has_work = order.iter().any(|id| needed[id.0 as usize]);
        for id in order {
            if has_work && matches!(self.graph.dag.node(*id).kind, NodeKind::Load { .. }) {
                needed[id.0 as usize] = true;
            }
        }
        needed
    }

    fn node_count(&self) -> usize {
        self.graph.dag.order().count()
    }

    /// Schedules the reallocations, each as (node that it precedes, source copy, target copy).
    ///
    /// * An ordinary copy is refreshed just before its first use.
    /// * A stale copy is refreshed just after its last use. Its ranks then wait only for the previous iteration's
    ///   training, and sample during this one's. Under `rounds:`, the copy counts as used up to the refill node.
    /// * A prefetched copy is refreshed just after its source is updated.
    fn moves(&self, order: &[NodeId]) -> Vec<(NodeId, CopyId, CopyId)> {
        let is_late = |copy: &CopyId| self.copies.get(*copy).late;
        let position = |update: &NodeId| order.iter().position(|id| id == update);
        let updates = self.prefetched.iter().filter_map(|(copy, update)| Some((*copy, position(update)?)));
        let mut fresh = BTreeSet::from_iter(updates.clone().map(|(copy, _)| copy));
        let mut moves = vec![];
        let refill_index = order.iter().position(|id| Some(*id) == self.refill).unwrap_or(0);
        let uses = order.iter().enumerate().flat_map(|(index, id)| {
            self.copies.used_by(*id).filter(is_late).map(move |copy| (copy, index.max(refill_index)))
        });
        let refreshed_after = BTreeMap::from_iter(uses.chain(updates));

        for (index, id) in order.iter().enumerate() {
            let due = refreshed_after.iter().filter(|(_, last)| **last + 1 == index).map(|(copy, _)| *copy);
            let mut to_refresh: Vec<CopyId> = due.collect();
            for copy in self.copies.used_by(*id).filter(|copy| !is_late(copy)) {
                let is_first_use = fresh.insert(copy);
                if is_first_use {
                    to_refresh.push(copy);
                }
            }

            for copy in to_refresh {
                let source = self.copies.source.get(&self.copies.get(copy).model);
                let source = source.filter(|source| **source != copy);
                moves.extend(source.map(|source| (*id, *source, copy)));
            }
        }
        moves
    }

    pub fn program(&self, rank: usize) -> RankProgram {
        let mut lists = self.scopes.iter().map(|scope_plan| self.list(scope_plan, rank));
        let rewards = self.graph.dag.order().filter(|id| self.is_external(*id));
        RankProgram {
            rank,
            ranks: self.placement.ranks,
            copies: self.copies.all.clone(),
            copy_of: self.copies.of.clone(),
            other_copies: self.copies.others.clone(),
            toward: self.copies.toward.clone(),
            // The first scope is the step.
            step: lists.next().unwrap_or_default(),
            evals: lists.collect(),
            overlaps: self.overlaps,
            prefetched: self.prefetched.keys().copied().collect(),
            transient: self.transient.clone(),
            sections: self.sections.clone(),
            callers: rewards.filter_map(|id| Some((id.0, self.participants(id)?))).collect(),
            reporter: self.reporter,
        }
    }

    /// The instructions of one rank for the step or for an evaluation.
    fn list(&self, scope_plan: &ScopePlan, rank: usize) -> Vec<Instruction> {
        let section = self.sections.iter().position(|s| s.contains(&rank));
        let Some(needed) = section.map(|s| &scope_plan.needed[s]) else {
            return vec![];
        };

        let mut list =
            ListBuilder { lowering: self, rank, is_present: vec![false; needed.len()], instructions: vec![] };
        let mut moves = scope_plan.moves.iter().peekable();
        for id in &scope_plan.order {
            while let Some((_, from, to)) = moves.next_if(|(at, ..)| at == id) {
                let takes_part = |c: &CopyId| self.copies.get(*c).mesh.ranks().contains(&rank);
                if takes_part(from) || takes_part(to) {
                    let from = *from;
                    let to = *to;
                    list.instructions.push(Instruction::Reallocate { from, to });
                }
            }

            if !needed[id.0 as usize] || !self.runs(*id, rank) {
                continue;
            }
            if self.refill == Some(*id) {
                // A refill repeats the list up to here, so all pending messages are received first.
                let earlier = scope_plan.order.iter().take_while(|earlier| *earlier != id);
                earlier.filter(|earlier| needed[earlier.0 as usize]).for_each(|earlier| list.ensure_present(*earlier));
                list.call(*id);
            } else if self.mesh(*id).is_some() {
                list.call(*id);
                self.sends(scope_plan, *id, rank, &mut list.instructions);
            } else if self.needs.inputs(*id).iter().all(|input| list.is_present[input.0 as usize]) {
                // The node is cheap and its inputs are present, so it runs at once.
                list.call(*id);
            }
        }

        // States for the next iteration first, then results that are only logged.
        let carries_state = |id: &&NodeId| self.graph.dag.node(**id).kind.carries();
        let results = scope_plan.order.iter().filter(|id| needed[id.0 as usize]);
        for id in results.clone().filter(carries_state).chain(results) {
            list.ensure_present(*id);
        }
        self.with_lifetimes(list.instructions, rank)
    }

    /// Appends the sends of a node's results that fall to this rank of its mesh.
    fn sends(&self, scope_plan: &ScopePlan, id: NodeId, rank: usize, instructions: &mut Vec<Instruction>) {
        let Some(source) = self.source(id).filter(|source| source.contains(&rank)) else {
            return;
        };
        for (section, needed) in self.sections.iter().zip(&scope_plan.needed) {
            if needed[id.0 as usize] && !self.runs(id, section.start) {
                let receivers = overlapping(rank, source, section).filter(|to| self.senders(id, *to).contains(&rank));
                instructions.extend(receivers.map(|to| Instruction::Send { node: id, to }));
            }
        }
    }

    /// The section that sends the results of a node: the first of the largest that run it.
    fn source(&self, id: NodeId) -> Option<&Range<usize>> {
        self.sections_running(id)?.iter().rev().max_by_key(|section| section.len())
    }

    /// The ranks that send a rank the results of a node: all that hold any of its responses, or one if the results have no tokens.
    /// So the messages of all ranks are linear in their number.
    fn senders(&self, id: NodeId, to: usize) -> Range<usize> {
        let section = self.sections.iter().find(|section| section.contains(&to));
        let holders = section.zip(self.source(id)).map_or(0..0, |(target, source)| overlapping(to, target, source));
        match self.graph.dag.node(id).kind {
            NodeKind::Generate { .. } | NodeKind::Forward(_) | NodeKind::Served(_) => holders,
            _ => holders.start..holders.end.min(holders.start + 1),
        }
    }

    /// Inserts a reload before the first use of each offloaded copy. After a copy's last use, it inserts an offload, or a
    /// release if the copy is transient.
    fn with_lifetimes(&self, list: Vec<Instruction>, rank: usize) -> Vec<Instruction> {
        let mut before: Vec<Vec<Instruction>> = vec![vec![]; list.len()];
        let mut after = before.clone();
        let refill = list.iter().position(|instruction| self.refill.map(Instruction::Call) == Some(*instruction));
        // Other ranks wait for the sends after a call, so these go first.
        let past_sends =
            |call: usize| call + list[call + 1..].iter().take_while(|i| matches!(i, Instruction::Send { .. })).count();

        for copy in (0..self.copies.all.len() as u32).map(CopyId) {
            let is_transient = self.transient.contains(&copy);
            if !(is_transient || self.copies.is_offloaded(copy)) || !self.copies.get(copy).mesh.ranks().contains(&rank)
            {
                continue;
            }
            let uses = |i: &Instruction| self.uses(i, copy);
            let Some((first, last)) = list.iter().position(uses).zip(list.iter().rposition(uses)) else { continue };

            if is_transient {
                // The copy serves all rounds. They repeat the list up to the refill node, but nothing after it.
                after[past_sends(last).max(refill.unwrap_or(0))].push(Instruction::Release(copy));
            } else {
                before[first].push(Instruction::Reload(copy));
                after[past_sends(last)].push(Instruction::Offload(copy));
            }
        }

        let mut instructions = Vec::with_capacity(list.len());
        for ((before, instruction), after) in before.into_iter().zip(list).zip(after) {
            instructions.extend(before.into_iter().chain([instruction]).chain(after));
        }
        instructions
    }

    /// Whether an instruction needs a copy on the device.
    fn uses(&self, instruction: &Instruction, copy: CopyId) -> bool {
        match instruction {
            Instruction::Call(id) => self.copies.used_by(*id).any(|used| used == copy),
            // Only the target must be on the device. The source is read from host memory, since reloading it with its
            // optimizer state would take memory that the next call needs.
            Instruction::Reallocate { to, .. } => *to == copy,
            _ => false,
        }
    }
}

/// The ranks of the section `other` that hold any of the responses that a rank holds in its `section`.
fn overlapping(rank: usize, section: &Range<usize>, other: &Range<usize>) -> Range<usize> {
    let offsets = Slot::overlapping(rank - section.start, section.len(), other.len());
    other.start + offsets.start..other.start + offsets.end
}

/// The instruction list of one rank, under construction.
struct ListBuilder<'l, 'g> {
    lowering: &'l Lowering<'g>,
    rank: usize,
    /// Whether a result is present, by node.
    is_present: Vec<bool>,
    instructions: Vec<Instruction>,
}

impl ListBuilder<'_, '_> {
    /// Emits a call, after its inputs.
    fn call(&mut self, id: NodeId) {
        for input in self.lowering.needs.inputs(id) {
            self.ensure_present(*input);
        }
        self.is_present[id.0 as usize] = true;
        self.instructions.push(Instruction::Call(id));
    }

    /// Computes or receives a node's results, unless they are present.
    fn ensure_present(&mut self, id: NodeId) {
        if self.is_present[id.0 as usize] {
            return;
        }
        if self.lowering.runs(id, self.rank) {
            return self.call(id);
        }
        for read in self.lowering.needs.lengths(id) {
            self.ensure_present(*read);
        }
        self.is_present[id.0 as usize] = true;
        let senders = self.lowering.senders(id, self.rank);
        self.instructions.extend(senders.map(|from| Instruction::Receive { node: id, from }));
    }
}
