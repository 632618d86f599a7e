//! The second half of a layer, on panels of rows: an MLP, or the experts that each row is sent to.

use std::ops::Range;

use rlhf_checkpoint::routing::Scoring;
use rlhf_kernels::activation::Activation;
use rlhf_kernels::linear::{accumulate, activated, gated, project};
use rlhf_kernels::panel::Panels;
use tch::Tensor;

use super::weights::Affine;
use crate::fault::Result;
use crate::model::ModelShard;
use crate::model::config::{Config, Gate, Routing};
use crate::model::ops::linear::Projection;
use crate::model::params::weights::Mlp;

/// An MLP's weights, and its activations of one step.
pub(super) enum FeedForward<'m> {
    Dense(Box<Dense<'m>>),
    Experts(Box<Experts<'m>>),
}

pub(super) struct Dense<'m> {
    gate: Gate,
    activation: Activation,
    wide: Affine<'m>,
    down: Affine<'m>,
    inner: Panels,
}

pub(super) struct Experts<'m> {
    routing: Routing,
    /// The experts that are here, or parts of them.
    own: Range<usize>,
    activation: Activation,
    router: Affine<'m>,
    wide: Affine<'m>,
    down: Affine<'m>,
    logits: Panels,
    inner: Panels,
    out: Panels,
    /// What is added to the scores to choose by.
    biases: Vec<f32>,
    /// The expert of every row, and the gate of its output.
    shared: Option<(Dense<'m>, Option<Affine<'m>>)>,
}

impl<'m> FeedForward<'m> {
    pub(super) fn new(
        config: &Config,
        shard: &ModelShard,
        layer: usize,
        weights: &'m Mlp<Tensor, Projection>,
    ) -> Result<Self> {
        let activation = config.gate.activation();
        Ok(match (weights, &config.routing) {
            (Mlp::Experts(experts), Some(routing)) => FeedForward::Experts(Box::new(Experts {
                routing: Routing {
                    biases: vec![],
                    ..routing.clone()
                },
                biases: routing.biases[layer].clone(),
                shared: match &experts.shared {
                    Some(shared) => {
                        let (wide, down) = (
                            Affine::new(&shared.wide, &None)?,
                            Affine::new(&shared.down, &None)?,
                        );
                        let gate = shared
                            .gate
                            .as_ref()
                            .map(|gate| Affine::new(gate, &None))
                            .transpose()?;
                        Some((
                            Dense {
                                gate: config.gate,
                                activation,
                                wide,
                                down,
                                inner: Panels::new(routing.shared),
                            },
                            gate,
                        ))
                    }
                    None => None,
                },
                own: shard.experts(routing),
                activation,
                router: Affine::new(&experts.router, &None)?,
                wide: Affine::new(&experts.wide, &None)?,
                down: Affine::new(&experts.down, &None)?,
                logits: Panels::new(routing.experts),
                inner: Panels::new(routing.width),
                out: Panels::new(config.hidden),
            })),
            (Mlp::Dense(dense), _) => FeedForward::Dense(Box::new(Dense {
                gate: config.gate,
                activation,
                wide: Affine::new(&dense.wide, &dense.wide_bias)?,
                down: Affine::summed(&dense.down, &dense.down_bias, shard)?,
                inner: Panels::new(config.intermediate),
            })),
            // A layer has experts only where the model has a routing.
            (Mlp::Experts(_), None) => unreachable!("experts without a routing"),
        })
    }

    /// Adds the output for `x` to `sum`.
    pub(super) fn add(&mut self, x: &Panels, sum: &mut Panels) {
        match self {
            FeedForward::Dense(dense) => dense.add(x, sum),
            FeedForward::Experts(experts) => experts.add(x, sum),
        }
    }
}

impl Dense<'_> {
    fn add(&mut self, x: &Panels, sum: &mut Panels) {
        match self.gate {
            Gate::Gated(_) => {
                let width = self.wide.rows() / 2;
                let (gate, up) = (self.wide.part(0, width), self.wide.part(width, width));
                gated(x, self.activation, &gate, &up, &mut self.inner);
            }
            Gate::Plain(_) => activated(x, self.activation, &self.wide.linear(), &mut self.inner),
        }
        accumulate(&self.inner, &self.down.linear(), sum);
    }
}

impl Experts<'_> {
    /// Rows are sorted by expert, and a row's experts add in the order of their numbers whatever the rows
    /// beside it are.
    fn add(&mut self, x: &Panels, sum: &mut Panels) {
        project(x, &[self.router.linear()], &mut self.logits);
        let mut sent = vec![Vec::new(); self.routing.experts];
        for r in 0..x.rows() {
            let logits: Vec<f32> = self.logits.row(r).collect();
            for (expert, share) in chosen(&self.routing, &self.biases, &logits) {
                sent[expert].push((r, share));
            }
        }
        let (width, hidden) = (self.routing.width, sum.features());
        let sent = sent[self.own.clone()].iter().enumerate();
        for (e, rows) in sent.filter(|(_, rows)| !rows.is_empty()) {
            let numbers: Vec<usize> = rows.iter().map(|(r, _)| *r).collect();
            let gathered = x.gather(&numbers);
            let gate = self.wide.part(2 * e * width, width);
            let up = self.wide.part((2 * e + 1) * width, width);
            gated(&gathered, self.activation, &gate, &up, &mut self.inner);
            let down = self.down.part(e * hidden, hidden);
            project(&self.inner, &[down], &mut self.out);
            for (i, &(r, share)) in rows.iter().enumerate() {
                sum.add_row(r, &self.out, i, share);
            }
        }
        match &mut self.shared {
            None => {}
            Some((shared, None)) => shared.add(x, sum),
            Some((shared, Some(gate))) => {
                let mut logits = Panels::new(1);
                project(x, &[gate.linear()], &mut logits);
                self.out.clear(x.rows());
                shared.add(x, &mut self.out);
                for (r, logit) in logits.to_rows().into_iter().enumerate() {
                    sum.add_row(r, &self.out, r, sigmoid(logit));
                }
            }
        }
    }
}

/// The experts of a row with their shares.
fn chosen(routing: &Routing, biases: &[f32], logits: &[f32]) -> Vec<(usize, f32)> {
    let (weights, all, order) = match routing.scoring {
        Scoring::Softmax => {
            let top = logits.iter().copied().fold(f32::NEG_INFINITY, f32::max);
            let weights: Vec<f32> = logits.iter().map(|l| (l - top).exp()).collect();
            let (all, order) = (weights.iter().sum(), best(&weights, routing.chosen));
            (weights, all, order)
        }
        Scoring::Sigmoid { groups, kept } => {
            let weights: Vec<f32> = logits.iter().copied().map(sigmoid).collect();
            let mut biased = weights.clone();
            biased
                .iter_mut()
                .zip(biases)
                .for_each(|(score, bias)| *score += bias);
            let each = biased.len() / groups;
            let merits: Vec<f32> = biased
                .chunks(each)
                .map(|group| best(group, 2).iter().map(|e| group[*e]).sum())
                .collect();
            for group in &best(&merits, groups)[kept..] {
                biased[group * each..][..each].fill(f32::NEG_INFINITY);
            }
            (weights, 1.0, best(&biased, routing.chosen))
        }
    };
    let among: f32 = if routing.normalised {
        order.iter().map(|&e| weights[e]).sum::<f32>() + 1e-20
    } else {
        all
    };
    order
        .iter()
        .map(|&e| (e, weights[e] / among * routing.factor as f32))
        .collect()
}

/// The places of the largest scores, the largest first.
fn best(scores: &[f32], count: usize) -> Vec<usize> {
    let mut order: Vec<usize> = (0..scores.len()).collect();
    order.sort_by(|&a, &b| scores[b].total_cmp(&scores[a]));
    order.truncate(count);
    order
}

fn sigmoid(x: f32) -> f32 {
    1.0 / (1.0 + (-x).exp())
}
