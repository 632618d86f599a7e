//! A dry run of all ranks' instruction lists, without values, before anything starts.
//!
//! It finds deadlocks and reads of missing or outdated results. Lists that [`RankProgram`] derives never have them; a list from
//! elsewhere must pass. The work is linear in the number of instructions.

use std::collections::{HashMap, HashSet, VecDeque};
use std::ops::Range;

use rlhf_graph::diag::{Diagnostic, NO_CODE};
use rlhf_graph::source::Span;
use rlhf_graph::{Graph, ModelId, NodeId, Scope};

use crate::copies::CopyId;
use crate::needs::Needs;
use crate::placement::Placement;
use crate::program::{Instruction, RankProgram};

/// Counts of a completed dry run, over all iterations and their evaluations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rehearsal {
    /// Instructions of all ranks.
    pub instructions: usize,
    /// Messages between ranks, collectives aside.
    pub messages: usize,
}

/// An inconsistency between the ranks' lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mismatch {
    /// The ranks whose instructions are at fault, in the order in which the message names them.
    pub ranks: Vec<usize>,
    /// The message, which points at the calls.
    pub diagnostic: Box<Diagnostic>,
}

/// Simulates the programs of all ranks, in rank order, for two iterations with their evaluations; for three with stale weights.
pub fn rehearse(graph: &Graph, placement: &Placement, programs: &[RankProgram]) -> Result<Rehearsal, Mismatch> {
    let Some(first) = programs.first() else {
        return Ok(Rehearsal::default());
    };

    let nodes = graph.dag.order().count();
    let mut dry_run = DryRun {
        graph,
        placement,
        programs,
        needs: Needs::of(graph),
        has_result: vec![vec![false; nodes]; programs.len()],
        offloaded: programs.iter().map(|p| initially_offloaded(first, p.rank)).collect(),
        released: vec![first.transient.clone(); programs.len()],
        versions: vec![0; first.copies.len()],
        newest: vec![0; graph.models.len()],
        started: vec![0; graph.models.len()],
        count: Rehearsal::default(),
    };

    let has_stale_copy = first.copies.iter().any(|copy| copy.late);
    let iterations = if has_stale_copy { 3 } else { 2 };
    for _ in 0..iterations {
        for index in 0..graph.evals.len() {
            dry_run.run(Scope::Eval(index as u32))?;
        }
        dry_run.run(Scope::Step)?;
    }
    Ok(dry_run.count)
}

/// Whether a copy's weights start in host memory on a rank, by copy.
fn initially_offloaded(program: &RankProgram, rank: usize) -> Vec<bool> {
    let copies = (0..program.copies.len() as u32).map(CopyId);
    copies.map(|id| program.is_offloaded(id) && program.copy(id).mesh.ranks().contains(&rank)).collect()
}

struct DryRun<'a> {
    graph: &'a Graph,
    placement: &'a Placement,
    programs: &'a [RankProgram],
    needs: Needs,
    /// The results that a rank has, by rank and node.
    has_result: Vec<Vec<bool>>,
    /// Whether a copy is in host memory, by rank and copy.
    offloaded: Vec<Vec<bool>>,
    /// The transient copies that have no memory, by rank.
    released: Vec<Vec<CopyId>>,
    /// Weight version, by copy.
    versions: Vec<usize>,
    /// Latest version, by model.
    newest: Vec<usize>,
    /// Version at the start of the current list, by model.
    started: Vec<usize>,
    count: Rehearsal,
}

/// The union of two rank ranges.
struct Participants(Range<usize>, Range<usize>);

impl Participants {
    fn contains(&self, rank: usize) -> bool {
        self.0.contains(&rank) || self.1.contains(&rank)
    }

    fn ranks(&self) -> impl Iterator<Item = usize> {
        let span = self.0.start.min(self.1.start)..self.0.end.max(self.1.end);
        span.filter(|rank| self.contains(*rank))
    }

    fn len(&self) -> usize {
        let common = self.0.end.min(self.1.end).saturating_sub(self.0.start.max(self.1.start));
        self.0.len() + self.1.len() - common
    }
}

/// The program counters and pending messages of all ranks in one scope.
struct ScopeState<'a> {
    scope: Scope,
    lists: Vec<&'a [Instruction]>,
    at: Vec<usize>,
    /// Ranks that are not blocked.
    ready: VecDeque<usize>,
    /// Number of ranks that have reached a collective, by instruction and its first rank.
    arrived: HashMap<(Instruction, usize), usize>,
    /// Messages in flight: node, sender, receiver.
    sent: HashSet<(NodeId, usize, usize)>,
    /// Blocked receives: node, sender, receiver.
    waiting: HashSet<(NodeId, usize, usize)>,
}

impl<'a> DryRun<'a> {
    fn run(&mut self, scope: Scope) -> Result<(), Mismatch> {
        let mut state = ScopeState {
            scope,
            lists: self.programs.iter().map(|p| p.list(scope)).collect(),
            at: vec![0; self.programs.len()],
            ready: (0..self.programs.len()).collect(),
            arrived: HashMap::new(),
            sent: HashSet::new(),
            waiting: HashSet::new(),
        };
        self.has_result.iter_mut().for_each(|has_result| has_result.fill(false));
        self.started.clone_from(&self.newest);

        while let Some(rank) = state.ready.pop_front() {
            while let Some(instruction) = state.current(rank) {
                if !self.advance(&mut state, rank, instruction)? {
                    break;
                }
                state.at[rank] += 1;
                self.count.instructions += 1;
            }
        }

        let stuck = (0..state.at.len()).find(|rank| state.current(*rank).is_some());
        if let Some(rank) = stuck {
            return Err(self.deadlock(&state, rank));
        }
        self.check_complete(&state)
    }

    /// Executes an instruction; false when the rank blocks on it.
    fn advance(&mut self, state: &mut ScopeState, rank: usize, instruction: Instruction) -> Result<bool, Mismatch> {
        self.check_inputs(rank, instruction)?;
        match instruction {
            Instruction::Send { node, to } => {
                self.count.messages += 1;
                let message = (node, rank, to);
                state.sent.insert(message);
                if state.waiting.remove(&message) {
                    state.ready.push_back(to);
                }
            }
            Instruction::Receive { node, from } => {
                let message = (node, from, rank);
                if !state.sent.remove(&message) {
                    state.waiting.insert(message);
                    return Ok(false);
                }
                self.has_result[rank][node.0 as usize] = true;
            }
            Instruction::Offload(copy) => self.offloaded[rank][copy.0 as usize] = true,
            Instruction::Reload(copy) => self.offloaded[rank][copy.0 as usize] = false,
            Instruction::Release(copy) => self.released[rank].push(copy),
            Instruction::Call(_) | Instruction::Reallocate { .. } => {
                let group = self.group(instruction, rank);
                let arrived = state.arrived.entry((instruction, group.0.start)).or_default();
                *arrived += 1;
                if *arrived < group.len() {
                    return Ok(false);
                }

                // This rank is the last to arrive. It runs the collective, and unblocks the others.
                state.arrived.remove(&(instruction, group.0.start));
                self.run_collective(state.scope, instruction, &group)?;
                for other in group.ranks().filter(|other| *other != rank) {
                    state.at[other] += 1;
                    self.count.instructions += 1;
                    state.ready.push_back(other);
                }
            }
        }
        Ok(true)
    }

    /// The ranks that execute an instruction together.
    fn group(&self, instruction: Instruction, rank: usize) -> Participants {
        let alone = rank..rank + 1;
        match instruction {
            Instruction::Call(id) => {
                let ranks = self.participants(id).unwrap_or_else(|| self.programs[0].section(rank).clone());
                Participants(ranks.clone(), ranks)
            }
            Instruction::Reallocate { from, to } => {
                let ranks = |copy| self.programs[0].copy(copy).mesh.ranks();
                Participants(ranks(from), ranks(to))
            }
            _ => Participants(alone.clone(), alone),
        }
    }

    fn participants(&self, id: NodeId) -> Option<Range<usize>> {
        self.programs[0].participants(self.placement, id)
    }

    /// Checks that a rank has an instruction's inputs and weights.
    fn check_inputs(&self, rank: usize, instruction: Instruction) -> Result<(), Mismatch> {
        let (reads, reader): (&[NodeId], _) = match instruction {
            Instruction::Call(id) => (self.needs.inputs(id), Some(id)),
            Instruction::Receive { node, .. } => (self.needs.lengths(node), Some(node)),
            Instruction::Send { node, .. } if !self.has_result[rank][node.0 as usize] => {
                let name = self.name(node);
                let message = format!("rank {rank} sends `{name}`, which it does not have");
                return Err(self.fault(vec![rank], message, &[instruction]));
            }
            _ => (&[], None),
        };
        let missing = reads.iter().find(|read| !self.has_result[rank][read.0 as usize]);
        if let (Some(missing), Some(id)) = (missing, reader) {
            let name = self.name(id);
            let missing_name = self.name(*missing);
            let message = format!("rank {rank} reaches `{name}` without `{missing_name}`");
            return Err(self.fault(vec![rank], message, &[instruction, Instruction::Call(*missing)]));
        }

        let group = self.group(instruction, rank);
        if !group.contains(rank) {
            let message = format!("rank {rank} does not belong to {}", self.describe(instruction));
            return Err(self.fault(vec![rank], message, &[instruction]));
        }

        let copies = match instruction {
            Instruction::Call(id) => {
                let RankProgram { copy_of, toward, .. } = &self.programs[0];
                [copy_of, toward].map(|copies| copies.get(&id.0).copied())
            }
            Instruction::Reallocate { to, .. } => [Some(to), None],
            _ => [None, None],
        };
        let offloaded = copies.into_iter().flatten().find(|c| self.offloaded[rank][c.0 as usize]);
        if let Some(copy) = offloaded {
            let model = self.model(self.programs[0].copy(copy).model);
            let place = self.describe(instruction);
            let message = format!("rank {rank} reaches {place} with `{model}` in host memory");
            return Err(self.fault(vec![rank], message, &[instruction]));
        }

        if let Instruction::Call(id) = instruction {
            let others = self.programs[0].other_copies.get(&id.0).into_iter().flatten();
            if let Some(copy) = copies.iter().flatten().chain(others).find(|copy| self.released[rank].contains(copy)) {
                let model = self.model(self.programs[0].copy(*copy).model);
                let message = format!("rank {rank} reaches {} with `{model}` released", self.describe(instruction));
                return Err(self.fault(vec![rank], message, &[instruction]));
            }
        }
        Ok(())
    }

    /// Applies a collective to results and weight versions, once all of its ranks have arrived.
    fn run_collective(&mut self, scope: Scope, instruction: Instruction, group: &Participants) -> Result<(), Mismatch> {
        let id = match instruction {
            Instruction::Call(id) => id,
            Instruction::Reallocate { from, to } => {
                self.versions[to.0 as usize] = self.versions[from.0 as usize];
                group.ranks().for_each(|rank| self.released[rank].retain(|copy| *copy != to));
                return Ok(());
            }
            _ => return Ok(()),
        };
        for rank in group.ranks() {
            self.has_result[rank][id.0 as usize] = true;
        }

        let program = &self.programs[0];
        let Some(copy) = program.copy_of.get(&id.0) else {
            return Ok(());
        };
        let model = program.copy(*copy).model;
        // A call must read the version from the start of the step or evaluation, or the one before it if its copy is
        // stale.
        let initial_version = self.started[model.0 as usize];
        let wanted = initial_version.saturating_sub(usize::from(program.copy(*copy).late));
        self.check_version(id, group, *copy, wanted)?;
        for other in program.other_copies.get(&id.0).into_iter().flatten() {
            let copy = program.copy(*other);
            self.check_version(
                id,
                group,
                *other,
                self.started[copy.model.0 as usize].saturating_sub(usize::from(copy.late)),
            )?;
        }
        if let Some(toward) = program.toward.get(&id.0) {
            let followed = program.copy(*toward).model;
            self.check_version(id, group, *toward, self.newest[followed.0 as usize])?;
        }

        if self.graph.dag.node(id).kind.changes().is_some() && scope == Scope::Step {
            self.newest[model.0 as usize] += 1;
            self.versions[copy.0 as usize] = self.newest[model.0 as usize];
        }
        Ok(())
    }

    fn check_version(&self, id: NodeId, group: &Participants, copy: CopyId, wanted: usize) -> Result<(), Mismatch> {
        let version = self.versions[copy.0 as usize];
        if version == wanted {
            return Ok(());
        }
        let name = self.name(id);
        let model = self.model(self.programs[0].copy(copy).model);
        let message =
            format!("`{name}` reads `{model}` as it was after {version} changes, and needs it after {wanted}");
        Err(self.fault(group.ranks().collect(), message, &[Instruction::Call(id)]))
    }

    /// Checks that no message is in flight and no call was skipped.
    fn check_complete(&self, state: &ScopeState) -> Result<(), Mismatch> {
        if let Some((node, from, to)) = state.sent.iter().min() {
            let name = self.name(*node);
            let message = format!("rank {from} sends `{name}` to rank {to}, which never receives it");
            let send = Instruction::Send { node: *node, to: *to };
            return Err(self.fault(vec![*from, *to], message, &[send]));
        }

        let lacks = |rank: usize, id: &NodeId| !self.has_result[rank][id.0 as usize];
        for id in self.graph.order(state.scope) {
            let everywhere = self.graph.dag.node(id).kind.carries();
            let ranks = match self.participants(id) {
                Some(ranks) => ranks,
                None if everywhere => 0..self.programs.len(),
                None => continue,
            };
            if let Some(rank) = ranks.clone().find(|rank| lacks(*rank, &id)) {
                let message = format!("rank {rank} leaves out `{}`", self.name(id));
                return Err(self.fault(vec![rank], message, &[Instruction::Call(id)]));
            }
        }

        let reported = self.needs.reported(state.scope);
        let rank = self.programs[0].reporter_of(state.scope);
        if let Some(id) = reported.iter().find(|id| lacks(rank, id)) {
            let message = format!("rank {rank} reports `{}` and does not get it", self.name(*id));
            return Err(self.fault(vec![rank], message, &[Instruction::Call(*id)]));
        }
        Ok(())
    }

    /// Describes a deadlock: follows the waits until a rank repeats or has finished.
    fn deadlock(&self, state: &ScopeState, first: usize) -> Mismatch {
        let mut ranks = vec![];
        let mut instructions = vec![];
        let mut message = format!("rank {first}");
        let mut rank = first;
        while let Some(instruction) = state.current(rank) {
            ranks.push(rank);
            instructions.push(instruction);
            let awaited = match instruction {
                Instruction::Receive { from, .. } => from,
                _ => {
                    let group = self.group(instruction, rank);
                    let mut ranks = group.ranks();
                    let absent = ranks.find(|r| state.current(*r) != Some(instruction));
                    absent.unwrap_or(rank)
                }
            };

            message += &match instruction {
                Instruction::Receive { node, .. } => {
                    format!(" waits for `{}` from rank {awaited}", self.name(node))
                }
                _ => format!(" waits for rank {awaited} at {}", self.describe(instruction)),
            };

            if ranks.contains(&awaited) {
                return self.fault(ranks, message, &instructions);
            }
            message += ", which";
            rank = awaited;
        }
        ranks.push(rank);
        self.fault(ranks, message + " has ended", &instructions)
    }

    fn fault(&self, ranks: Vec<usize>, message: String, at: &[Instruction]) -> Mismatch {
        let mut spans = at.iter().map(|i| self.subject(*i));
        let mut diagnostic = match spans.next() {
            Some((span, name)) => Diagnostic::error(NO_CODE, span, message).here(name),
            None => Diagnostic::bare(NO_CODE, message),
        };
        for (span, name) in spans {
            if diagnostic.labels.iter().all(|l| l.span != span) {
                diagnostic = diagnostic.label(span, name);
            }
        }

        let help = "these lists were not derived from one plan; `rlhf graph --program` prints them";
        Mismatch { ranks, diagnostic: Box::new(diagnostic.help(help)) }
    }

    /// The call or the model that an instruction is about: its span, and its name in backticks.
    fn subject(&self, instruction: Instruction) -> (Span, String) {
        match instruction {
            Instruction::Call(node) | Instruction::Send { node, .. } | Instruction::Receive { node, .. } => {
                let node = self.graph.dag.node(node);
                (node.span, format!("`{}`", node.name))
            }
            Instruction::Reallocate { to: copy, .. }
            | Instruction::Offload(copy)
            | Instruction::Reload(copy)
            | Instruction::Release(copy) => {
                let model = self.graph.model(self.programs[0].copy(copy).model);
                (model.span, format!("`{}`", model.name))
            }
        }
    }

    /// Names an instruction for a message.
    fn describe(&self, instruction: Instruction) -> String {
        let (_, name) = self.subject(instruction);
        match instruction {
            Instruction::Reallocate { .. } => format!("the reallocation of {name}"),
            _ => name,
        }
    }

    fn name(&self, node: NodeId) -> &'a str {
        &self.graph.dag.node(node).name
    }

    fn model(&self, model: ModelId) -> &'a str {
        &self.graph.model(model).name
    }
}

impl ScopeState<'_> {
    fn current(&self, rank: usize) -> Option<Instruction> {
        self.lists[rank].get(self.at[rank]).copied()
    }
}
