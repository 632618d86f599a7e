//! The MoE router: top-k selection of experts by softmax or sigmoid scores, its gradient, and the load-balancing loss.
//!
//! The load-balancing loss is transformers' `aux_loss`, over all tokens and layers of an update. A prompt that a group
//! shares counts once, under every plan. Sigmoid scores, as in GLM, are divided by their sum for this loss, as in
//! DeepSeek-V3.

use rlhf_checkpoint::layers::MoeOp;
use rlhf_checkpoint::routing::{RouterRule, Scoring};
use rlhf_comm::Combine;
use rlhf_kernels::moe::{LEAST_SUM, MoePath, Routes, row_sums};
use tch::{Device, Kind, Tensor};

use crate::ops::expect_kernel;
use crate::ops::linear::{Linear, Weight};
use crate::{ProcessGroups, unwind_if_lost};

/// Routes the tokens `x`, `[tokens, hidden]`.
pub(crate) fn route(path: MoePath, op: &MoeOp, params: &[Weight], x: &Tensor) -> Routes {
    let linear = Linear::new(&op.logits, params);
    let logits = match op.router.scoring {
        Scoring::Softmax => linear.forward(x),
        Scoring::Sigmoid { .. } => linear.forward_wide(x),
    };
    expect_kernel(Routes::new(path, &op.router, &op.selection_bias, &logits))
}

/// The gradient of the router's logits, given that of [`Routes::weights`] and [`RouterStats::gradient`] times its weight.
///
/// With v the top scores, s their sum and w = f·v/s: dv = (f·dw − Σ dw·w) / s.
pub(crate) fn backward(rule: &RouterRule, routes: &Routes, d_weights: Tensor, d_balance: Option<&Tensor>) -> Tensor {
    let scores = &routes.scores;
    let kind = routes.scores.kind();
    let d_top = if rule.normalised {
        let dot = (&d_weights * &routes.weights).sum_dim_intlist(-1, true, kind);
        (d_weights * rule.factor - dot) / row_sums(&routes.top_scores)
    } else {
        d_weights * rule.factor
    };
    let mut d_scores = scores.zeros_like();
    let _ = d_scores.scatter_add_(1, &routes.experts, &d_top);

    match (d_balance, rule.scoring) {
        (None, _) => {}
        (Some(balance), Scoring::Softmax) => d_scores += balance,
        // The balance loss reads p = s / Σs, so ds = (dp − Σ dp·p) / Σs.
        (Some(balance), Scoring::Sigmoid { .. }) => {
            let balance = balance.to_kind(kind);
            let sum = row_sums(scores);
            let dot = (scores * &balance).sum_dim_intlist(-1, true, kind) / &sum;
            d_scores += (balance - dot) / sum;
        }
    }

    match rule.scoring {
        Scoring::Softmax => Tensor::internal_softmax_backward_data(&d_scores, scores, -1, kind),
        Scoring::Sigmoid { .. } => d_scores * scores * (1.0 - scores),
    }
}

/// [`route`] for one token of CPU decoding, without libtorch: its experts with their weights.
pub(crate) fn route_row(op: &MoeOp, logits: &[f32]) -> Vec<(usize, f32)> {
    let rule = op.router;
    let (scores, total, experts) = match rule.scoring {
        Scoring::Softmax => {
            let max = logits.iter().copied().fold(f32::NEG_INFINITY, f32::max);
            let scores: Vec<f32> = logits.iter().map(|logit| (logit - max).exp()).collect();
            let total = scores.iter().sum();
            let experts = top_k(&scores, rule.top_k);
            (scores, total, experts)
        }
        Scoring::Sigmoid { groups, top_groups } => {
            let scores: Vec<f32> = logits.iter().copied().map(sigmoid).collect();
            let mut biased = scores.clone();
            for (score, bias) in biased.iter_mut().zip(&op.selection_bias) {
                *score += bias;
            }

            // Only experts of the best groups can be selected. A group's score is the sum of its top two.
            let group_size = biased.len() / groups;
            let group_score = |group: &[f32]| top_k(group, 2).iter().map(|e| group[*e]).sum();
            let group_scores: Vec<f32> = biased.chunks(group_size).map(group_score).collect();
            for group in &top_k(&group_scores, groups)[top_groups..] {
                biased[group * group_size..][..group_size].fill(f32::NEG_INFINITY);
            }
            (scores, 1.0, top_k(&biased, rule.top_k))
        }
    };

    let total =
        if rule.normalised { experts.iter().map(|&e| scores[e]).sum::<f32>() + LEAST_SUM as f32 } else { total };
    let weighted = |&e: &usize| (e, scores[e] / total * rule.factor as f32);
    experts.iter().map(weighted).collect()
}

pub(crate) fn sigmoid(x: f32) -> f32 {
    1.0 / (1.0 + (-x).exp())
}

/// How often each token of a pass counts in [`RouterStats`].
#[derive(Debug)]
pub(crate) struct Multiplicity {
    /// i64 `[tokens, 1]`.
    weights: Tensor,
    total: i64,
}

impl Multiplicity {
    /// `None` if every token counts once.
    pub(crate) fn of(counts: &[i64], device: Device) -> Option<Multiplicity> {
        counts.iter().any(|count| *count != 1).then(|| Multiplicity {
            weights: Tensor::from_slice(counts).view([-1, 1]).to_device(device),
            total: counts.iter().sum(),
        })
    }
}

/// Statistics of routing over the layers of some passes, for the load-balancing loss and the drift. They accumulate on
/// the passes' device.
#[derive(Debug, Default)]
pub struct RouterStats {
    /// The tokens routed to each expert, then the sum of its probabilities, f64 `[2, experts]`. Never changed in place.
    sums: Option<Tensor>,
    /// Tokens times layers.
    rows: f64,
    /// Each pass's differences from the sampled routing, i64 `[recorded tokens]`: see [`RouterStats::drift`].
    pub(crate) differences: Vec<Tensor>,
}

impl Clone for RouterStats {
    fn clone(&self) -> Self {
        let mut copy = RouterStats::default();
        copy.merge(self);
        copy
    }
}

impl RouterStats {
    /// Counts one layer of one pass. Sigmoid scores count as fractions of their sum, as in
    /// DeepSeek-V3 (2024, arXiv:2412.19437, eq. 19).
    pub(crate) fn add(&mut self, rule: &RouterRule, routes: &Routes, multiplicity: Option<&Multiplicity>) {
        let mut probabilities = routes.scores.shallow_clone();
        if rule.scoring != Scoring::Softmax {
            probabilities = &probabilities / row_sums(&probabilities);
        }

        // `bincount` would synchronise with the host.
        let mut selected = probabilities.zeros_like();
        let _ = selected.scatter_value_(1, &routes.experts, 1.0);
        let mut stacked = Tensor::stack(&[&selected, &probabilities], 0);
        if let Some(multiplicity) = multiplicity {
            stacked *= &multiplicity.weights;
        }
        self.merge(&RouterStats {
            sums: Some(stacked.sum_dim_intlist(1, false, Kind::Double)),
            rows: multiplicity.map_or(probabilities.size()[0], |multiplicity| multiplicity.total) as f64,
            differences: vec![],
        });
    }

    /// Adds the statistics of other tokens.
    pub fn merge(&mut self, other: &RouterStats) {
        if let Some(other_sums) = &other.sums {
            self.sums = Some(match &self.sums {
                Some(sums) => sums + other_sums.to_device(sums.device()),
                None => other_sums.shallow_clone(),
            });
        }
        self.rows += other.rows;
        self.differences.extend(other.differences.iter().map(Tensor::shallow_clone));
    }

    /// The share of recorded tokens for which the router of any layer selects other experts than in sampling; none without such
    /// tokens. Collective over the mesh.
    pub fn drift(&self, groups: &ProcessGroups) -> Option<f64> {
        let mut counts = [0.0; 2];
        if !self.differences.is_empty() {
            let differences = Tensor::cat(&self.differences, 0).to_device(Device::Cpu);
            unwind_if_lost(groups.stages.all_reduce(&differences, Combine::Sum));
            counts = [differences.count_nonzero(None).double_value(&[]), differences.numel() as f64];
        }

        let counts = Tensor::from_slice(&counts);
        groups.sum_over_rows(&counts);
        let [differing, recorded] = [0, 1].map(|index| counts.double_value(&[index]));
        (recorded > 0.0).then(|| differing / recorded)
    }

    /// All-reduces the statistics over the mesh, where each rank has counted its own rows and layers. The result is on the host.
    pub fn joined(self, groups: &ProcessGroups, experts: usize) -> RouterStats {
        let sums = match &self.sums {
            Some(sums) => sums.to_device(Device::Cpu).view(-1),
            None => Tensor::zeros([2 * experts as i64], tch::kind::DOUBLE_CPU),
        };
        let totals = Tensor::cat(&[Tensor::from_slice(&[self.rows]), sums], 0);
        groups.sum_over_rows(&totals);
        RouterStats { rows: totals.double_value(&[0]), sums: Some(totals.slice(0, 1, None, 1).view([2, -1])), ..self }
    }

    /// The gradient of [`RouterStats::balance`] with respect to any token's probabilities, f64 `[experts]`; none without
    /// tokens. The counts have no gradient.
    pub(crate) fn gradient(&self) -> Option<Tensor> {
        let has_tokens = self.rows > 0.0;
        if !has_tokens {
            return None;
        }
        let counts = self.sums.as_ref()?.get(0);
        Some(&counts * (counts.numel() as f64 / (self.rows * self.rows)))
    }

    /// The load-balancing loss of Fedus et al. (2021, eq. 4–6) over all layers, as in transformers: experts · Σ_e f_e · P_e,
    /// with f_e an expert's tokens and P_e its probability, both per token and layer. Its minimum is k. None without an MoE layer.
    pub fn balance(&self) -> Option<f64> {
        let terms = self.gradient()? * self.sums.as_ref()?.get(1);
        Some(terms.sum(Kind::Double).double_value(&[]))
    }
}

/// Indices of the `k` largest scores, the largest first.
fn top_k(scores: &[f32], k: usize) -> Vec<usize> {
    let mut order: Vec<usize> = (0..scores.len()).collect();
    order.sort_by(|&a, &b| scores[b].total_cmp(&scores[a]));
    order.truncate(k);
    order
}
