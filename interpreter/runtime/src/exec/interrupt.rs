//! Where a run ends that the user stops: after one place of the order of calls, the same on all ranks.
//!
//! The ranks share a text that names the furthest place that any of them has begun. Whoever is about to go further
//! says so there first. When the user asks a rank for an end, it closes that place: all calls up to it are done by all
//! who take part, and none after it, so nobody waits for a rank that has ended. A rank that is behind the others asks
//! nobody. An iteration that has begun to change models is done to its end, from which the run can go on.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rlhf_comm::World;
use rlhf_lang::graph::{Graph, NodeId, NodeKind, Scope};
use rlhf_plan::placement::Placement;
use rlhf_plan::program::{Instruction, RankProgram};

use super::context::Context;
use super::lost_ranks::guarded;
use super::messages::Topic;
use crate::fault::Result;

/// A place in the order of a run: the iteration; the step, an evaluation or what comes after these; and the place in
/// its order of calls.
pub type RunPoint = [usize; 3];

/// What this rank knows of the end.
#[derive(Debug)]
pub struct Interrupt {
    asked: Arc<AtomicBool>,
    /// The text that all ranks share, as it was last seen.
    shared: String,
    /// The first call of a step after which something is not as it was before the iteration.
    change: usize,
}

impl Interrupt {
    /// Nothing has begun. The user asks for an end by raising `asked`.
    pub fn new(asked: Arc<AtomicBool>, graph: &Graph) -> Interrupt {
        Interrupt {
            asked,
            shared: String::new(),
            change: first_change(graph),
        }
    }

    /// Whether the user asked for an end, as far as this rank knows.
    pub fn is_asked(&self) -> bool {
        self.asked.load(Ordering::SeqCst) || self.furthest().1
    }

    /// Whether nothing has changed since the end of an iteration, though the run ended later.
    pub fn is_at_end_of(&self, iteration: usize) -> bool {
        let [last, part, call] = self.furthest().0;
        last <= iteration || (part == part_of(Scope::Step) && call < self.change)
    }

    /// Whether the run goes as far as this place.
    pub fn reaches(&mut self, place: RunPoint, world: &dyn World) -> Result<bool> {
        loop {
            let (furthest, closed) = self.furthest();
            let closes = self.asked.load(Ordering::SeqCst);
            if closed || (place <= furthest && !closes) {
                return Ok(place <= furthest);
            }
            let next = if closes {
                (self.end(furthest), true)
            } else {
                (place, false)
            };
            let next = serde_json::json!(next).to_string();
            self.shared = world.exchange(&self.shared, &next)?;
        }
    }

    /// Where a run that has come to a place ends.
    fn end(&self, [iteration, part, call]: RunPoint) -> RunPoint {
        if part == part_of(Scope::Step) && call >= self.change {
            [iteration, part, usize::MAX]
        } else {
            [iteration, part, call]
        }
    }

    /// The furthest place that a rank has begun, and whether the run ends there.
    fn furthest(&self) -> (RunPoint, bool) {
        // Before the first call there is no text.
        serde_json::from_str(&self.shared).unwrap_or_default()
    }
}

impl Context<'_> {
    /// Where the instructions of a list belong in the order of the run; none where a rank does one for itself.
    pub fn places(
        &self,
        list: &[Instruction],
        scope: Scope,
        iteration: usize,
    ) -> Vec<Option<RunPoint>> {
        let order = self.job.graph.order(scope);
        let place = |instruction: &Instruction| {
            let call = call_of(*instruction, &self.program, &self.job.placement, &order)?;
            Some([iteration, part_of(scope), call])
        };
        list.iter().map(place).collect()
    }

    /// Whether the run goes as far as this place; all ranks have the same answer.
    pub fn reaches(&mut self, place: RunPoint) -> Result<bool> {
        self.interrupt.reaches(place, &*self.world)
    }

    /// Whether the run gets past the last call of the step or of an evaluation.
    pub fn reaches_end(&mut self, scope: Scope, iteration: usize) -> Result<bool> {
        // Ranks whose part was over earlier end where the others do.
        let order = self.job.graph.order(scope);
        let is_shared = |id: &NodeId| self.program.mesh(&self.job.placement, *id).is_some();
        let last = order.iter().rposition(is_shared).unwrap_or_default();
        self.reaches([iteration, part_of(scope), last])
    }

    /// Takes the results that were sent to this rank before the end: their senders wait for that.
    pub fn take_rest(
        &mut self,
        list: &[Instruction],
        scope: Scope,
        iteration: usize,
    ) -> Result<()> {
        let places = self.places(list, scope, iteration);
        for (instruction, place) in list.iter().zip(places) {
            if let (Instruction::Receive { node, from }, Some(place)) = (instruction, place)
                && self.reaches(place)?
            {
                guarded(|| self.messages.receive(Topic::Results(*node), *from))?;
            }
        }
        Ok(())
    }
}

/// The place in the step's order of the first call after which something is not as it was before the iteration: one that
/// changes a model, or one that reads late weights, which then follow.
fn first_change(graph: &Graph) -> usize {
    let order = graph.order(Scope::Step);
    let changes = |id: &NodeId| {
        let kind = &graph.dag.node(*id).kind;
        kind.changes().is_some() || matches!(kind, NodeKind::Generate { stale: 1.., .. })
    };
    order.iter().position(changes).unwrap_or(order.len())
}

/// The step comes first, then the evaluations.
fn part_of(scope: Scope) -> usize {
    match scope {
        Scope::Step => 0,
        Scope::Eval(index) => 1 + index as usize,
    }
}

/// Which call of the step or of an evaluation an instruction belongs to, by its place in their order; none where a
/// rank does it for itself.
pub fn call_of(
    instruction: Instruction,
    program: &RankProgram,
    placement: &Placement,
    order: &[NodeId],
) -> Option<usize> {
    let is_it = |id: &NodeId| match instruction {
        Instruction::Call(node) => node == *id && program.mesh(placement, node).is_some(),
        Instruction::Receive { node, .. } => node == *id,
        Instruction::Reallocate { to, .. } => {
            let reads = [program.copy_of.get(&id.0), program.toward.get(&id.0)];
            reads.contains(&Some(&to))
        }
        _ => false,
    };
    match instruction {
        // Weights move for the first call that reads them, and late ones when the last has.
        Instruction::Reallocate { to, .. } if program.copy(to).late => {
            order.iter().rposition(is_it)
        }
        _ => order.iter().position(is_it),
    }
}
