//! The MoE router: top-k selection of experts by softmax or sigmoid scores, its gradient, and the load-balancing loss.

use rlhf_checkpoint::layers::MoeOp;
use rlhf_checkpoint::routing::{RouterRule, Scoring};
use tch::{Device, Kind, Tensor};

use crate::model::ProcessGroups;
use crate::model::ops::linear::{Linear, Weight};
use crate::model::ops::wide;

/// Added to sums of scores, since sigmoids may all be 0.
const LEAST_SUM: f64 = 1e-20;

/// The routing of a layer's tokens. Scores and weights are f32 at least.
#[derive(Debug)]
pub(crate) struct Routes {
    rule: RouterRule,
    /// Scores of all experts, `[tokens, experts]`.
    scores: Tensor,
    /// The selected experts, `[tokens, k]`.
    pub experts: Tensor,
    /// Their scores, `[tokens, k]`.
    top_scores: Tensor,
    /// Factors of their outputs, `[tokens, k]`.
    pub weights: Tensor,
    /// Tokens of each expert.
    pub counts: Vec<i64>,
}

impl Routes {
    /// Routes the tokens `x`, `[tokens, hidden]`. Counting them synchronises with the host.
    pub fn new(op: &MoeOp, params: &[Weight], x: &Tensor) -> Routes {
        let (rule, logits, kind) = (op.router, Linear::new(&op.logits, params), wide(x.kind()));
        let top = |scores: &Tensor, k: usize| scores.topk(k as i64, -1, true, true);
        let (scores, eligible) = match rule.scoring {
            Scoring::Softmax => {
                let scores = logits.forward(x).softmax(-1, kind);
                (scores.shallow_clone(), scores)
            }
            Scoring::Sigmoid { groups, top_groups } => {
                let scores = logits.forward_wide(x).sigmoid();
                let biased = match &op.selection_bias[..] {
                    [] => scores.shallow_clone(),
                    bias => &scores + Tensor::from_slice(bias).to_device(x.device()),
                };
                let grouped = biased.unflatten(1, [groups as i64, -1]);
                let merits = top(&grouped, 2).0.sum_dim_intlist(-1, false, kind);
                let excluded = merits.full_like(f64::NEG_INFINITY);
                let mask = excluded.scatter_value(1, &top(&merits, top_groups).1, 0.0);
                (scores, (grouped + mask.unsqueeze(2)).flatten(1, 2))
            }
        };
        let experts = top(&eligible, rule.top_k).1;
        let top_scores = scores.gather(1, &experts, false);
        let weights = if rule.normalised {
            &top_scores / row_sums(&top_scores)
        } else {
            top_scores.shallow_clone()
        };
        Routes {
            rule,
            weights: weights * rule.factor,
            counts: counts(&experts.view(-1), rule.experts),
            scores,
            experts,
            top_scores,
        }
    }

    /// The gradient of the router's logits, given that of [`Routes::weights`] and [`RouterStats::gradient`] times its weight.
    ///
    /// With v the top scores, s their sum and w = f·v/s: dv = (f·dw − Σ dw·w) / s.
    pub fn backward(&self, d_weights: Tensor, d_balance: Option<&Tensor>) -> Tensor {
        let (rule, scores, kind) = (self.rule, &self.scores, self.scores.kind());
        let d_top = if rule.normalised {
            let along = (&d_weights * &self.weights).sum_dim_intlist(-1, true, kind);
            (d_weights * rule.factor - along) / row_sums(&self.top_scores)
        } else {
            d_weights * rule.factor
        };
        let mut d_scores = scores.zeros_like();
        let _ = d_scores.scatter_add_(1, &self.experts, &d_top);
        match (d_balance, rule.scoring) {
            (None, _) => {}
            (Some(balance), Scoring::Softmax) => d_scores += balance,
            // The balance loss reads p = s / Σs, so ds = (dp − Σ dp·p) / Σs.
            (Some(balance), Scoring::Sigmoid { .. }) => {
                let (balance, sum) = (balance.to_kind(kind), row_sums(scores));
                let along = (scores * &balance).sum_dim_intlist(-1, true, kind) / &sum;
                d_scores += (balance - along) / sum;
            }
        }
        match rule.scoring {
            Scoring::Softmax => Tensor::internal_softmax_backward_data(&d_scores, scores, -1, kind),
            Scoring::Sigmoid { .. } => d_scores * scores * (1.0 - scores),
        }
    }
}

/// [`Routes::new`] for one token of CPU decoding, without libtorch: its experts with their weights.
pub(crate) fn route_row(op: &MoeOp, logits: &[f32]) -> Vec<(usize, f32)> {
    let rule = op.router;
    let (scores, total, experts) = match rule.scoring {
        Scoring::Softmax => {
            let max = logits.iter().copied().fold(f32::NEG_INFINITY, f32::max);
            let scores: Vec<f32> = logits.iter().map(|l| (l - max).exp()).collect();
            let (total, experts) = (scores.iter().sum(), top_k(&scores, rule.top_k));
            (scores, total, experts)
        }
        Scoring::Sigmoid { groups, top_groups } => {
            let scores: Vec<f32> = logits.iter().copied().map(sigmoid).collect();
            let mut biased = scores.clone();
            for (score, bias) in biased.iter_mut().zip(&op.selection_bias) {
                *score += bias;
            }
            let each = biased.len() / groups;
            let merit = |group: &[f32]| top_k(group, 2).iter().map(|e| group[*e]).sum();
            let merits: Vec<f32> = biased.chunks(each).map(merit).collect();
            for group in &top_k(&merits, groups)[top_groups..] {
                biased[group * each..][..each].fill(f32::NEG_INFINITY);
            }
            (scores, 1.0, top_k(&biased, rule.top_k))
        }
    };
    let total = if rule.normalised {
        experts.iter().map(|&e| scores[e]).sum::<f32>() + LEAST_SUM as f32
    } else {
        total
    };
    let weighted = |&e: &usize| (e, scores[e] / total * rule.factor as f32);
    experts.iter().map(weighted).collect()
}

pub(crate) fn sigmoid(x: f32) -> f32 {
    1.0 / (1.0 + (-x).exp())
}

/// Statistics of routing over the layers of some passes, for the load-balancing loss.
#[derive(Clone, Debug, Default)]
pub struct RouterStats {
    /// Tokens routed to each expert.
    counts: Vec<f64>,
    /// Sum of each expert's probabilities.
    probabilities: Vec<f64>,
    /// Tokens times layers.
    rows: f64,
}

impl RouterStats {
    /// Counts one layer of one pass, without its first `skipped` tokens. Sigmoid scores count as fractions of their sum, as in
    /// DeepSeek-V3 (2024, arXiv:2412.19437, eq. 19).
    pub(crate) fn add(&mut self, routes: &Routes, skipped: i64) {
        let experts = routes.counts.len();
        let rest = |all: &Tensor| all.slice(0, skipped, None, 1);
        let mut probabilities = rest(&routes.scores);
        if routes.rule.scoring != Scoring::Softmax {
            probabilities = &probabilities / row_sums(&probabilities);
        }
        let counts = match skipped {
            0 => routes.counts.clone(),
            _ => counts(&rest(&routes.experts).reshape([-1]), experts),
        };
        let sums = probabilities
            .sum_dim_intlist(0, false, Kind::Double)
            .to_device(Device::Cpu);
        self.merge(&RouterStats {
            counts: counts.iter().map(|count| *count as f64).collect(),
            probabilities: (0..experts as i64)
                .map(|e| sums.double_value(&[e]))
                .collect(),
            rows: probabilities.size()[0] as f64,
        });
    }

    /// Adds the statistics of other tokens.
    pub fn merge(&mut self, other: &RouterStats) {
        for (own, more) in [
            (&mut self.counts, &other.counts),
            (&mut self.probabilities, &other.probabilities),
        ] {
            own.resize(own.len().max(more.len()), 0.0);
            own.iter_mut()
                .zip(more)
                .for_each(|(own, more)| *own += more);
        }
        self.rows += other.rows;
    }

    /// All-reduces the statistics over the mesh, where each rank has counted its own rows and layers.
    pub fn joined(self, groups: &ProcessGroups, experts: usize) -> RouterStats {
        let mut all = vec![self.rows];
        all.extend(self.counts.iter().chain(&self.probabilities));
        all.resize(1 + 2 * experts, 0.0);
        let summed = Tensor::from_slice(&all);
        groups.sum_over_rows(&summed);
        // The tensor is still f64, one-dimensional and contiguous.
        let all = Vec::<f64>::try_from(&summed).unwrap_or(all);
        RouterStats {
            rows: all[0],
            counts: all[1..1 + experts].to_vec(),
            probabilities: all[1 + experts..].to_vec(),
        }
    }

    /// The gradient of [`RouterStats::balance`] with respect to any token's probabilities, f64 `[experts]`; none without
    /// tokens. The counts have no gradient.
    pub(crate) fn gradient(&self) -> Option<Tensor> {
        (self.rows > 0.0).then(|| Tensor::from_slice(&self.gradients()))
    }

    fn gradients(&self) -> Vec<f64> {
        let experts = self.counts.len() as f64;
        let gradient = |count: &f64| experts * count / (self.rows * self.rows);
        self.counts.iter().map(gradient).collect()
    }

    /// The load-balancing loss of Fedus et al. (2021, eq. 4–6) over all layers, as in transformers: experts · Σ_e f_e · P_e,
    /// with f_e an expert's tokens and P_e its probability, both per token and layer. Its minimum is k. None without an MoE layer.
    pub fn balance(&self) -> Option<f64> {
        let terms = self.gradients().into_iter().zip(&self.probabilities);
        (self.rows > 0.0).then(|| terms.map(|(gradient, sum)| gradient * sum).sum())
    }
}

/// Sum of each token's scores, `[tokens, 1]`, above 0.
fn row_sums(scores: &Tensor) -> Tensor {
    scores.sum_dim_intlist(-1, true, scores.kind()) + LEAST_SUM
}

fn counts(selected: &Tensor, experts: usize) -> Vec<i64> {
    let counted = selected
        .bincount(None::<Tensor>, experts as i64)
        .to_device(Device::Cpu);
    (0..experts as i64)
        .map(|e| counted.int64_value(&[e]))
        .collect()
}

/// Indices of the `k` largest scores, the largest first.
fn top_k(scores: &[f32], k: usize) -> Vec<usize> {
    let mut order: Vec<usize> = (0..scores.len()).collect();
    order.sort_by(|&a, &b| scores[b].total_cmp(&scores[a]));
    order.truncate(k);
    order
}
