//! A mixture of experts: each token goes through the few MLPs that a router gives the highest
//! probability (Shazeer et al., 2017; Fedus et al., 2021).
//!
//! Token copies are sorted by expert, so that an expert's tokens are neighbours and each of its
//! matrices is one product.

use std::ops::Range;

use rlhf_checkpoint::routing::Scoring;
use tch::{Device, Kind, Tensor};

use crate::model::Model;
use crate::model::config::{Gate, Routing};
use crate::model::ops::linear::{GradBuffer, Projection};
use crate::model::ops::{expect_kernel, variant, wide};
use crate::model::parallel::process_groups::ProcessGroups;
use crate::model::parallel::tensor_parallel::TensorParallel;
use crate::model::params::weights::{Experts, SharedExpert};

/// Added to the sum of the chosen scores, all of which may be 0 where they are sigmoids.
const LEAST_SUM: f64 = 1e-20;

/// Where the tokens of one layer went; a copy is a token at one of its experts.
#[derive(Debug)]
pub(crate) struct Routed {
    /// The router's scores, f32 `[tokens, experts]`.
    probabilities: Tensor,
    scoring: Scoring,
    /// Experts of each token, `[tokens, chosen]`.
    chosen: Tensor,
    /// Their probabilities, f32 `[tokens, chosen]`.
    values: Tensor,
    /// What an expert's output is multiplied by, f32 `[tokens, chosen]`.
    shares: Tensor,
    /// Copies of each expert.
    counts: Vec<i64>,
    /// The sorted copies that are computed here.
    here: Here,
    /// Their widened lines.
    wide: Tensor,
    /// Those of the shared expert, and what its output is multiplied by.
    shared: Option<(Tensor, Option<Tensor>)>,
}

/// Copies whose experts are here, sorted by expert.
#[derive(Debug)]
struct Here {
    /// Places in `chosen`, flat.
    order: Tensor,
    /// The token of each copy.
    token: Tensor,
    /// Copies of each expert.
    counts: Vec<i64>,
}

/// Routing, and what stands between an expert's matrices.
#[derive(Clone, Debug)]
pub(crate) struct Mixture<'c> {
    pub(crate) routing: &'c Routing,
    /// Which of the layers here it is.
    pub(crate) layer: usize,
    pub(crate) gate: Gate,
    /// To the ranks that have the other experts, or other parts of them.
    pub(crate) tp: &'c TensorParallel,
    /// The experts that are here.
    pub(crate) own: Range<usize>,
    /// Added to the gradient of every line of probabilities: [`RouterStats::gradient`] times its weight.
    pub(crate) d_balance: Option<&'c Tensor>,
}

impl Mixture<'_> {
    /// The experts' output for `x` `[tokens, hidden]`.
    pub(crate) fn forward(&self, x: &Tensor, weights: &Experts<Projection>) -> (Tensor, Routed) {
        let kind = wide(x.kind());
        let (probabilities, chosen) = self.choose(x, &weights.router);
        let values = probabilities.gather(1, &chosen, false);
        let shares = if self.routing.normalised {
            &values / (values.sum_dim_intlist(-1, true, kind) + LEAST_SUM)
        } else {
            values.shallow_clone()
        } * self.routing.factor;
        let flat = chosen.view(-1);
        let order = flat.argsort_stable(true, 0, false);
        let counts = counts(&flat, self.routing.experts);
        let here = self.here(&order, &counts);
        let gathered = x.index_select(0, &here.token);
        let wide = per_expert(&gathered, &here.counts, &weights.wide, |rows, matrix| {
            matrix.apply(rows, None)
        });
        let inner = expect_kernel(variant(x).gate(self.gate, &wide));
        let out = per_expert(&inner, &here.counts, &weights.down, |rows, matrix| {
            matrix.apply(rows, None)
        });
        let share = shares.view(-1).index_select(0, &here.order).unsqueeze(1);
        let mut sum = Tensor::zeros(x.size(), (x.kind(), x.device()));
        let _ = sum.index_add_(0, &here.token, &(out * share).to_kind(x.kind()));
        let shared = weights
            .shared
            .as_ref()
            .map(|weights| self.add_shared(x, weights, &mut sum));
        let routed = Routed {
            shared,
            scoring: self.routing.scoring,
            probabilities,
            chosen,
            values,
            shares,
            counts,
            here,
            wide,
        };
        (sum, routed)
    }

    /// The scores of all experts, and those of each token.
    fn choose(&self, x: &Tensor, router: &Projection) -> (Tensor, Tensor) {
        let best = |scores: &Tensor, count: usize| scores.topk(count as i64, -1, true, true);
        let Scoring::Sigmoid { groups, kept } = self.routing.scoring else {
            let scores = router.apply(x, None).softmax(-1, wide(x.kind()));
            let (_, chosen) = best(&scores, self.routing.chosen);
            return (scores, chosen);
        };
        let scores = router.apply_wide(x).sigmoid();
        let biased = match &self.routing.biases[self.layer][..] {
            [] => scores.shallow_clone(),
            biases => &scores + Tensor::from_slice(biases).to_device(x.device()),
        };
        let grouped = biased.unflatten(1, [groups as i64, -1]);
        let merits = best(&grouped, 2)
            .0
            .sum_dim_intlist(-1, false, scores.kind());
        let barred =
            merits
                .full_like(f64::NEG_INFINITY)
                .scatter_value(1, &best(&merits, kept).1, 0.0);
        let (_, chosen) = best(
            &(grouped + barred.unsqueeze(2)).flatten(1, 2),
            self.routing.chosen,
        );
        (scores, chosen)
    }

    /// Adds what the shared expert gives, or this rank's part of it.
    fn add_shared(
        &self,
        x: &Tensor,
        weights: &SharedExpert<Projection>,
        sum: &mut Tensor,
    ) -> (Tensor, Option<Tensor>) {
        let wide = weights.wide.apply(x, None);
        let out = weights
            .down
            .apply(&expect_kernel(variant(x).gate(self.gate, &wide)), None);
        let share = weights
            .gate
            .as_ref()
            .map(|gate| gate.apply(x, None).sigmoid());
        *sum += shared_by(&out, &share);
        (wide, share)
    }

    /// This rank's part of the gradient of `x` through the shared expert.
    fn shared_backward(
        &self,
        x: &Tensor,
        (widened, share): &(Tensor, Option<Tensor>),
        weights: &SharedExpert<Projection>,
        grads: &mut SharedExpert<GradBuffer>,
        grad: &Tensor,
    ) -> Tensor {
        let pulled = weights.down.backward_input(grad);
        // The kernel may write over the gradient that it is given.
        let (d_wide, inner) = expect_kernel(variant(x).gate_backward(
            self.gate,
            widened,
            shared_by(&pulled, share).copy(),
        ));
        weights
            .down
            .add_gradient(&inner, &shared_by(grad, share), &mut grads.down, None);
        weights.wide.add_gradient(x, &d_wide, &mut grads.wide, None);
        let mut d_x = weights.wide.backward_input(&d_wide);
        if let (Some(gate), Some(d_gate), Some(share)) = (&weights.gate, &mut grads.gate, share) {
            let d_share = (pulled * inner).sum_dim_intlist(1, true, wide(x.kind()));
            let d_logit = (d_share * (share - share.square())).to_kind(x.kind());
            gate.add_gradient(x, &d_logit, d_gate, None);
            d_x += gate.backward_input(&d_logit);
        }
        d_x
    }

    fn here(&self, order: &Tensor, counts: &[i64]) -> Here {
        let before: i64 = counts[..self.own.start].iter().sum();
        let counts = counts[self.own.clone()].to_vec();
        let order = order.narrow(0, before, counts.iter().sum());
        Here {
            token: order.floor_divide_scalar(self.routing.chosen as i64),
            order,
            counts,
        }
    }

    /// Adds to `grads` and returns the gradient of `x`, given that of the output, both for all lines.
    ///
    /// With v the chosen probabilities, s their sum and w = f·v/s: dv = (f·dw − Σ dw·w) / s.
    pub(crate) fn backward(
        &self,
        x: &Tensor,
        routed: &Routed,
        weights: &Experts<Projection>,
        grads: &mut Experts<GradBuffer>,
        grad: &Tensor,
    ) -> Tensor {
        let gathered = x.index_select(0, &routed.here.token);
        let d_out = grad.index_select(0, &routed.here.token);
        let share = routed
            .shares
            .view(-1)
            .index_select(0, &routed.here.order)
            .unsqueeze(1);
        let pulled = per_expert(
            &d_out,
            &routed.here.counts,
            &weights.down,
            |rows, matrix| matrix.backward_input(rows),
        );
        let d_inner = (&pulled * &share).to_kind(x.kind());
        let (d_wide, inner) =
            expect_kernel(variant(x).gate_backward(self.gate, &routed.wide, d_inner));
        let d_out = (d_out * &share).to_kind(x.kind());
        add_products(
            &inner,
            &d_out,
            &routed.here.counts,
            &weights.down,
            &grads.down,
        );
        add_products(
            &gathered,
            &d_wide,
            &routed.here.counts,
            &weights.wide,
            &grads.wide,
        );
        let d_copies = per_expert(
            &d_wide,
            &routed.here.counts,
            &weights.wide,
            |rows, matrix| matrix.backward_input(rows),
        );
        let mut d_x = Tensor::zeros(x.size(), (x.kind(), x.device()));
        let _ = d_x.index_add_(0, &routed.here.token, &d_copies);
        if let (Some(kept), Some(weights), Some(grads)) =
            (&routed.shared, &weights.shared, &mut grads.shared)
        {
            d_x += self.shared_backward(x, kept, weights, grads, grad);
        }

        let kind = wide(x.kind());
        let along = pulled.to_kind(kind) * inner.to_kind(kind);
        let d_share = along.sum_dim_intlist([1i64].as_slice(), false, kind);
        let mut d_shares = Tensor::zeros([routed.shares.numel() as i64], (kind, x.device()));
        let _ = d_shares.index_copy_(0, &routed.here.order, &d_share);
        let d_shares = self.tp.sum(d_shares).view_as(&routed.shares);
        let d_values = if !self.routing.normalised {
            d_shares * self.routing.factor
        } else {
            let sum = |t: &Tensor| t.sum_dim_intlist([-1i64].as_slice(), true, kind);
            let along = sum(&(&d_shares * &routed.shares));
            (d_shares * self.routing.factor - along) / (sum(&routed.values) + LEAST_SUM)
        };
        let mut d_probabilities = routed.probabilities.zeros_like();
        let _ = d_probabilities.scatter_add_(1, &routed.chosen, &d_values);
        let scores = &routed.probabilities;
        match (self.d_balance, self.routing.scoring) {
            (None, _) => {}
            (Some(balance), Scoring::Softmax) => d_probabilities += balance,
            // The balance loss reads p = s / Σs, so ds = (dp − Σ dp·p) / Σs.
            (Some(balance), Scoring::Sigmoid { .. }) => {
                let (balance, sum) = (balance.to_kind(kind), score_sums(scores));
                let along = (scores * &balance).sum_dim_intlist(-1, true, kind) / &sum;
                d_probabilities += (balance - along) / sum;
            }
        }
        let d_logits = match self.routing.scoring {
            Scoring::Softmax => {
                Tensor::internal_softmax_backward_data(&d_probabilities, scores, -1, kind)
            }
            Scoring::Sigmoid { .. } => d_probabilities * scores * (1.0 - scores),
        }
        .to_kind(x.kind());
        weights
            .router
            .add_gradient(x, &d_logits, &mut grads.router, None);
        // The router's part is whole on every rank, so it is added to the sum of the others.
        let d_router = self.tp.share(&weights.router.backward_input(&d_logits));
        self.tp.leave(d_x) + d_router
    }
}

impl Model {
    /// What the experts of a layer give for `x` `[lines, hidden]`, of those that are here or of their parts.
    pub fn expert_output(&self, layer: usize, weights: &Experts<Projection>, x: &Tensor) -> Tensor {
        // Only a layer of a model with a mixture has experts.
        let routing = self.config.routing.as_ref();
        let routing = routing.expect("a layer with experts");
        let mixture = Mixture {
            routing,
            layer,
            gate: self.config.gate,
            tp: &TensorParallel::new(&self.groups, x.size()[0]),
            own: self.shard.experts(routing),
            d_balance: None,
        };
        mixture.forward(x, weights).0
    }
}

/// Where the tokens of a pass went, over its layers.
#[derive(Clone, Debug, Default)]
pub struct RouterStats {
    /// Copies that each expert got.
    copies: Vec<f64>,
    /// The probability that each was given, added up.
    given: Vec<f64>,
    /// Lines of probabilities: one for each token and layer.
    lines: f64,
}

impl RouterStats {
    /// Counts one layer of one pass, but for the first `skipped` tokens. Sigmoid scores count as shares of their sum, as in
    /// DeepSeek-V3 (2024, arXiv:2412.19437, eq. 19).
    pub(crate) fn add(&mut self, routed: &Routed, skipped: i64) {
        let experts = routed.counts.len();
        let rest = |all: &Tensor| all.slice(0, skipped, None, 1);
        let mut probabilities = rest(&routed.probabilities);
        if routed.scoring != Scoring::Softmax {
            probabilities = &probabilities / score_sums(&probabilities);
        }
        let copies = match skipped {
            0 => routed.counts.clone(),
            _ => counts(&rest(&routed.chosen).reshape([-1]), experts),
        };
        let given = probabilities
            .sum_dim_intlist([0i64].as_slice(), false, Kind::Double)
            .to_device(Device::Cpu);
        self.merge(&RouterStats {
            copies: copies.iter().map(|count| *count as f64).collect(),
            given: (0..experts as i64)
                .map(|e| given.double_value(&[e]))
                .collect(),
            lines: probabilities.size()[0] as f64,
        });
    }

    /// Adds the counts of other tokens.
    pub fn merge(&mut self, other: &RouterStats) {
        for (own, more) in [
            (&mut self.copies, &other.copies),
            (&mut self.given, &other.given),
        ] {
            own.resize(own.len().max(more.len()), 0.0);
            own.iter_mut()
                .zip(more)
                .for_each(|(own, more)| *own += more);
        }
        self.lines += other.lines;
    }

    /// What all ranks of the mesh have counted, each for its own rows and layers.
    pub fn joined(self, groups: &ProcessGroups, experts: usize) -> RouterStats {
        let mut all = vec![self.lines];
        all.extend(self.copies.iter().chain(&self.given));
        all.resize(1 + 2 * experts, 0.0);
        let numbers = Tensor::from_slice(&all);
        groups.sum_over_rows(&numbers);
        // f64, one-dimensional and contiguous, as it was made.
        let all = Vec::<f64>::try_from(&numbers).unwrap_or(all);
        RouterStats {
            lines: all[0],
            copies: all[1..1 + experts].to_vec(),
            given: all[1 + experts..].to_vec(),
        }
    }

    /// The gradient of [`RouterStats::balance`] with respect to any line of probabilities, f64 `[experts]`: none
    /// without lines. The copies are counted, which has no gradient.
    pub(crate) fn gradient(&self) -> Option<Tensor> {
        (self.lines > 0.0).then(|| Tensor::from_slice(&self.gradients()))
    }

    fn gradients(&self) -> Vec<f64> {
        let experts = self.copies.len() as f64;
        let gradient = |copies: &f64| experts * copies / (self.lines * self.lines);
        self.copies.iter().map(gradient).collect()
    }

    /// The load-balancing loss of Fedus et al. (2021, eq. 4–6) as transformers takes it over all layers:
    /// experts · Σ_e f_e · P_e with f_e the copies an expert gets and P_e the probability it is given, both
    /// for each token and layer. Its least value is the number of experts chosen for a token. None where no
    /// layer has experts.
    pub fn balance(&self) -> Option<f64> {
        let terms = self.gradients().into_iter().zip(&self.given);
        (self.lines > 0.0).then(|| terms.map(|(gradient, given)| gradient * given).sum())
    }
}

/// Sum of each token's scores, `[tokens, 1]`, above 0.
fn score_sums(scores: &Tensor) -> Tensor {
    scores.sum_dim_intlist(-1, true, scores.kind()) + LEAST_SUM
}

fn shared_by(lines: &Tensor, share: &Option<Tensor>) -> Tensor {
    share
        .as_ref()
        .map_or_else(|| lines.shallow_clone(), |share| lines * share)
}

fn counts(chosen: &Tensor, experts: usize) -> Vec<i64> {
    let counted = chosen.bincount(None::<Tensor>, experts as i64);
    let counted = counted.to_device(Device::Cpu);
    (0..experts as i64)
        .map(|e| counted.int64_value(&[e]))
        .collect()
}

/// `(expert, first copy, copies)` of the experts that have any.
fn used(counts: &[i64]) -> impl Iterator<Item = (usize, i64, i64)> {
    let mut first = 0;
    counts.iter().enumerate().filter_map(move |(e, &count)| {
        let from = first;
        first += count;
        (count > 0).then_some((e, from, count))
    })
}

/// Each expert's `product` of its copies and its matrix, one after another.
fn per_expert(
    copies: &Tensor,
    counts: &[i64],
    stacked: &Projection,
    product: impl Fn(&Tensor, &Projection) -> Tensor,
) -> Tensor {
    let parts: Vec<Tensor> = used(counts)
        .map(|(e, from, count)| {
            let matrix = stacked.expert(e, counts.len());
            product(&copies.narrow(0, from, count), &matrix)
        })
        .collect();
    if parts.is_empty() {
        Tensor::zeros(
            [
                0,
                product(copies, &stacked.expert(0, counts.len())).size()[1],
            ],
            (copies.kind(), copies.device()),
        )
    } else {
        Tensor::cat(&parts, 0)
    }
}

fn add_products(
    x: &Tensor,
    grad: &Tensor,
    counts: &[i64],
    stacked: &Projection,
    d_stacked: &GradBuffer,
) {
    for (e, from, count) in used(counts) {
        let part = |t: &Tensor| t.narrow(0, from, count);
        let mut d_matrix = d_stacked.expert(e, counts.len());
        stacked
            .expert(e, counts.len())
            .add_gradient(&part(x), &part(grad), &mut d_matrix, None);
    }
}
