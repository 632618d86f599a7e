//! The loss of a minibatch and its gradient.
//!
//! A loss is always evaluated on the whole minibatch: its leaves are the live numbers of tokens and responses, which are
//! small. Only the model's passes are cut into micro-batches; each gets its slice of the loss's gradient, so the cut cannot
//! change a denominator. Where a slice depends on other micro-batches, all are scored first.

use std::rc::Rc;

use rlhf_lang::graph::{ForwardOutput, Graph, NodeKind, Scope, Train};
use rlhf_plan::coupling::Coupling;
use tch::{Kind, Tensor};

use super::live_passes::{self, Found, SharedPass, Slopes, Source};
use super::micro_batches::Budget;
use super::needed_rows::{self, Reached};
use super::pass::Drawn;
use super::train::Update;
use super::{non_finite, outputs};
use crate::expr::{self, Distributions, Env, Tape};
use crate::fault::Result;
use crate::model::Model;

/// The loss, the metrics and, added to the model's own, the gradient of [`super::update`], whose norm is not known yet.
pub fn measure(
    graph: &Graph,
    train: &Train,
    env: &mut Env,
    drawn: &[Drawn],
    model: &mut Model,
    micro_tokens: usize,
) -> Result<Update> {
    let reached = needed_rows::reached(graph, train, env, drawn)?;
    let mut passes = live_passes::passes(
        &train.forwards,
        &reached,
        &model.peers,
        Budget::of(model, micro_tokens),
    )?;
    let mut loss = Loss {
        graph,
        train,
        env,
        drawn,
        reached,
    };
    let is_single = passes.iter().all(SharedPass::is_single);
    if !is_single && loss.is_separable(&passes) {
        return loss.by_micro_batch(&mut passes, model);
    }
    let mut numbers = vec![];
    for pass in &mut passes {
        numbers.extend(if is_single {
            pass.open(model)?
        } else {
            pass.score(model)?
        });
    }
    let (update, slopes) = loss.at_once(&numbers, model)?;
    live_passes::backward(&mut passes, model, Source::Known(&slopes))?;
    Ok(update)
}

/// A training block on one minibatch.
struct Loss<'a> {
    graph: &'a Graph,
    train: &'a Train,
    env: &'a mut Env,
    drawn: &'a [Drawn],
    reached: Vec<Reached>,
}

/// Live numbers by forward pass and output, which record their gradients.
type Leaves = Vec<(usize, ForwardOutput, Tensor)>;

impl Loss<'_> {
    /// Whether the slopes of each micro-batch follow from its own numbers.
    fn is_separable(&self, passes: &[SharedPass]) -> bool {
        let rows = |pass: usize| self.graph.rollout(self.train.forwards[pass].rollout).rows;
        let has_prompt_per_row = |pass: usize| {
            let prompts =
                [&self.drawn[pass].rows, &self.reached[pass].rows].map(|rows| rows.prompts.len());
            rows(pass) == rows(0)
                && self
                    .env
                    .shapes
                    .length(rows(0))
                    .is_ok_and(|count| prompts == [count; 2])
        };
        match (Coupling::of(self.graph, self.train), passes) {
            // All ranks evaluate such a loss together.
            _ if self.reads_vocabulary() => false,
            (Coupling::Response, _) => true,
            (Coupling::Row, [only]) => {
                only.has_whole_groups() && (0..self.reached.len()).all(has_prompt_per_row)
            }
            _ => false,
        }
    }

    fn reads_vocabulary(&self) -> bool {
        self.train
            .forwards
            .iter()
            .any(|f| outputs::distribution(f).is_some())
    }

    /// Computes every micro-batch once, and the loss itself when all are done.
    fn by_micro_batch(&mut self, passes: &mut [SharedPass], model: &mut Model) -> Result<Update> {
        for pass in passes.iter() {
            self.bind(&pass.zeros(model)?)?;
        }
        let mut differentiate = |numbers: Found| {
            let leaves = self.bind(&numbers)?;
            self.slopes(&self.value()?, leaves)
        };
        live_passes::backward(passes, model, Source::Own(&mut differentiate))?;
        let mut numbers = vec![];
        for pass in passes {
            numbers.extend(pass.seen(model)?);
        }
        self.bind(&numbers)?;
        self.update(&self.value()?, &numbers)
    }

    /// The loss and its slopes, given the numbers of the whole minibatch.
    fn at_once(&mut self, numbers: &Found, model: &mut Model) -> Result<(Update, Slopes)> {
        let (graph, output) = (self.graph, ForwardOutput::Distribution);
        let leaves = self.bind(numbers)?;
        let head = self.reads_vocabulary().then(|| model.whole_head());
        let tape = Rc::new(Tape::new(model.peers.all.clone()));
        self.env.tape = Some(tape.clone());
        let mut d_states = vec![];
        for (index, numbers) in numbers {
            let forward = &self.train.forwards[*index];
            if let (Some(value), Some(states), Some(head)) =
                (outputs::distribution(forward), numbers.get(output), &head)
            {
                let states = self.reached[*index].among_all(output, states)?;
                let slope = states.zeros_like();
                let of = Distributions {
                    slope: Some(slope.shallow_clone()),
                    ..Distributions::new(&states, head, &model.config, forward)
                };
                self.env.insert_distributions(graph, value, of)?;
                d_states.push((*index, slope));
            }
        }
        let loss = self.value()?;
        let update = self.update(&loss, numbers)?;
        let loss = match head {
            Some(_) => model.add_head_gradient(|d_head| tape.backward(graph, loss, d_head))?,
            None => tape.backward(graph, loss, None)?,
        };
        let mut slopes = self.slopes(&loss, leaves)?;
        for (index, slope) in d_states {
            tape.sum(&slope);
            slopes.push((index, output, self.reached[index].of(output, &slope)?));
        }
        Ok((update, slopes))
    }

    /// Makes numbers the values of their passes, but for distributions.
    fn bind(&mut self, numbers: &Found) -> Result<Leaves> {
        let mut leaves = vec![];
        for (index, numbers) in numbers {
            for (output, value) in &self.train.forwards[*index].outputs {
                let Some(numbers) = numbers
                    .get(*output)
                    .filter(|_| *output != ForwardOutput::Distribution)
                else {
                    continue;
                };
                let leaf = self.reached[*index]
                    .among_all(*output, &numbers.detach())?
                    .to_kind(Kind::Double)
                    .set_requires_grad(true);
                let shaped = outputs::value(self.graph, *value, &leaf, &self.env.shapes)?;
                self.env.values.insert(*value, shaped);
                leaves.push((*index, *output, leaf));
            }
        }
        Ok(leaves)
    }

    fn value(&self) -> Result<Tensor> {
        expr::eval(self.graph, self.train.loss, self.env)?.tensor()
    }

    /// d loss / d leaf for every leaf; zero for one the loss does not reach.
    fn slopes(&self, loss: &Tensor, leaves: Leaves) -> Result<Slopes> {
        if loss.requires_grad() {
            loss.backward();
        }
        let slope = |(index, output, leaf): (usize, ForwardOutput, Tensor)| {
            let gradient = Some(leaf.grad())
                .filter(Tensor::defined)
                .unwrap_or_else(|| leaf.zeros_like());
            Ok((index, output, self.reached[index].of(output, &gradient)?))
        };
        leaves.into_iter().map(slope).collect()
    }

    /// What is reported; an error for a loss that is not finite.
    fn update(&self, loss: &Tensor, numbers: &Found) -> Result<Update> {
        let metrics = self
            .train
            .metrics
            .iter()
            .map(|m| expr::eval(self.graph, m.expr, self.env)?.as_f64());
        let metrics = tch::no_grad(|| metrics.collect::<Result<Vec<f64>>>())?;
        let loss = loss.double_value(&[]);
        if !loss.is_finite() {
            return Err(non_finite::not_finite(
                self.graph, self.train, self.env, loss,
            ));
        }
        Ok(Update {
            loss,
            grad_norm: f64::NAN,
            metrics,
            ratio: self.ratio(numbers)?,
        })
    }

    /// The mean importance ratio of the first pass over the model's own responses.
    fn ratio(&self, numbers: &Found) -> Result<Option<f64>> {
        let logps = numbers
            .iter()
            .filter_map(|(index, numbers)| Some((*index, numbers.get(ForwardOutput::Logp)?)));
        let own = logps.filter(|(i, logp)| {
            logp.numel() > 0
                && self.drawn[*i].own(
                    self.graph,
                    self.train.model,
                    self.train.forwards[*i].temperature,
                )
        });
        let Some((index, logp)) = own.min_by_key(|(index, _)| *index) else {
            return Ok(None);
        };
        let sampled = self.reached[index].of(ForwardOutput::Logp, &self.drawn[index].logp)?;
        let ratios = (logp.to_kind(Kind::Double) - sampled.to_kind(Kind::Double)).exp();
        Ok(Some(ratios.mean(None).double_value(&[])))
    }
}

impl Drawn {
    /// Whether these responses were sampled in the step by `model` as it is, at `temperature`: then the first
    /// update's importance ratios are 1.
    fn own(&self, graph: &Graph, model: rlhf_lang::graph::ModelId, temperature: f64) -> bool {
        graph.dag.order().any(|id| {
            let node = graph.dag.node(id);
            match &node.kind {
                NodeKind::Generate {
                    model: sampler,
                    sampling,
                    rollout,
                    stale: 0,
                    ..
                } => {
                    node.scope == Scope::Step
                        && *rollout == self.rollout
                        && *sampler == model
                        && sampling.temperature == temperature
                }
                _ => false,
            }
        })
    }
}
