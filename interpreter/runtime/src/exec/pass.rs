//! What one iteration or one evaluation has computed so far.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use indexmap::IndexMap;
use rlhf_data::Table;
use rlhf_lang::graph::{
    AxisId, Forward, ForwardOutput, Graph, Metric, NodeId, RolloutId, StateId, Train, ValueId,
};
use rlhf_plan::job::Report;
use rlhf_text::Conversation;
use tch::Tensor;

use super::drift::OwnSamples;
use super::outputs::Places;
use super::rewards::{Ahead, Remarks};
use crate::batch::TokenBatch;
use crate::data;
use crate::episode::Episode;
use crate::expr::{self, Env};
use crate::fault::{Fault, Result};
use crate::value::Value;

/// Rows by their axis, in the order in which the program names the data sets.
pub type Batches = BTreeMap<AxisId, Vec<usize>>;

/// The values of one iteration or one evaluation.
pub struct Pass {
    /// Iteration, from 1; 0 before the first.
    pub iteration: usize,
    /// The round of a step with `rounds:`, from 0.
    pub round: usize,
    /// Rows of the data sets.
    pub rows: Batches,
    /// What has been computed.
    pub env: Env,
    /// What the next iteration begins with, by state.
    pub next: HashMap<StateId, Value>,
    /// Responses by rollout.
    pub rollouts: HashMap<RolloutId, Drawn>,
    /// Rewards that were called and whose results are not taken yet.
    pub scored: Ahead,
    /// What rewards have told beside their scores, by call.
    pub remarks: HashMap<NodeId, Remarks>,
    /// What was logged.
    pub metrics: IndexMap<String, Option<f64>>,
    /// What training reports beside the program's metrics; shown after them.
    pub late_metrics: IndexMap<String, Option<f64>>,
    /// Seconds by call.
    pub seconds: IndexMap<String, f64>,
    /// Tokens that were sampled.
    pub sampled_tokens: usize,
}

/// A rollout's tokens.
#[derive(Debug)]
pub struct Drawn {
    /// Which one.
    pub rollout: RolloutId,
    /// Prompts and responses.
    pub rows: TokenBatch,
    /// Log-probability of each token as sampled, f32 `[tokens]`; zeros for texts of the data.
    pub logp: Tensor,
    /// Ended by EOS or a stop string, one a response.
    pub finished: Vec<bool>,
    /// Decoded responses; of an episode, its last turn.
    pub texts: Vec<Arc<str>>,
    /// The prompt of each response as messages.
    pub asked: Vec<Conversation>,
    /// One per response, where they were played with an environment.
    pub episodes: Vec<Episode>,
}

impl Pass {
    /// Gives the values of a data set's columns at this pass's rows.
    pub fn load(
        &mut self,
        table: &Table,
        axis: AxisId,
        columns: &[(usize, ValueId)],
    ) -> Result<()> {
        let taken: Vec<usize> = columns.iter().map(|(column, _)| *column).collect();
        let values = data::values(table, &taken, axis, &self.rows[&axis])?;
        let named = columns.iter().map(|(_, value)| *value);
        self.env.values.extend(named.zip(values));
        Ok(())
    }

    /// Logs a scalar.
    pub fn report_metric(&mut self, graph: &Graph, metric: &Metric) -> Result<()> {
        let value = expr::eval(graph, metric.expr, &self.env).and_then(|v| v.as_f64());
        let value = value.map_err(|f| f.at(metric.span))?;
        self.metrics
            .insert(metric.name.clone(), value.is_finite().then_some(value));
        Ok(())
    }

    /// Reports what training has measured: the block's metrics, then loss, gradient norm, learning rate, MoE balance and
    /// drift, each NaN where it has no value. A balance without a value, such as that of a dense model, is left out.
    pub fn report_training(&mut self, graph: &Graph, train: &Train, numbers: &[f64]) {
        let finite = numbers.iter().map(|x| x.is_finite().then_some(*x));
        let mut named = measured(graph, train).into_iter().zip(finite);
        let own = named.by_ref().take(train.metrics.len());
        self.metrics.extend(own);
        let is_shown = |(name, value): &(String, Option<f64>)| {
            value.is_some()
                || ![".balance", ".skipped"]
                    .iter()
                    .any(|end| name.ends_with(end))
        };
        self.late_metrics.extend(named.filter(is_shown));
    }

    /// What [`Pass::report_training`] was told.
    pub fn trained(&self, graph: &Graph, train: &Train) -> Vec<f64> {
        let number = |name: String| {
            let found = self.metrics.get(&name).or(self.late_metrics.get(&name));
            found.copied().flatten().unwrap_or(f64::NAN)
        };
        measured(graph, train).into_iter().map(number).collect()
    }

    /// The numbers of the whole pass.
    pub fn finish(mut self, total_seconds: f64) -> Report {
        self.metrics.extend(self.late_metrics);
        Report {
            iteration: self.iteration,
            metrics: self.metrics,
            seconds: self.seconds,
            total_seconds,
            sampled_tokens: self.sampled_tokens,
            ..Report::default()
        }
    }

    /// The row of the data set at each place of an axis; none for an axis that is not one of rows.
    pub fn data_rows(&self, graph: &Graph, axis: AxisId) -> Result<Vec<usize>> {
        let origin = graph.origin(axis);
        let Some(rows) = self.rows.get(&origin) else {
            return Ok(vec![]);
        };
        Ok(self
            .env
            .shapes
            .positions(axis, origin)?
            .into_iter()
            .map(|r| rows[r])
            .collect())
    }

    /// The row of the data set that each prompt of a rollout comes from.
    pub fn prompt_rows(&self, graph: &Graph, rollout: RolloutId) -> Result<Vec<usize>> {
        let declared = graph.rollout(rollout);
        let shapes = &self.env.shapes;

        let beside = declared.over.map_or(Ok(1), |a| shapes.length(a))?;
        let rows = self.data_rows(graph, declared.rows)?.into_iter();
        Ok(rows.flat_map(|r| std::iter::repeat_n(r, beside)).collect())
    }

    /// The part of everything that a minibatch needs: values, and rollouts in the order of the
    /// training's forward passes. `rows` are positions in this pass; of a part of the rows the minibatch
    /// has those that are among them.
    pub fn minibatch(
        &self,
        graph: &Graph,
        train: &Train,
        rows: &Batches,
    ) -> Result<(Env, Vec<Drawn>)> {
        let shapes = &self.env.shapes;
        let (mut env, mut left) = (self.env.clone(), HashMap::new());
        for (axis, rows) in rows {
            env = env.restrict(*axis, rows)?;
            left.extend(shapes.within(*axis, rows));
        }
        let drawn = |forward: &Forward| {
            let whole = self
                .rollouts
                .get(&forward.rollout)
                .ok_or_else(|| missing(graph, forward.rollout))?;
            let axis = graph.rollout(forward.rollout).rows;
            // A row may have several prompts, which stay together.
            let each = whole.rows.prompts.len() / shapes.length(axis)?.max(1);
            let own = left
                .get(&axis)
                .ok_or_else(|| missing(graph, forward.rollout))?;
            let prompts: Vec<usize> = own.iter().flat_map(|r| r * each..(r + 1) * each).collect();
            whole.select(&prompts)
        };
        let parts = train
            .forwards
            .iter()
            .map(drawn)
            .collect::<Result<Vec<_>>>()?;
        Ok((env, parts))
    }
}

impl Drawn {
    /// The given prompts with all their responses, in that order.
    pub fn select(&self, prompts: &[usize]) -> Result<Drawn> {
        let responses: Vec<usize> = self.rows.responses_of(prompts).collect();
        self.with_rows(self.rollout, self.rows.select(prompts), &responses)
    }

    /// Some responses of this rollout as another rollout, in groups of `group`.
    pub fn pick(&self, rollout: RolloutId, responses: &[usize], group: usize) -> Result<Drawn> {
        let rows = self.rows.select_responses(responses, group);
        self.with_rows(rollout, rows, responses)
    }

    fn with_rows(
        &self,
        rollout: RolloutId,
        rows: TokenBatch,
        responses: &[usize],
    ) -> Result<Drawn> {
        let places = Places::of(&self.rows, responses.iter().copied())?;
        Ok(Drawn {
            rollout,
            rows,
            logp: places.among_these(ForwardOutput::Logp, &self.logp)?,
            finished: responses.iter().map(|r| self.finished[*r]).collect(),
            texts: responses.iter().map(|r| self.texts[*r].clone()).collect(),
            asked: responses
                .iter()
                .filter_map(|r| self.asked.get(*r))
                .cloned()
                .collect(),
            episodes: responses
                .iter()
                .filter_map(|r| self.episodes.get(*r))
                .cloned()
                .collect(),
        })
    }
}

/// The names of what training measures.
fn measured(graph: &Graph, train: &Train) -> Vec<String> {
    let model = &graph.model(train.model).name;
    let drift = OwnSamples::of(graph, train).map(|_| "drift");
    let late = ["loss", "grad_norm", "lr", "balance", "skipped"]
        .into_iter()
        .chain(drift)
        .map(|what| format!("{model}.{what}"));
    let own = train.metrics.iter().map(|m| m.name.clone());
    own.chain(late).collect()
}

/// The failure of reading a rollout that is not there.
pub fn missing(graph: &Graph, rollout: RolloutId) -> Fault {
    // The instruction order puts a rollout before its readers; a plan that does not is at fault.
    Fault::new(format!(
        "`{}` is read before it is sampled",
        graph.rollout(rollout).name
    ))
}
