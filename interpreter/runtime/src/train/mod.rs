//! Training and forward calls: minibatches, micro-batches, the loss and its gradient, optimizer steps and EMA updates.

mod averaged_metrics;
mod drift;
mod evidence;
mod forward;
mod local_loss;
mod loss;
mod loss_health;
mod merged_batch;
mod merged_forward;
pub(crate) mod metrics;
mod micro_batches;
mod minibatches;
mod model_changes;
mod needed;
mod outputs;
mod shares;
mod step;

use std::collections::BTreeMap;

use rlhf_graph::diag::Code;
use rlhf_graph::source::Span;
use rlhf_graph::{ExprRef, Graph, ModelId, Node, NodeId, Op, Train};
use rlhf_kernels::philox;
use rlhf_plan::coupling::Coupling;
use rlhf_plan::job::Event;

use crate::expr::{Env, Factors};
use crate::fault::{Fault, Result};
use crate::frame::Frame;
use crate::inspect::{self, InspectedBatch};
use crate::model::Model;
use crate::ranks::{LocalCopy, WeightCopies};
use crate::setup::Setup;
use crate::stop::Stop;
use crate::{events, expr};
pub use drift::Drift;
pub(crate) use drift::has_sampled_logp;
use evidence::Evidence;
pub(crate) use evidence::record_on_mesh;
pub(crate) use forward::{forward, rescore};
pub use loss::forward_backward;
use micro_batches::Batching;
pub(crate) use model_changes::ModelChanges;
pub(crate) use needed::responses_read;
pub use step::{OptimizerStep, RoutingMetrics, Update, update};

/// A schedule that ends at 0 may fall below it by this much through rounding.
const ROUNDING: f64 = 1e-15;

/// Makes all changes to this rank's models: optimizer steps and EMA updates.
pub(crate) struct Trainer<'a> {
    setup: &'a Setup<'a>,
    stop: &'a Stop,
    /// The record of the changes so far. Only this module adds to it.
    pub changes: ModelChanges,
    /// The iteration of each update that was skipped because it was not finite, by model.
    skipped: BTreeMap<String, Vec<usize>>,
    /// The drift over all iterations of this start, by model.
    total_drift: BTreeMap<ModelId, Drift>,
}

impl<'a> Trainer<'a> {
    /// `skipped` has the skipped updates of earlier starts.
    pub fn new(setup: &'a Setup, stop: &'a Stop, skipped: BTreeMap<String, Vec<usize>>) -> Self {
        Trainer { setup, stop, changes: ModelChanges::default(), skipped, total_drift: BTreeMap::new() }
    }

    /// The iterations of the skipped updates, by model.
    pub fn skipped(&self) -> &BTreeMap<String, Vec<usize>> {
        &self.skipped
    }

    /// Runs all updates of a `train` node on this iteration's values: its epochs, minibatch after minibatch.
    pub fn train(&mut self, node: &Node, train: &Train, local: &mut LocalCopy, frame: &mut Frame) -> Result<()> {
        let graph = self.setup.graph;
        let name = &graph.model(train.model).name;
        let Some(optim) = &graph.model(train.model).optim else {
            return Err(Fault::new(format!("`{name}` has no `optim`, so it cannot be trained")).at(node.span));
        };
        let lr = self.learning_rate(optim.lr, name, frame)?;
        self.check_rollouts(train, frame)?;

        let can_hide_nan = inspect::has_real_values(self.setup) && !inspect::masked_in_updates(graph, train).is_empty();
        let sizes = self.setup.sizes();
        let batching = Batching::training(&local.model, sizes.pass_tokens, sizes.ceilings, Coupling::of(graph, train));
        let factors =
            if needed::skips_responses(self.setup) { needed::factors_for(&local.model) } else { Factors::Ignored };

        let mut updates: Vec<Update> = vec![];
        let mut attempts = 0;
        let mut has_empty_minibatch = false;

        // Even without an update, other sections wait for the metrics below.
        let epochs = if frame.reads_unranked_failures(graph, node) { 0 } else { train.epochs };
        for epoch in 0..epochs {
            let key = [self.setup.job.seed, philox::hash(&node.name), frame.iteration as u64, epoch as u64];
            let minibatches = minibatches::of_epoch(graph, train, frame, key)?;
            let total = train.epochs * minibatches.len();
            has_empty_minibatch |= minibatches.is_empty();

            for minibatch in &minibatches {
                events::emit(Event::Progress {
                    iteration: frame.iteration,
                    call: node.name.clone(),
                    done: updates.len(),
                    total,
                });

                // An empty selection has no gradient, but Adam's momentum would still move the weights.
                let (mut env, rollouts) = minibatches::select(graph, train, frame, minibatch)?;
                if needed::reads_nothing(graph, train, &env)? {
                    has_empty_minibatch = true;
                    continue;
                }
                let Some(optimizer) = local.optimizer.as_mut() else {
                    continue;
                };

                local.model.recompute_above = sizes.recompute_above;
                let step = OptimizerStep { optimizer, lr, clip_norm: optim.clip_norm };
                let model = &mut local.model;
                let needed = needed::in_update(graph, train, &env, &rollouts, factors)?;
                let outcome = loss::accumulate_gradient(graph, train, &mut env, &rollouts, &needed, model, batching);
                attempts += 1;

                let evidence = Evidence {
                    setup: self.setup,
                    train,
                    frame,
                    rows: minibatch,
                    number: attempts,
                    env: &env,
                    needed: &needed,
                    can_hide_nan,
                };
                let Some(update) = self.check_and_step(outcome, step, model, &evidence, node.span)? else {
                    continue;
                };

                if updates.is_empty() {
                    self.warn_of_drift(&update, train, frame.iteration);
                }
                updates.push(update);
            }
        }

        if attempts == 0 && inspect::is_due(self.setup, frame.iteration) {
            let batch = InspectedBatch { frame, model: Some(train.model), update: None };
            record_on_mesh(self.setup, &batch, None, &local.model.groups)?;
        }
        if has_empty_minibatch && !is_paused(graph, &frame.env) {
            self.setup.warn_once(no_rows_warning(graph, train).at(node.span));
        }
        if local.model.groups.all.group_rank() == 0 {
            for (index, metric) in train.metrics.iter().enumerate() {
                if let Some(warning) = averaged_metrics::warning(train, index, &updates, frame.iteration) {
                    self.setup.warn_once_on_rank(format!("averaged {}", metric.name), warning);
                }
            }
        }

        let skipped = self.skipped_in(name, frame.iteration);
        let summary = metrics::summarize(graph, train, &updates, lr, skipped);
        metrics::record(graph, train, &summary, frame);
        Ok(())
    }

    /// EMA update: moves a frozen model towards the current weights of another.
    pub fn update_ema(
        &mut self,
        (id, model): (NodeId, ModelId),
        toward: ModelId,
        rate: ExprRef,
        copies: &mut WeightCopies,
        frame: &Frame,
    ) -> Result<()> {
        let graph = self.setup.graph;
        let span = graph.expr(rate).span;
        let rate = tch::no_grad(|| expr::eval(graph, rate, &frame.env))?.as_f64()?;
        if !(0.0..=1.0).contains(&rate) {
            let message = format!(
                "the EMA rate towards `{}` is {rate} at iteration {}",
                graph.model(toward).name,
                frame.iteration
            );
            return Err(Fault::new(message)
                .at(span)
                .help("0 leaves the model unchanged, 1 copies the other model's weights"));
        }

        if rate > 0.0 {
            let has_changed = true;
            let update = || tch::no_grad(|| copies.update_ema(id, rate)).map(|()| ((), has_changed));
            self.changes.make(self.stop, (model, frame.iteration), update)?;
        }
        Ok(())
    }

    /// Evaluates the learning rate `schedule` of the model `name`. R401 if it is negative or not finite.
    fn learning_rate(&self, schedule: ExprRef, name: &str, frame: &Frame) -> Result<f64> {
        let graph = self.setup.graph;
        let lr = expr::eval(graph, schedule, &frame.env)?.as_f64()?;
        if lr.is_finite() && lr >= -ROUNDING {
            return Ok(lr.max(0.0));
        }

        let message = format!(
            "iteration {}: the learning rate of `{name}` is {lr:e}; it must be finite and at least 0",
            frame.iteration
        );
        let fault = Fault::code(Code::NotFinite, message).at(graph.expr(schedule).span);
        let fault = inspect::explain_value(fault, graph, frame, schedule)?.fault;
        Err(fault.help("`max(…, 0)` keeps a schedule from becoming negative"))
    }

    /// Fails if a rollout is too long for the model, or has a token outside its vocabulary.
    fn check_rollouts(&self, train: &Train, frame: &Frame) -> Result<()> {
        for forward in &train.forwards {
            let rollout = frame.input(self.setup.graph, forward)?;
            let all = vec![true; rollout.infos.len()];
            self.setup.check_readable(forward, rollout.longest(&all), rollout.largest_token(&all))?;
        }
        Ok(())
    }

    /// Warns once if the log-probabilities in an iteration's first update are too far from those of sampling.
    fn warn_of_drift(&mut self, first_update: &Update, train: &Train, iteration: usize) {
        let total = self.total_drift.entry(train.model).or_default();
        if let Some(drift) = first_update.drift
            && let Some(warning) = drift.warning(total, self.setup.graph, train, iteration)
        {
            self.setup.warn_once(warning);
        }
    }

    /// The number of a model's non-finite updates in an iteration; `None` without `--skip-non-finite`.
    fn skipped_in(&self, name: &str, iteration: usize) -> Option<usize> {
        let iterations = self.skipped.get(name).into_iter().flatten();
        let count = iterations.filter(|skipped| **skipped == iteration).count();
        (self.setup.job.skip_non_finite > 0).then_some(count)
    }

    /// Checks the assertions of an update whose gradient is accumulated, records its batch if `--inspect` asks for it,
    /// and takes the optimizer step.
    ///
    /// If the loss or the gradient is not finite, the cause is explained. The update then fails, or is skipped under
    /// `--skip-non-finite`, in which case the result is none.
    fn check_and_step(
        &mut self,
        outcome: Result<Update>,
        step: OptimizerStep,
        model: &mut Model,
        evidence: &Evidence,
        span: Span,
    ) -> Result<Option<Update>> {
        let graph = self.setup.graph;
        let train = evidence.train;
        let iteration = evidence.frame.iteration;

        let has_outputs = outcome.as_ref().err().is_none_or(|fault| fault.diagnostic.code == Code::NotFinite);
        if has_outputs {
            evidence.check_assertions(model)?;
        }
        if outcome.is_ok() {
            evidence.warn_of_hidden_nan(&model.groups)?;
        }

        // The record comes before the step, since a loss over the vocabulary reads the LM head again.
        let is_inspected = evidence.number == 1 && inspect::is_due(self.setup, iteration);
        if is_inspected && outcome.is_ok() {
            evidence.record(model, None)?;
        }

        let applied = outcome.and_then(|update| {
            let grad_norm = self.changes.make(self.stop, (train.model, iteration), || {
                let grad_norm = step.apply(model);
                Ok((grad_norm, grad_norm.is_finite()))
            })?;
            update.with_norm(grad_norm, graph, train)
        });
        let mut fault = match applied.map_err(|fault| at_iteration(fault, iteration).at(span)) {
            Err(fault) if fault.diagnostic.code == Code::NotFinite => fault,
            applied => return applied.map(Some),
        };

        let name = &graph.model(train.model).name;
        if inspect::has_real_values(self.setup) {
            let update = evidence.on_holders(&model.groups)?;
            let failure =
                inspect::explain_update(fault.clone(), graph, evidence.frame, &update).unwrap_or(fault.into());

            // A run may skip many updates. The first is recorded, and the one that ends the run.
            let skipped = self.skipped.get(name).map_or(0, Vec::len);
            if is_inspected || skipped == 0 || skipped >= self.setup.job.skip_non_finite {
                evidence.record(model, Some(&failure))?;
            }
            fault = failure.fault;
        }
        self.skip_update((name, model), iteration, fault).map(|()| None)
    }

    /// Drops an update whose loss or gradient is not finite, if `--skip-non-finite` allows one more. Otherwise the fault is returned.
    fn skip_update(&mut self, (name, model): (&str, &mut Model), iteration: usize, mut fault: Fault) -> Result<()> {
        let skipped = self.skipped.entry(name.into()).or_default();
        let allowed = self.setup.job.skip_non_finite;
        if skipped.len() >= allowed {
            let remedy = format!("`--skip-non-finite {}` skips this update, also on resuming", skipped.len() + 1);
            let help = fault.diagnostic.help.get_or_insert_default();
            *help = if help.is_empty() { remedy } else { format!("{help}. {remedy}") };
            return Err(fault);
        }

        skipped.push(iteration);
        fault.diagnostic.message += &format!("; the update is skipped ({} of at most {allowed})", skipped.len());
        model.discard_gradient();
        if model.groups.all.group_rank() == 0 {
            events::emit(fault.warning());
        }
        Ok(())
    }
}

/// Whether an empty selection has a condition on the iteration or on a scalar state: then training pauses on purpose.
fn is_paused(graph: &Graph, env: &Env) -> bool {
    let depends_on_time =
        |e: ExprRef| matches!(graph.expr(e).op, Op::Iteration | Op::State(_)) && graph.expr(e).ty.axes.is_empty();
    graph.exprs.iter().any(|expr| {
        matches!(expr.op, Op::Restrict(part) if env.shapes.length(part).is_ok_and(|n| n == 0))
            && graph.unfolded(expr.args[1]).into_iter().any(depends_on_time)
    })
}

/// The warning for an update that is skipped because it has no rows.
fn no_rows_warning(graph: &Graph, train: &Train) -> Fault {
    let name = &graph.model(train.model).name;
    Fault::new(format!("no row is left for an update of `train {name}`, which is skipped")).help(
        "a larger batch gives more rows to choose from; log the `count` of the condition to see how many are left",
    )
}

fn at_iteration(mut fault: Fault, iteration: usize) -> Fault {
    fault.diagnostic.message = format!("iteration {iteration}: {}", fault.diagnostic.message);
    fault
}
