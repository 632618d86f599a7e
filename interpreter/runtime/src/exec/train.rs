//! Training: the updates of a `train` block, minibatch after minibatch.

use rlhf_kernels::cuda::nvtx;
use rlhf_kernels::philox;
use rlhf_lang::graph::{ExprRef, Graph, Node, NodeId, Op, Train};
use rlhf_plan::job::Event;

use super::context::Context;
use super::drift::Drift;
use super::loss::measure;
use super::minibatches;
use super::needed_rows;
use super::pass::{Drawn, Pass, missing};
use crate::expr::{self, Env};
use crate::fault::{Fault, Result};
use crate::model::{AdamW, Model};

/// The code of a loss, a gradient or a learning rate that no update may take in.
const NOT_FINITE: &str = "R401";
/// A schedule that ends at 0 may fall below it by this much through rounding.
const ROUNDING: f64 = 1e-15;

/// One optimizer step's numbers.
#[derive(Clone, Debug)]
pub struct Update {
    /// The loss before the step.
    pub loss: f64,
    /// The global gradient norm before clipping.
    pub grad_norm: f64,
    /// Metrics in the order of the `train` block; none and NaN as NaN.
    pub metrics: Vec<f64>,
    /// The load-balancing loss of an MoE before the step, without its weight.
    pub balance: Option<f64>,
    /// The drift from sampling before the step, where a rollout is the model's own.
    pub drift: Option<Drift>,
    /// Live numbers that the loss was differentiated at, each as often as it was: the cost of the loss on the host.
    pub differentiated: usize,
}

/// How an optimizer step is taken.
pub struct Step<'a> {
    /// Moments and master weights.
    pub optimizer: &'a mut AdamW,
    /// Learning rate of this step.
    pub lr: f64,
    /// Largest global gradient norm.
    pub clip_norm: Option<f64>,
}

/// One update of `model` on a minibatch: `env` holds its values, `drawn` its rollouts by forward pass.
/// Passes are cut so that none has more than `micro_tokens` tokens, unless one response with its prompt has.
///
/// The loss is the program's scalar over the minibatch; its gradient is taken with respect to the live
/// numbers (`[tokens]` or `[responses]`) and continued through the model.
pub fn update(
    graph: &Graph,
    train: &Train,
    env: &mut Env,
    drawn: &[Drawn],
    model: &mut Model,
    step: Step,
    micro_tokens: usize,
) -> Result<Update> {
    let measured = measure(graph, train, env, drawn, model, micro_tokens)?;
    let grad_norm = step.take(model);
    measured.with_norm(grad_norm, graph, train)
}

impl Step<'_> {
    /// Updates a model by its gradient, unless that is not finite. Gives the gradient's norm.
    fn take(self, model: &mut Model) -> f64 {
        let _range = nvtx::range("optimizer step");
        self.optimizer.step(model, self.lr, self.clip_norm)
    }
}

impl Update {
    /// R401 for a norm that is not finite.
    fn with_norm(self, grad_norm: f64, graph: &Graph, train: &Train) -> Result<Update> {
        if grad_norm.is_finite() {
            return Ok(Update { grad_norm, ..self });
        }
        let message = format!(
            "the gradient of `train {}` became {grad_norm}",
            graph.model(train.model).name
        );
        Err(Fault::code(NOT_FINITE, message)
            .help("a division by 0 or an `exp` of a large difference in the loss, or a learning rate that is too high, are the usual causes"))
    }
}

impl Context<'_> {
    /// All updates of a `train` node on this iteration's values.
    pub fn train(
        &mut self,
        (id, node): (NodeId, &Node),
        train: &Train,
        pass: &mut Pass,
    ) -> Result<()> {
        let graph = &self.job.graph;
        let index = train.model.0 as usize;
        let name = graph.models[index].name.clone();
        let optim = graph.models[index].optim.clone();
        let Some(optim) = optim else {
            return Err(
                Fault::new(format!("`{name}` has no `optim`, so it cannot be trained"))
                    .at(node.span),
            );
        };
        let lr = expr::eval(graph, optim.lr, &pass.env)?.as_f64()?;
        if !(lr.is_finite() && lr >= -ROUNDING) {
            let message = format!(
                "iteration {}: the learning rate of `{name}` is {lr:e}; it must be finite and at least 0",
                pass.iteration
            );
            return Err(Fault::code(NOT_FINITE, message)
                .at(graph.expr(optim.lr).span)
                .help("`max(…, 0)` keeps a schedule from becoming negative"));
        }
        let lr = lr.max(0.0);
        for forward in &train.forwards {
            let drawn = pass.rollouts.get(&forward.rollout);
            self.check_readable(
                forward,
                drawn.ok_or_else(|| missing(graph, forward.rollout))?,
            )?;
        }
        let mut updates: Vec<Update> = vec![];
        let mut skips = false;
        for epoch in 0..train.epochs {
            let key = [
                self.job.seed,
                philox::hash(&node.name),
                pass.iteration as u64,
                epoch as u64,
            ];
            let minibatches = minibatches::of_epoch(graph, train, pass, key)?;
            let total = train.epochs * minibatches.len();
            skips |= minibatches.is_empty();
            for minibatch in &minibatches {
                (self.emit)(Event::Progress {
                    iteration: pass.iteration,
                    call: node.name.clone(),
                    done: updates.len(),
                    total,
                });
                let (mut env, drawn) = pass.minibatch(graph, train, minibatch)?;
                if needed_rows::reads_nothing(graph, train, &env)? {
                    skips = true;
                    continue;
                }
                let held = self.copies.get_mut(self.copies.id(id)?)?;
                let Some(optimizer) = held.optimizer.as_mut() else {
                    continue;
                };
                held.model.recompute_above = self.sizes.recompute_above;
                let step = Step {
                    optimizer,
                    lr,
                    clip_norm: optim.clip_norm,
                };
                let model = &mut held.model;
                let done = measure(
                    graph,
                    train,
                    &mut env,
                    &drawn,
                    model,
                    self.sizes.pass_tokens,
                )
                .and_then(|measured| {
                    let grad_norm = self.changes.make(
                        self.watchdog.stop(),
                        (train.model, pass.iteration),
                        || {
                            let grad_norm = step.take(model);
                            Ok((grad_norm, grad_norm.is_finite()))
                        },
                    )?;
                    measured.with_norm(grad_norm, graph, train)
                });
                let done = match done.map_err(|f| at_iteration(f, pass.iteration).at(node.span)) {
                    Ok(done) => done,
                    Err(fault) => {
                        self.skip_update((id, &name), pass.iteration, fault)?;
                        continue;
                    }
                };
                if updates.is_empty()
                    && let Some(warning) = done.drift.and_then(|drift| drift.warning(graph, train))
                {
                    self.warn_once(warning);
                }
                updates.push(done);
            }
        }
        if skips && !is_paused(graph, &pass.env) {
            self.warn_once(nothing_left(graph, train).at(node.span));
        }
        let mean = |of: &dyn Fn(&Update) -> f64| {
            let finite: Vec<f64> = updates.iter().map(of).filter(|x| x.is_finite()).collect();
            finite.iter().sum::<f64>() / finite.len() as f64
        };
        let mut numbers: Vec<f64> = (0..train.metrics.len())
            .map(|i| mean(&|u| u.metrics[i]))
            .collect();
        numbers.extend([mean(&|u| u.loss), mean(&|u| u.grad_norm), lr]);
        numbers.push(mean(&|u| u.balance.unwrap_or(f64::NAN)));
        let skipped = self
            .skipped
            .get(&name)
            .into_iter()
            .flatten()
            .filter(|at| **at == pass.iteration)
            .count();
        numbers.push(if self.job.skip_non_finite > 0 {
            skipped as f64
        } else {
            f64::NAN
        });
        let drift = updates.first().and_then(|first| first.drift);
        numbers.push(drift.map_or(f64::NAN, |drift| drift.mean));
        pass.report_training(graph, train, &numbers);
        Ok(())
    }

    /// Drops an update whose loss or gradient is not finite, if `--skip-non-finite` allows one more. Otherwise the fault is returned.
    fn skip_update(
        &mut self,
        (id, name): (NodeId, &str),
        iteration: usize,
        mut fault: Fault,
    ) -> Result<()> {
        if fault.diagnostic.code != NOT_FINITE {
            return Err(fault);
        }
        let (skipped, allowed) = (
            self.skipped.entry(name.into()).or_default(),
            self.job.skip_non_finite,
        );
        if skipped.len() >= allowed {
            let way_out = format!(
                "`--skip-non-finite {}` skips this update, also on resuming",
                skipped.len() + 1
            );
            let help = fault.diagnostic.help.get_or_insert_default();
            *help = if help.is_empty() {
                way_out
            } else {
                format!("{help}. {way_out}")
            };
            return Err(fault);
        }
        skipped.push(iteration);
        fault.diagnostic.message += &format!(
            "; the update is skipped ({} of at most {allowed})",
            skipped.len()
        );
        let model = &mut self.copies.get_mut(self.copies.id(id)?)?.model;
        model.discard_gradient();
        if model.groups.all.place() == 0 {
            self.tell(fault);
        }
        Ok(())
    }
}

/// Whether a selection is empty whose condition asks for the iteration, or for one number of a state: that is a schedule.
fn is_paused(graph: &Graph, env: &Env) -> bool {
    let is_clock = |e: ExprRef| {
        matches!(graph.expr(e).op, Op::Iteration | Op::State(_)) && graph.expr(e).ty.axes.is_empty()
    };
    graph.exprs.iter().any(|expr| {
        matches!(expr.op, Op::Restrict(part) if env.shapes.length(part).is_ok_and(|n| n == 0))
            && graph.unfolded(expr.args[1]).into_iter().any(is_clock)
    })
}

/// A loss over rows of which none are left has no gradient, and a step of an optimizer would still move
/// the weights by its moments.
fn nothing_left(graph: &Graph, train: &Train) -> Fault {
    let name = &graph.model(train.model).name;
    Fault::new(format!(
        "no row is left for an update of `train {name}`, which is skipped"
    ))
    .help("a larger batch gives more rows to choose from; `count` of the condition, logged, shows how many are left")
}

fn at_iteration(mut fault: Fault, iteration: usize) -> Fault {
    fault.diagnostic.message = format!("iteration {iteration}: {}", fault.diagnostic.message);
    fault
}
