//! A synthetic batch: the values of everything that a loss reads from a run.
//!
//! The batch has three rows, each with a group of responses. Some responses are marked *better* and the rest *worse*,
//! and a trial observes how training treats the two kinds. An *assumption* is a yes-or-no guess about a value that only
//! a run knows, such as a condition. A *variant* of a batch fixes every assumption. A *position* identifies one
//! element, by one index per axis of the graph.

use super::loss::{Loss, Part, Role, Subject};
use super::shape::{DimKind, SIZE};
use super::signals::{Signal, SignalKind};
use crate::graph::{Elem, ExprRef, ForwardOutput, Op};

/// The number of assumptions up to which all their combinations are tried.
const MAX_ENUMERATED: usize = 5;
/// The index of the assumption that unknown numbers are large. Every loss has this assumption.
const LARGE_NUMBERS: usize = 0;
/// The trained model's log-probability of every token.
pub(super) const LOGP: f64 = -0.7;

/// A batch of equal responses, except that the *better* ones differ in the `perturbed` expressions.
#[derive(Clone, Default)]
pub(super) struct Batch {
    /// The responses that are divided into better and worse ones. With `None`, no response is better.
    pub subject: Option<Subject>,
    /// Expressions with their values on worse and on better responses.
    pub perturbed: Vec<(ExprRef, [f64; 2])>,
    /// Expressions with one value throughout.
    pub fixed: Vec<(ExprRef, f64)>,
    /// The only turn or token at which better responses differ.
    pub turn: Option<usize>,
    /// The number of better responses in the second of the three rows; `None` means half of the group. In the first
    /// row one response is better, and in the third all but one are.
    pub middle: Option<usize>,
    /// One bit per assumption: a yes-or-no guess about something that only a run knows, such as a condition's value.
    pub assumed: u64,
    /// Whether all other numbers and conditions differ between responses too.
    pub is_noisy: bool,
    /// Whether `rows` keeps every row.
    pub keeps_all_rows: bool,
}

impl Batch {
    /// A batch whose responses differ in one signal.
    pub fn ranked(loss: &Loss, subject: Subject, signal: Signal) -> Batch {
        let mut perturbed = Vec::from_iter(loss.linked(signal).map(|linked| (linked.expr, signal.levels)));

        // Responses with different rewards have different texts. So if a keyed reduction groups responses by a value
        // that the signal is computed from, give better responses a key of their own.
        let graph = loss.analysis.graph;
        for e in loss.parts.keys().filter(|e| matches!(graph.expr(**e).op, Op::Keyed { .. }) && **e != signal.expr) {
            let key = loss.analysis.bound(graph.expr(*e).args[1]);
            if !loss.signals.inputs(key).rollouts.is_empty() && graph.unfolded(signal.expr).contains(&key) {
                perturbed.push((key, [0.0, 1.0]));
            }
        }
        Batch { subject: Some(subject), perturbed, ..Batch::default() }
    }

    /// A batch whose responses differ in one expression.
    pub fn differing(subject: Subject, e: ExprRef, levels: [f64; 2]) -> Batch {
        Batch { subject: Some(subject), perturbed: vec![(e, levels)], ..Batch::default() }
    }

    /// This batch under each combination of the assumptions that it leaves open, or under a sample of them.
    pub fn variants(&self, loss: &Loss) -> impl Iterator<Item = Batch> + use<> {
        let open = loss.parts.iter().filter_map(|(e, part)| match part.role {
            _ if self.perturbed.iter().any(|(perturbed, _)| perturbed == e) => None,
            Role::Signal(_, assumption) | Role::Condition(assumption) => Some(assumption),
            _ => None,
        });
        let open = Vec::from_iter(open.chain([LARGE_NUMBERS]));

        let batch = self.clone();
        (0..1u64 << open.len().min(MAX_ENUMERATED)).map(move |variant| {
            // With too many assumptions to enumerate, try all true, then all false, then pseudo-random combinations.
            let bits = match variant {
                _ if open.len() <= MAX_ENUMERATED => variant,
                0 => 0,
                1 => u64::MAX,
                _ => hash(variant),
            };

            // Bit `i` of `bits` makes the `i`th open assumption false.
            let mut denied = 0;
            for (i, assumption) in open.iter().enumerate() {
                let bit = (bits >> (i % 64)) & 1;
                denied |= bit << (assumption % 64);
            }
            Batch { assumed: !denied, ..batch.clone() }
        })
    }

    /// How much better the response at `position` is than its group: 1 if it is better and 0 if not, minus the group's
    /// mean. With one better response in four, that response has 0.75 and the others -0.25.
    pub fn contrast(&self, position: &[usize]) -> f64 {
        let Some(Subject { rows, group, .. }) = self.subject else {
            return 0.0;
        };
        let better_per_row = [1, self.middle.unwrap_or(group.size / 2), group.size - 1];
        let has_no_groups = group == rows;
        let better_count = if has_no_groups { 1 } else { better_per_row[position[rows.slot] % SIZE] };

        // A loss may read `index(G)`, so better responses come first in some variants and last in others. The order has
        // no assumption of its own, and follows the one that every loss has.
        let rank =
            if self.assumes(LARGE_NUMBERS) { group.size - 1 - position[group.slot] } else { position[group.slot] };
        f64::from(rank < better_count) - better_count as f64 / group.size as f64
    }

    /// The value of an input of the loss.
    pub fn value(&self, loss: &Loss, e: ExprRef, part: &Part, position: &[usize]) -> f64 {
        let turn = part.shape.find(DimKind::Sequence).map(|dim| position[dim.slot]);
        if let Some((_, levels)) = self.perturbed.iter().find(|(key, _)| *key == e) {
            let is_at_turn = self.turn.zip(turn).is_none_or(|(wanted, turn)| wanted == turn);
            // The rewards of the turns add up to that of the episode.
            let is_episode = matches!(part.role, Role::Signal(Signal { kind: SignalKind::Episode, .. }, _));
            let shares = if is_episode && turn.is_some() && self.turn.is_none() { SIZE } else { 1 };
            return levels[usize::from(is_at_turn && self.contrast(position) > 0.0)] / shares as f64;
        }
        if let Some((_, value)) = self.fixed.iter().find(|(key, _)| *key == e) {
            return *value;
        }
        self.assumed_value(loss, e, part, position)
    }

    /// The value of an input that is neither perturbed nor fixed. The assumptions decide it, or noise in a noisy batch.
    fn assumed_value(&self, loss: &Loss, e: ExprRef, part: &Part, position: &[usize]) -> f64 {
        let turn = part.shape.find(DimKind::Sequence).map(|dim| position[dim.slot]);
        let graph = loss.analysis.graph;
        let expr = graph.expr(e);
        let noise = self.is_noisy.then(|| {
            let element = u64::from(e.0) << 32 | part.shape.offset(position) as u64;
            hash(hash(self.assumed) ^ element) as f64 / u64::MAX as f64
        });
        let holds = |assumption| noise.map_or(self.assumes(assumption), |noise| noise > 0.5);
        let between =
            |small: f64, large: f64| small + (large - small) * noise.unwrap_or(f64::from(self.assumes(LARGE_NUMBERS)));

        match (&part.role, &expr.op) {
            (Role::Signal(Signal { kind: SignalKind::Measure, .. }, _), _) if self.is_noisy => between(0.0, 8.0).exp(),
            (Role::Signal(signal, assumption), _) => signal.levels[usize::from(holds(*assumption))],
            (Role::Condition(assumption), _) => f64::from(holds(*assumption)),
            (Role::Turn, _) => turn.unwrap_or(0) as f64,
            (Role::Output(output), _) if matches!(output.kind, ForwardOutput::Logp | ForwardOutput::Distribution) => {
                LOGP + if output.is_copy { 0.0 } else { between(-0.1, 0.1) }
            }
            (_, Op::Len(axis)) => between(SIZE as f64, graph.most(*axis).unwrap_or(SIZE) as f64 * 0.9),
            (_, Op::Iteration) => between(1.0, loss.iterations),
            _ if expr.ty.elem == Elem::Text => 0.0,
            _ if expr.ty.elem == Elem::Int => between(1.0, 2.0).round(),
            _ => between(0.37, 0.63),
        }
    }

    fn assumes(&self, assumption: usize) -> bool {
        self.assumed >> (assumption % 64) & 1 == 1
    }
}

/// The output function of SplitMix64.
fn hash(x: u64) -> u64 {
    let x = (x ^ x >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ x >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ x >> 31
}
