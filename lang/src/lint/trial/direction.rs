//! Trials of direction: training must favour the responses that the program's rewards favour.
//!
//! A *signal* is an expression that scores responses, such as a reward call. The *subject* is the set of sampled
//! responses that a loss trains on. A signal is *raised* if training favours the responses with its better value, and
//! *lowered* if training favours the others. A *cost* is a signal that the program subtracts from its reward, and so
//! lowers on purpose.

use super::batch::Batch;
use super::effect::Effect;
use super::evaluation::{Evaluation, ZERO};
use super::loss::{Loss, Role, Subject};
use super::shape::SIZE;
use super::signals::{Signal, SignalKind};
use crate::diag::Diagnostic;
use crate::graph::{Binary, Elem, ExprRef, ForwardOutput, Op, TextOp};

/// The effect of each signal on a subject's responses, the most certain signal first.
pub(super) struct Ranking<'a> {
    pub loss: &'a Loss<'a>,
    pub subject: Subject,
    pub effects: Vec<(Signal, Effect)>,
}

impl<'a> Ranking<'a> {
    /// Measures the effect of every signal, and returns one ranking per subject of the loss.
    pub fn all(loss: &'a Loss) -> impl Iterator<Item = Self> {
        loss.subjects().into_iter().map(move |subject| {
            let with_effect = |signal| (signal, loss.effect(&Batch::ranked(loss, subject, signal)));
            let mut effects = Vec::from_iter(loss.signals_of(subject).map(with_effect));
            effects.sort_by_key(|(signal, _)| std::cmp::Reverse(signal.kind));
            Ranking { loss, subject, effects }
        })
    }

    /// A batch whose responses differ only in `signal`.
    pub fn batch(&self, signal: Signal) -> Batch {
        Batch::ranked(self.loss, self.subject, signal)
    }

    /// The signals on which training has the given effect.
    pub fn with_effect(&self, effect: Effect) -> impl Iterator<Item = Signal> {
        self.effects.iter().filter(move |(_, measured)| *measured == effect).map(|(signal, _)| *signal)
    }

    /// A warning that points at the expression in which the responses differed.
    pub fn warning(&self, message: &str, e: ExprRef) -> Diagnostic {
        self.loss.warning(message).label(self.loss.analysis.program_span(e), "tried on responses that differ only here")
    }

    /// Whether a signal has a direction: higher is better, unless the program uses it as a cost. That includes a number
    /// parsed from a later response, such as a judge's verdict.
    pub fn is_reward(&self, signal: Signal) -> bool {
        let op = &self.loss.analysis.graph.expr(signal.expr).op;
        let is_verdict = matches!(op, Op::OnText(TextOp::Number | TextOp::LastNumber)) && !self.judges_subject(signal);
        signal.kind >= SignalKind::Rule || is_verdict
    }

    /// Whether training follows a reward on the response's length. If so, any other signal may be a cost.
    fn follows_length(&self) -> bool {
        let mut inputs = self.loss.parts.iter().filter(|(e, part)| {
            matches!(self.loss.analysis.graph.expr(**e).op, Op::Len(_)) && part.shape.0.contains(&self.subject.group)
        });
        inputs.any(|(e, _)| {
            let length = Signal { expr: *e, kind: SignalKind::Measure, levels: [3.0, 4.0] };
            let fixed = self.loss.all_signals().map(|signal| (signal.expr, 0.0)).collect();
            let expected = if self.is_cost(length) { Effect::Lowers } else { Effect::Raises };
            self.loss.effect(&Batch { fixed, ..self.batch(length) }) == expected
        })
    }

    /// Whether a signal judges the subject's responses themselves, and no later ones.
    pub fn judges_subject(&self, signal: Signal) -> bool {
        self.loss.signals.inputs(signal.expr).rollouts.last() == Some(&self.subject.rollout)
    }

    /// Whether the total reward falls as a signal rises. The total is the last value before a baseline or the trained
    /// model enters.
    fn is_cost(&self, signal: Signal) -> bool {
        let loss = self.loss;
        let batch = self.batch(signal);
        let rewards = loss.dependents(|e, _| batch.perturbed.iter().any(|(perturbed, _)| *perturbed == e));
        let is_state = |e: &ExprRef| matches!(loss.analysis.graph.expr(*e).op, Op::State(_));

        // The total reward ends where a model's output, a signal of other responses or a baseline enters. A baseline is
        // a state in a subtraction, or a reduction of the reward over the group.
        let advantages = loss.dependents(|e, part| match (&part.role, &loss.analysis.graph.expr(e).op) {
            (Role::Output(output), _) => output.is_live || output.kind == ForwardOutput::Value,
            (Role::Signal(..), _) => !loss.signals.follows(e, self.subject.rollout),
            (_, Op::Binary(Binary::Sub)) => part.operands.iter().any(is_state),
            _ => rewards.contains(&e) && part.reduced.0.contains(&self.subject.group),
        });

        // The totals are the expressions that depend on the signal and feed directly into an advantage.
        let operands = advantages.iter().flat_map(|e| &loss.parts[e].operands);
        let mut totals = operands.filter(|e| rewards.contains(e) && !advantages.contains(e));
        totals.any(|total| {
            let rise = |pass: &mut Evaluation| pass.elements(*total).iter().map(|x| x.value * x.contrast).sum();
            matches!(loss.measure(&batch, rise), Effect::Lowers | Effect::Unknown)
        })
    }

    /// Whether a signal is raised once the numbers of unknown range are large, as in `if right then points else 1`.
    fn depends_on_scale(&self, signal: Signal) -> bool {
        let graph = self.loss.analysis.graph;
        let unbounded = self.loss.parts.iter().filter(|(e, part)| {
            let expr = graph.expr(**e);
            matches!(part.role, Role::Signal(..) | Role::Unknown)
                && matches!(expr.op, Op::Value(_) | Op::OnText(_))
                && expr.ty.elem != Elem::Bool
        });
        let fixed = unbounded.map(|(e, _)| (*e, 100.0)).collect();
        self.loss.effect(&Batch { fixed, ..self.batch(signal) }) == Effect::Raises
    }

    /// Whether an expression multiplies another value that has axes, as a mask or a weight does.
    fn is_factor(&self, e: ExprRef) -> bool {
        let graph = self.loss.analysis.graph;
        // Whether the operand is `e` itself, after following names and selections of rows.
        let is_view = |mut operand| loop {
            operand = self.loss.analysis.bound(operand);
            match graph.expr(operand).op {
                Op::Restrict(_) => operand = graph.expr(operand).args[0],
                _ => break operand == e,
            }
        };

        self.loss.parts.keys().map(|user| graph.expr(*user)).any(|user| {
            user.op == Op::Binary(Binary::Mul)
                && user.args.iter().all(|arg| !graph.expr(*arg).ty.axes.is_empty())
                && user.args.iter().copied().any(is_view)
        })
    }
}

/// A reward that training lowers, and that is neither a cost nor an opponent's reward.
pub(super) fn reversed(ranking: &Ranking, rankings: &[Ranking]) -> Option<Diagnostic> {
    let is_policy = |other: &&Ranking| other.subject.output == ForwardOutput::Logp;
    let others = || rankings.iter().filter(is_policy).filter(|other| !std::ptr::addr_eq(*other, ranking));
    let has_opponent = others().any(|other| other.loss.train.model != ranking.loss.train.model);

    let is_mistake = |signal: &Signal| {
        let mut raised = ranking.with_effect(Effect::Raises).chain(ranking.with_effect(Effect::Unknown));

        let has_certain_direction = matches!(signal.kind, SignalKind::Episode | SignalKind::Answer);
        if has_certain_direction && is_policy(&ranking) && ranking.judges_subject(*signal) && !has_opponent {
            // Beside another reward, a match can be a penalty, as for a forbidden word.
            let raises_another_reward = raised.any(|other| {
                other.kind >= SignalKind::External && ranking.judges_subject(other) && !ranking.is_cost(other)
            });
            return !raises_another_reward;
        }

        // Any other reward may be lowered on purpose: as a cost, or because another policy raises it.
        let is_contested =
            others().any(|other| other.with_effect(Effect::Raises).any(|raised| raised.expr == signal.expr));
        ranking.is_reward(*signal)
            && !is_contested
            && !raised.any(|other| other.kind > signal.kind || !ranking.is_cost(other))
            && !ranking.is_cost(*signal)
            && !ranking.follows_length()
    };
    let signal =
        ranking.with_effect(Effect::Lowers).filter(is_mistake).find(|signal| !ranking.depends_on_scale(*signal))?;

    Some(if is_policy(&ranking) {
        ranking.warning("this loss makes better responses less likely", signal.expr).help(
            "one sign is wrong between the reward and `minimize`: an advantage is `r - baseline`, and an objective is \
             negated. If this is a cost, subtract it in the reward",
        )
    } else {
        ranking
            .warning("this loss teaches the critic lower values for higher rewards", signal.expr)
            .help("a critic minimizes its distance to the return, as in `(value(critic, roll) - ret) ^ 2`")
    })
}

/// M145 for a term that rewards reaching the token limit.
pub(super) fn truncation(ranking: &Ranking) -> Option<Diagnostic> {
    let loss = ranking.loss;
    let graph = loss.analysis.graph;
    let tokens = graph.rollout(ranking.subject.rollout).tokens;
    let limit = graph.most(tokens)? as f64;
    // Whether `e` is the length, and a longer response is favoured at the limit but not far below it.
    let pays_only_near_limit = |e: &ExprRef| {
        let effect =
            |lengths| loss.effect(&Batch { keeps_all_rows: true, ..Batch::differing(ranking.subject, *e, lengths) });
        graph.expr(*e).op == Op::Len(tokens)
            && effect([limit, limit - 1.0]) == Effect::Lowers
            && effect([1.0, limit / 4.0]) == Effect::Flat
    };

    let unfinished = ranking.with_effect(Effect::Lowers).find(|signal| {
        signal.kind == SignalKind::Completion && ranking.judges_subject(*signal) && !ranking.is_factor(signal.expr)
    });
    let e = unfinished.map(|signal| signal.expr).or_else(|| loss.parts.keys().copied().find(pays_only_near_limit))?;

    let diagnostic = ranking.warning("this loss makes truncated responses more likely", e);
    Some(diagnostic.help("subtract a positive penalty from the reward, and add a negative one such as `soft_overlong`"))
}

/// A response that gains as much from its group's mean reward as from its own.
pub(super) fn added_baseline(ranking: &Ranking) -> Option<Diagnostic> {
    let signal = ranking.with_effect(Effect::Raises).next()?;
    let size = ranking.subject.group.size as f64;
    let is_added = |pass: &mut Evaluation| {
        // The signs of an element's contrast.
        const BETTER: f64 = 1.0;
        const WORSE: f64 = -1.0;

        let trained = pass.trained();
        let update = |row, side: f64| {
            trained.iter().find(|x| x.row == row && x.contrast * side > 0.0).map_or(f64::NAN, |x| x.update)
        };

        // Compare the gain from a response's own reward with the gain from an equal rise in its group's mean. The last
        // row has `size - 2` more better responses than the first, so its mean is higher.
        let own_gain = update(0, BETTER) - update(0, WORSE);
        let gain_from_mean = (update(SIZE - 1, WORSE) - update(0, WORSE)) * size / (size - 2.0);
        own_gain > ZERO && (gain_from_mean / own_gain - 1.0).abs() < 1e-6
    };

    ranking.loss.always(&ranking.batch(signal), is_added).then(|| {
        let diagnostic = ranking
            .warning("this loss adds the group's mean reward, so it reinforces worse responses too", signal.expr);
        diagnostic.help("subtract the baseline: `r - mean(r, G)`")
    })
}

/// A policy gradient that also lowers the entropy.
pub(super) fn entropy(ranking: &Ranking) -> Option<Diagnostic> {
    let loss = ranking.loss;
    let (e, _) = loss.outputs().find(|(_, output)| output.is_live && output.kind == ForwardOutput::Entropy)?;
    let signal = ranking.with_effect(Effect::Raises).next()?;

    // A loss that aims at a target entropy raises an entropy below the target, so try a very low one too.
    let effects = [0.01, 0.5].map(|entropy| {
        let batch = Batch { fixed: vec![(e, entropy)], ..ranking.batch(signal) };
        loss.measure(&batch, |pass| pass.elements(e).iter().map(|x| x.update).sum())
    });
    (effects == [Effect::Lowers; 2]).then(|| {
        loss.warning("this loss grows with the entropy, so minimizing it reduces exploration")
            .label(loss.analysis.program_span(e), "the entropy")
            .help("subtract an entropy bonus from the loss")
    })
}
