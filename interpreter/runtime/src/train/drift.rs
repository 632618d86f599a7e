//! Drift: how far the log-probabilities of training are from those of sampling, before the first update.
//!
//! The mean importance ratio cannot show it: over tokens drawn from q, the mean of p/q is 1 in expectation for any p.

use rlhf_comm::Combine;
use rlhf_graph::diag::Code;
use rlhf_graph::{Forward, ForwardOutput, Graph, Member, NodeKind, RolloutId, Selection, Stale, Train};
use tch::{Kind, Tensor};

use crate::fault::Fault;
use crate::value::Shapes;

/// The mean of |log ratio| above which R404 warns.
const MEAN_LIMIT: f64 = 0.05;
/// PPO's usual clip range, and the share of tokens outside it above which R404 warns.
const CLIP: f64 = 0.2;
const OUTSIDE_LIMIT: f64 = 0.01;
/// Standard errors by which a limit must be exceeded.
const MARGIN: f64 = 3.0;
/// Tokens that count as one observation: the responses of a group repeat each other's tokens, with the same errors.
const CLUSTER: f64 = 8.0;

/// The disagreement of two passes over the same tokens.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Drift {
    tokens: f64,
    /// The mean of |log ratio|.
    pub mean: f64,
    /// The share of tokens whose ratio is outside the usual clip range.
    pub outside: f64,
}

/// The forward call on which drift is measured: one over the model's own samples, at their temperature.
#[derive(Clone, Copy, Debug)]
pub struct OwnSamples {
    /// Index of the forward call in the block.
    pub forward: usize,
    /// Updates by which the sampling weights may be older.
    stale: usize,
}

impl Drift {
    /// Compares log-probabilities `[tokens]`, over the ranks of `shapes`; none without tokens.
    pub fn between(trained: &Tensor, sampled: &Tensor, shapes: &Shapes) -> Option<Drift> {
        let log_ratio = trained.to_kind(Kind::Double) - sampled.to_kind(Kind::Double);
        let sums = [log_ratio.ones_like(), log_ratio.abs(), log_ratio.expm1().abs().gt(CLIP)]
            .map(|per_token| per_token.sum(Kind::Double));
        let sums = shapes.all_reduce(&Tensor::stack(&sums, 0), Combine::Sum);
        let [tokens, abs_sum, outside] = [0, 1, 2].map(|at| sums.double_value(&[at]));
        (tokens > 0.0).then(|| Drift { tokens, mean: abs_sum / tokens, outside: outside / tokens })
    }

    /// The token-weighted mean of two drifts.
    fn joined(self, other: Drift) -> Drift {
        let tokens = self.tokens + other.tokens;
        let average = |own: f64, others: f64| (own * self.tokens + others * other.tokens) / tokens;
        Drift { tokens, mean: average(self.mean, other.mean), outside: average(self.outside, other.outside) }
    }

    /// Whether it is within both limits, up to chance. |log ratio| is about exponential, so its deviation equals its mean.
    fn is_tolerable(self) -> bool {
        let margin = MARGIN * (CLUSTER / self.tokens).sqrt();
        self.mean <= MEAN_LIMIT * (1.0 + margin) && self.outside <= OUTSIDE_LIMIT + margin * OUTSIDE_LIMIT.sqrt()
    }

    /// Adds this iteration's drift to `total`. Returns this drift if it exceeds the limits, or else the total if that
    /// does.
    fn excess(self, total: &mut Drift) -> Option<Drift> {
        *total = total.joined(self);
        [self, *total].into_iter().find(|drift| !drift.is_tolerable())
    }

    /// R404 if the same weights should have given the same log-probabilities and did not. Stale samples have the trained
    /// weights only in iteration 1.
    pub fn warning(self, total: &mut Drift, graph: &Graph, train: &Train, iteration: usize) -> Option<Fault> {
        let samples = OwnSamples::of(graph, train).filter(|samples| samples.stale == 0 || iteration == 1)?;

        self.excess(total).map(|drift| {
            let scope = if drift.tokens > self.tokens { " over all iterations" } else { "" };
            let message = format!(
                "sampling and scoring disagree: before the first update |log ratio| averages {:.3}{scope}, and {:.1} % of the \
                 importance ratios are outside {} to {}",
                drift.mean,
                100.0 * drift.outside,
                1.0 - CLIP,
                1.0 + CLIP
            );

            let forward = &train.forwards[samples.forward];
            let help = match sampler(graph, forward.rollout) {
                Some(NodeKind::Generate { engine: Some(engine), .. }) => format!(
                    "{} computes with other kernels than training. Start it in the model's dtype and without quantization, or correct \
                     the loss with `truncated_weight` of `std.ppo`",
                    engine.kind.name()
                ),
                _ => "`rlhf doctor` with the same program checks the kernels. `f32_residual: true`, and `replay_routing: true` for an MoE, \
                      lower the drift; `dtype: f32` removes it".into(),
            };
            Fault::code(Code::RatioDrift, message).at(forward.span).help(help)
        })
    }
}

impl OwnSamples {
    /// Finds the forward call over the model's least stale samples; the first, if there are several.
    pub fn of(graph: &Graph, train: &Train) -> Option<OwnSamples> {
        let candidate = |(index, forward): (usize, &Forward)| {
            let NodeKind::Generate { model, sampling, stale, .. } = sampler(graph, forward.rollout)
                .filter(|kind| has_sampled_logp(graph, kind) && kind.other_models().is_empty())?
            else {
                return None;
            };
            let has_logp = forward.outputs.iter().any(|(output, _)| *output == ForwardOutput::Logp);
            (has_logp && *model == train.model && sampling.temperature == forward.temperature).then_some(OwnSamples {
                forward: index,
                stale: match *stale {
                    Stale::Plain(age) | Stale::Range(_, age) => age,
                },
            })
        };
        train.forwards.iter().enumerate().filter_map(candidate).min_by_key(|samples| samples.stale)
    }
}

/// Whether a call's responses have their log-probabilities. Rescoring is skipped if the program does not read them.
pub fn has_sampled_logp(graph: &Graph, kind: &NodeKind) -> bool {
    !kind.needs_rescoring() || kind.rollout().is_some_and(|rollout| graph.reads(rollout, Member::Logp))
}

/// The call that made a rollout's responses; none if they are scored after another prompt.
fn sampler(graph: &Graph, rollout: RolloutId) -> Option<&NodeKind> {
    let mut kinds = graph.dag.order().map(|id| &graph.dag.node(id).kind);
    match kinds.find(|kind| kind.rollout() == Some(rollout))? {
        NodeKind::Select {
            by: Selection::Prompt { .. } | Selection::Steps { .. } | Selection::Pooled(_) | Selection::Latest(_),
            ..
        } => None,
        NodeKind::Select { from, .. } => sampler(graph, *from),
        kind => Some(kind),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first iteration that warns, given each one's tokens outside the clip range among 400.
    fn first_warning(outside: impl IntoIterator<Item = u32>) -> Option<usize> {
        let mut total = Drift::default();
        let mut drifts =
            outside.into_iter().map(|n| Drift { tokens: 400.0, mean: 0.03, outside: f64::from(n) / 400.0 });
        drifts.position(|drift| drift.excess(&mut total).is_some()).map(|index| index + 1)
    }

    #[test]
    fn drift_warns_of_lasting_or_sudden_excess_but_not_of_noise() {
        assert_eq!(first_warning([12, 0, 1, 2].repeat(250)), None);
        assert_eq!(first_warning([12; 20]), Some(5));
        assert_eq!(first_warning([0; 999].into_iter().chain([30])), Some(1000));
        for mean in [0.1, f64::INFINITY, f64::NAN] {
            assert!(!Drift { tokens: 400.0, mean, outside: 0.0 }.is_tolerable());
        }
    }

    #[test]
    fn drift_is_detected_when_ratios_average_one() {
        // Ratios of 0.5, 1.5, 1 and 1.
        let trained = Tensor::from_slice(&[0.25f64, 0.75, 0.5, 0.5]).log();
        let drift =
            Drift::between(&trained, &Tensor::from_slice(&[0.5f64; 4]).log(), &Shapes::default()).expect("tokens");
        assert!((drift.mean - 3f64.ln() / 4.0).abs() < 1e-12);
        assert_eq!(drift.outside, 0.5);
        assert_eq!(Drift::between(&trained.narrow(0, 0, 0), &trained.narrow(0, 0, 0), &Shapes::default()), None);
    }
}
