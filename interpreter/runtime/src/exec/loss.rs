//! The loss of a minibatch and its gradient.
//!
//! The leaves of a loss are the live numbers of tokens and responses, which are small. Its value and its metrics are evaluated
//! once, on the whole minibatch, so the cut into micro-batches cannot change a denominator. Each micro-batch gets its slice of the
//! gradient: from its own numbers where that is possible, and otherwise after all are scored.

use std::rc::Rc;

use rlhf_kernels::cuda::nvtx;
use rlhf_lang::graph::{ForwardOutput, Graph, Train};
use rlhf_plan::coupling::Coupling;
use tch::{Kind, Tensor};

use super::drift::{Drift, OwnSamples};
use super::live_passes::{self, ForwardOutputs, OutputGradients, SharedPass, Source};
use super::local_loss::LocalLoss;
use super::micro_batches::Batching;
use super::needed_rows::{self, Reached};
use super::pass::Drawn;
use super::train::Update;
use super::{non_finite, outputs};
use crate::expr::{self, Distributions, Env, VocabularyTape};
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
        &model.groups,
        Batching::training(model, micro_tokens),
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
    let (update, gradients) = loss.at_once(&numbers, model)?;
    let balance = live_passes::backward(&mut passes, model, Source::Known(&gradients))?;
    Ok(Update { balance, ..update })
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
    /// Whether the gradients of each micro-batch follow from its own numbers.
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
        let mut local =
            LocalLoss::new(self.graph, self.train, self.env, self.drawn, &self.reached)?;
        let balance = live_passes::backward(
            passes,
            model,
            Source::Own(&mut |pieces| local.gradients(pieces)),
        )?;
        let differentiated = local.evaluated;
        let mut numbers = vec![];
        for pass in passes {
            numbers.extend(pass.seen(model)?);
        }
        self.bind(&numbers)?;
        let update = self.update(&tch::no_grad(|| self.value())?, &numbers)?;
        Ok(Update {
            differentiated,
            balance,
            ..update
        })
    }

    /// The loss and its gradients, given the numbers of the whole minibatch.
    fn at_once(
        &mut self,
        numbers: &ForwardOutputs,
        model: &mut Model,
    ) -> Result<(Update, OutputGradients)> {
        let _range = nvtx::range("loss");
        let (graph, output) = (self.graph, ForwardOutput::Distribution);
        let leaves = self.bind(numbers)?;
        let head = self.reads_vocabulary().then(|| model.whole_head());
        let tape = Rc::new(VocabularyTape::new(model.groups.all.clone()));
        self.env.tape = Some(tape.clone());
        let mut d_states = vec![];
        for (index, numbers) in numbers {
            let forward = &self.train.forwards[*index];
            if let (Some(value), Some(states), Some(head)) =
                (outputs::distribution(forward), numbers.get(output), &head)
            {
                let states = self.reached[*index].among_all(output, states)?;
                let gradient = states.zeros_like();
                let of = Distributions {
                    grad: Some(gradient.shallow_clone()),
                    ..Distributions::new(&states, head, &model.config, forward)
                };
                self.env.insert_distributions(graph, value, of)?;
                d_states.push((*index, gradient));
            }
        }
        let loss = self.value()?;
        let update = self.update(&loss, numbers)?;
        let loss = match head {
            Some(_) => model.add_head_gradient(|d_head| tape.backward(graph, loss, d_head))?,
            None => tape.backward(graph, loss, None)?,
        };
        let mut gradients = self.gradients(&loss, leaves)?;
        for (index, gradient) in d_states {
            tape.sum(&gradient);
            gradients.push((index, output, self.reached[index].of(output, &gradient)?));
        }
        Ok((update, gradients))
    }

    /// Makes numbers the values of their passes, but for distributions.
    fn bind(&mut self, numbers: &ForwardOutputs) -> Result<Leaves> {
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
    fn gradients(&self, loss: &Tensor, leaves: Leaves) -> Result<OutputGradients> {
        if loss.requires_grad() {
            loss.backward();
        }
        let gradient = |(index, output, leaf): (usize, ForwardOutput, Tensor)| {
            let gradient = Some(leaf.grad())
                .filter(Tensor::defined)
                .unwrap_or_else(|| leaf.zeros_like());
            Ok((index, output, self.reached[index].of(output, &gradient)?))
        };
        leaves.into_iter().map(gradient).collect()
    }

    /// What is reported; an error for a loss that is not finite.
    fn update(&self, loss: &Tensor, numbers: &ForwardOutputs) -> Result<Update> {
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
            balance: None,
            drift: self.drift(numbers)?,
            differentiated: numbers.iter().map(|(_, numbers)| numbers.count()).sum(),
        })
    }

    /// The drift of the pass over the model's own samples, if there is one with tokens.
    fn drift(&self, numbers: &ForwardOutputs) -> Result<Option<Drift>> {
        let own = OwnSamples::of(self.graph, self.train).map(|own| own.forward);
        let found = numbers.iter().find(|(index, _)| Some(*index) == own);
        let Some((index, logp)) =
            found.and_then(|(index, numbers)| Some((*index, numbers.get(ForwardOutput::Logp)?)))
        else {
            return Ok(None);
        };
        let sampled = self.reached[index].of(ForwardOutput::Logp, &self.drawn[index].logp)?;
        Ok(Drift::between(logp, &sampled))
    }
}
