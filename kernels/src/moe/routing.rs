//! Top-k selection of experts by softmax or sigmoid scores.

use rlhf_checkpoint::routing::{RouterRule, Scoring};
use tch::{Kind, Tensor};

use super::gpu::machine;
use super::{MOST_EXPERTS, MoePath, accumulator_kind};
use crate::KernelError;
use crate::cuda::{Floats, Kernel, Out, Real, Span, launch, sources};

/// Added to sums of scores, since sigmoids may all be 0.
pub const LEAST_SUM: f64 = 1e-20;

const ROUTE: Kernel = sources::MOE_DISPATCH.kernel("moe_route", 32);

/// The routing of a layer's tokens. Scores and weights are f32 at least.
#[derive(Debug)]
pub struct Routes {
    /// Scores of all experts, `[tokens, experts]`.
    pub scores: Tensor,
    /// The selected experts, the best first, i64 `[tokens, k]`.
    pub experts: Tensor,
    /// Scores of the selected experts, `[tokens, k]`.
    pub top_scores: Tensor,
    /// Factors of the selected experts' outputs, `[tokens, k]`.
    pub weights: Tensor,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct RouteArguments {
    logits: Floats,
    scores: u64,
    selected: u64,
    top_scores: u64,
    weights: u64,
    experts: i32,
    top_k: i32,
    groups: i32,
    top_groups: i32,
    normalises: u32,
    factor: f32,
    selection_bias: [f32; MOST_EXPERTS],
}

impl Routes {
    /// Routes tokens by their `logits`, `[tokens, experts]`. `selection_bias` is added to sigmoid scores for the selection only;
    /// it is empty for zeros.
    pub fn new(
        path: MoePath,
        rule: &RouterRule,
        selection_bias: &[f32],
        logits: &Tensor,
    ) -> Result<Routes, KernelError> {
        match path {
            MoePath::Loop => Ok(Routes::unfused(rule, selection_bias, logits)),
            _ => Routes::fused(rule, selection_bias, logits),
        }
    }

    fn unfused(rule: &RouterRule, selection_bias: &[f32], logits: &Tensor) -> Routes {
        let kind = accumulator_kind(logits.kind());
        let top_k_of = |scores: &Tensor, k: usize| scores.topk(k as i64, -1, true, true);
        let (scores, eligible) = match rule.scoring {
            Scoring::Softmax => {
                let scores = logits.softmax(-1, kind);
                (scores.shallow_clone(), scores)
            }
            Scoring::Sigmoid { groups, top_groups } => {
                let scores = logits.to_kind(kind).sigmoid();
                let biased = match selection_bias {
                    [] => scores.shallow_clone(),
                    bias => &scores + Tensor::from_slice(bias).to_device(logits.device()),
                };

                // A group's score is the sum of its two best experts. Only experts of the best groups are eligible.
                let grouped = biased.unflatten(1, [groups as i64, -1]);
                let group_scores = top_k_of(&grouped, 2).0.sum_dim_intlist(-1, false, kind);
                let excluded = group_scores.full_like(f64::NEG_INFINITY);
                let mask = excluded.scatter_value(1, &top_k_of(&group_scores, top_groups).1, 0.0);
                (scores, (grouped + mask.unsqueeze(2)).flatten(1, 2))
            }
        };
        Routes::to_experts(rule, scores, top_k_of(&eligible, rule.top_k).1)
    }

    /// Routes tokens to the given `experts`, weighted by their `scores`.
    pub fn to_experts(rule: &RouterRule, scores: Tensor, experts: Tensor) -> Routes {
        let top_scores = scores.gather(1, &experts, false);
        let weights = if rule.normalised { &top_scores / row_sums(&top_scores) } else { top_scores.shallow_clone() };
        Routes { weights: weights * rule.factor, scores, experts, top_scores }
    }

    fn fused(rule: &RouterRule, selection_bias: &[f32], logits: &Tensor) -> Result<Routes, KernelError> {
        let tokens = logits.size()[0];
        let device = logits.device();
        let (groups, top_groups) = match rule.scoring {
            // Zero groups tell the kernel to use a softmax.
            Scoring::Softmax => (0, 0),
            Scoring::Sigmoid { groups, top_groups } => (groups, top_groups),
        };
        let has_whole_groups = groups == 0 || rule.experts.is_multiple_of(groups);
        let fits = rule.experts <= MOST_EXPERTS && rule.top_k.max(2 * groups) <= rule.experts;
        if !fits || !has_whole_groups {
            return Err(KernelError::unsupported(format!("the routing kernel does not support {rule:?}")));
        }

        let empty = |width: usize, kind| Tensor::empty([tokens, width as i64], (kind, device));
        let mut routes = Routes {
            scores: empty(rule.experts, Kind::Float),
            experts: empty(rule.top_k, Kind::Int64),
            top_scores: empty(rule.top_k, Kind::Float),
            weights: empty(rule.top_k, Kind::Float),
        };

        let logits = Span::<Real>::of(logits)?;
        logits.expect_len(routes.scores.numel(), "router logits")?;
        let arguments = RouteArguments {
            logits: logits.floats(),
            scores: Out::<f32>::of(&mut routes.scores)?.start(),
            selected: Out::<i64>::of(&mut routes.experts)?.start(),
            top_scores: Out::<f32>::of(&mut routes.top_scores)?.start(),
            weights: Out::<f32>::of(&mut routes.weights)?.start(),
            experts: rule.experts as i32,
            top_k: rule.top_k as i32,
            groups: groups as i32,
            top_groups: top_groups as i32,
            normalises: rule.normalised.into(),
            factor: rule.factor as f32,
            selection_bias: std::array::from_fn(|e| selection_bias.get(e).copied().unwrap_or(0.0)),
        };
        let blocks = [tokens as usize, 1, 1];
        // SAFETY: the struct mirrors the kernel's, and the sizes fit.
        unsafe { launch(&machine(device)?, &ROUTE, blocks, &arguments) }?;
        Ok(routes)
    }
}

/// Sum of each token's scores, `[tokens, 1]`, above 0.
pub fn row_sums(scores: &Tensor) -> Tensor {
    scores.sum_dim_intlist(-1, true, scores.kind()) + LEAST_SUM
}
