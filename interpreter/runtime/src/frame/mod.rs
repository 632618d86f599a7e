//! The values of one iteration or evaluation: what the calls of a program read and write.

mod episode;
mod images;
mod pool;
mod prefixes;
mod response_index;
mod reward_info;
mod rollout;
mod weight_sync;
mod wire;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::rc::Rc;

use indexmap::IndexMap;
use rlhf_data::Table;
use rlhf_graph::{
    AxisId, DataId, ExprRef, Forward, Graph, Metric, ModelId, NodeId, RolloutId, Scope, StateId, ValueId,
};
use rlhf_plan::job::Report;
use rlhf_plan::micro_batch::Lengths;
use rlhf_plan::partition::Slot;
use rlhf_workers::reward::CallStream;
use serde::{Deserialize, Serialize};
use tch::Tensor;

use crate::data;
use crate::expr::{self, Env};
use crate::fault::{Fault, Result};
use crate::value::{Value, align, flat_indices, numel};
pub use episode::{Episode, EpisodeEnd, TurnOrigin};
pub use pool::{PoolRow, PoolRows, PooledResponse, Pools};
pub use response_index::{ResponseIndex, per_token};
pub use reward_info::{EarlyRewards, LOGGED_SAMPLES, RewardInfo, ScoredResponses, WorstScores};
pub use rollout::{LazyText, Response, ResponseInfo, Rollout, prompt_json};
pub use weight_sync::WeightSyncCost;
pub use wire::Contents;

/// Indices of data rows by their axis, in the order in which the program names the datasets.
pub type BatchRows = BTreeMap<AxisId, Vec<usize>>;

/// A batch whose rows were read before its iteration, so that its responses can begin early.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct QueuedBatch {
    /// The batch's number in the run, from 1. Without `rounds:` this is its iteration.
    pub number: usize,
    pub rows: Vec<usize>,
    /// The `iteration` and the states that its prompts see. The states are by index, as the bits of f64.
    pub iteration: usize,
    pub states: BTreeMap<u32, Vec<u64>>,
    /// `reached[i]` is the iteration in which the batch was at position `i` of the queue. Position 0 is the front.
    pub reached: Vec<usize>,
    /// The dataset's cursor before the batch was read. Since format 7.
    #[serde(default)]
    pub cursor: Option<usize>,
}

impl QueuedBatch {
    /// The dataset's `cursor` as it was before a queue was read.
    pub fn rewind(queue: &VecDeque<QueuedBatch>, cursor: usize) -> usize {
        let queued_rows = queue.iter().map(|batch| batch.rows.len()).sum();
        queue.front().and_then(|oldest| oldest.cursor).unwrap_or(cursor.saturating_sub(queued_rows))
    }
}

/// The values of one iteration or one evaluation.
#[derive(Default)]
pub struct Frame {
    /// Iteration, from 1; 0 before the first.
    pub iteration: usize,
    /// The round of a step with `rounds:`, from 0.
    pub round: usize,
    /// The rows that the earlier rounds of this iteration have read.
    pub earlier_rows: BTreeSet<usize>,
    /// Set only in the frame that joins the rounds of `rounds:`: the slot that each response had in its round. A slot
    /// determines which rank holds a response.
    pub joined_slots: HashMap<RolloutId, Vec<Slot>>,
    /// Rows of the datasets.
    pub rows: BatchRows,
    /// For each row axis that `stale:` reads ahead: this frame's batch, then the following ones.
    pub lookahead: BTreeMap<AxisId, Rc<[(QueuedBatch, Frame)]>>,
    /// The bindings that prompts read, with the values that they had when `stale:` queued the batch. These override the
    /// values that this iteration computes.
    pub read_ahead: HashMap<ValueId, Value>,
    /// The program's values so far.
    pub env: Env,
    /// The forward nodes whose outputs have placeholders, for responses that nothing reads.
    pub partial_calls: BTreeSet<NodeId>,
    /// The local nodes of an evaluation that have run early, since an earlier evaluation has sampled its responses.
    pub prepared: Vec<NodeId>,
    /// The states of the next iteration.
    pub next: HashMap<StateId, Value>,
    /// The batches of pools by their axis, and the rows that pools gain.
    pub pool_rows: HashMap<AxisId, Vec<Rc<PoolRow>>>,
    pub appended: Vec<(DataId, Vec<PoolRow>)>,
    /// Responses by rollout.
    pub rollouts: HashMap<RolloutId, Rollout>,
    /// Rollouts in the tokens of the reward models that score them.
    pub rendered: HashMap<(ModelId, RolloutId), Rollout>,
    /// The calls of rewards that began while their responses were sampled, by node.
    pub streamed_rewards: HashMap<NodeId, CallStream>,
    /// Rewards that were called early, and whose nodes have not run yet.
    pub early_rewards: EarlyRewards,
    /// Metrics and extra data of rewards, by node.
    pub reward_info: HashMap<NodeId, RewardInfo>,
    /// The worst scores of the iterations before this one.
    pub earlier_worst: WorstScores,
    /// The recorded reward of each response, by rollout. It is filled in with the metrics.
    pub rewards: HashMap<RolloutId, Vec<f64>>,
    /// The program's metrics.
    pub metrics: IndexMap<String, Option<f64>>,
    /// Built-in metrics of training and rewards; shown after the program's.
    pub late_metrics: IndexMap<String, Option<f64>>,
    /// Seconds by call.
    pub seconds: IndexMap<String, f64>,
    /// The weight syncs with inference servers, each with the name of its call.
    pub weight_syncs: Vec<(String, WeightSyncCost)>,
    /// Tokens that were sampled.
    pub sampled_tokens: usize,
    /// Response tokens of `answer` calls.
    pub answer_tokens: u64,
}

impl Frame {
    /// Loads a dataset's columns at this frame's rows.
    pub fn load(&mut self, (graph, table): (&Graph, &Table), axis: AxisId, columns: &[(usize, ValueId)]) -> Result<()> {
        if self.pool_rows.contains_key(&axis) {
            return self.load_pooled(graph, axis, columns);
        }
        let indices: Vec<usize> = columns.iter().map(|(column, _)| *column).collect();
        let values = data::values(table, &indices, axis, &self.rows[&axis])?;
        let value_ids = columns.iter().map(|(_, value)| *value);
        self.env.values.extend(value_ids.zip(values));
        Ok(())
    }

    /// The values and rollouts at some `positions` of the row axes.
    pub fn select(&self, graph: &Graph, positions: &BatchRows) -> Result<Frame> {
        self.select_with(graph, positions, |_| true)
    }

    /// [`Frame::select`] with only the rollouts that are needed.
    pub fn select_with(
        &self,
        graph: &Graph,
        positions: &BatchRows,
        is_needed: impl Fn(RolloutId) -> bool,
    ) -> Result<Frame> {
        let shapes = &self.env.shapes;
        let mut part =
            Frame { iteration: self.iteration, rows: self.rows.clone(), env: self.env.clone(), ..Frame::default() };
        let mut kept = HashMap::new();
        for (axis, positions) in positions {
            part.env = part.env.restrict(*axis, positions)?;
            part.rows.insert(*axis, positions.iter().map(|position| self.rows[axis][*position]).collect());
            kept.extend(shapes.within(*axis, positions));
        }

        let select = |id: RolloutId, whole: &Rollout| -> Result<Rollout> {
            let axis = graph.rollout(id).rows;
            let Some(rows) = kept.get(&axis) else {
                return Ok(whole.clone());
            };
            // A row may have several prompts, which stay together.
            let per_row = whole.prompts() / shapes.length(axis)?.max(1);
            Ok(whole.select(&Vec::from_iter(rows.iter().flat_map(|row| row * per_row..(row + 1) * per_row))))
        };
        for (id, whole) in self.rollouts.iter().filter(|(id, _)| is_needed(**id)) {
            part.rollouts.insert(*id, select(*id, whole)?);
        }
        for (key, whole) in self.rendered.iter().filter(|((_, id), _)| is_needed(*id)) {
            part.rendered.insert(*key, select(key.1, whole)?);
        }
        Ok(part)
    }

    /// Logs a scalar.
    pub fn report_metric(&mut self, graph: &Graph, metric: &Metric) -> Result<()> {
        let value = expr::eval(graph, metric.expr, &self.env).and_then(|v| v.as_f64());
        let value = value.map_err(|f| f.at(metric.span))?;
        self.metrics.insert(metric.name.clone(), value.is_finite().then_some(value));
        Ok(())
    }

    /// Evaluates the rewards that the compiler has recorded for the step or an evaluation. Collective over the section.
    pub fn read_rewards(&mut self, graph: &Graph, scope: Scope) -> Result<()> {
        for reward in graph.rewards_in(scope).filter(|reward| self.env.knows(graph, reward.expr)) {
            self.rewards.insert(reward.rollout, expr::eval(graph, reward.expr, &self.env)?.numbers()?);
        }
        Ok(())
    }

    /// The report of this frame, without its total time.
    pub fn report(&self) -> Report {
        let metrics = self.metrics.iter().chain(&self.late_metrics);
        Report {
            iteration: self.iteration,
            metrics: metrics.map(|(name, x)| (name.clone(), *x)).collect(),
            seconds: self.seconds.clone(),
            sampled_tokens: self.sampled_tokens,
            answer_tokens: self.answer_tokens,
            engine_bytes: self.weight_syncs.iter().map(|(_, cost)| cost.bytes).sum(),
            ..Report::default()
        }
    }

    /// The data row at each position of an axis; empty for an axis that is not one of rows.
    pub fn data_rows(&self, graph: &Graph, axis: AxisId) -> Result<Vec<usize>> {
        let origin = graph.origin(axis);
        let Some(rows) = self.rows.get(&origin) else {
            return Ok(vec![]);
        };
        let positions = self.env.shapes.positions(axis, origin)?;
        Ok(positions.into_iter().map(|r| rows[r]).collect())
    }

    /// The row of the dataset that each prompt of a rollout comes from.
    pub fn prompt_rows(&self, graph: &Graph, rollout: RolloutId) -> Result<Vec<usize>> {
        let declared = graph.rollout(rollout);
        let shapes = &self.env.shapes;
        let prompts_per_row = numel(&declared.over, shapes)?;
        let rows = self.data_rows(graph, declared.rows)?.into_iter();
        Ok(rows.flat_map(|r| std::iter::repeat_n(r, prompts_per_row)).collect())
    }

    /// The tokens of a rollout that has been sampled.
    pub fn rollout(&self, graph: &Graph, id: RolloutId) -> Result<&Rollout> {
        self.rollouts.get(&id).ok_or_else(|| missing(graph, id))
    }

    /// The rollout of a forward call, in the tokens that its model reads.
    pub fn input(&self, graph: &Graph, forward: &Forward) -> Result<&Rollout> {
        self.rendered.get(&(forward.model, forward.rollout)).map_or_else(|| self.rollout(graph, forward.rollout), Ok)
    }

    /// Responses per prompt of a rollout.
    pub fn group_size(&self, graph: &Graph, rollout: RolloutId) -> Result<usize> {
        let group = graph.rollout(rollout).group;
        group.map_or(Ok(1), |axis| self.env.shapes.length(axis))
    }

    /// Broadcasts the indices of a rollout's responses over `axes`, and returns them flat. For a rollout over `[B]`
    /// with two rows, and `axes` of `[B, G]` with groups of three, that is `[0, 0, 0, 1, 1, 1]`.
    ///
    /// `axes[0]` must be the rollout's row axis, or a selection of it.
    pub fn response_indices(&self, graph: &Graph, rollout: RolloutId, axes: &[AxisId]) -> Result<Vec<usize>> {
        let shapes = &self.env.shapes;
        let mut rollout_axes = graph.rollout(rollout).axes();
        let positions = Vec::from_iter(shapes.positions(axes[0], rollout_axes[0])?.into_iter().map(|row| row as i64));
        let indices = flat_indices(&rollout_axes, shapes)?.f_index_select(0, &Tensor::f_from_slice(&positions)?)?;
        rollout_axes[0] = axes[0];
        let aligned = align(&Value::num(rollout_axes, &indices), axes, shapes)?;
        Ok(aligned.numbers()?.into_iter().map(|index| index as usize).collect())
    }

    /// Evaluates an expression for each prompt of a rollout: broadcast over its rows and the axes beside them.
    pub fn per_prompt(&self, graph: &Graph, e: ExprRef, rollout: RolloutId) -> Result<Value> {
        self.over_prompts(graph, &tch::no_grad(|| expr::eval(graph, e, &self.env))?, rollout)
    }

    /// Broadcasts a value to the prompts of a rollout.
    pub fn over_prompts(&self, graph: &Graph, value: &Value, rollout: RolloutId) -> Result<Value> {
        let declared = graph.rollout(rollout);
        let axes: Vec<_> = std::iter::once(declared.rows).chain(declared.over.iter().copied()).collect();
        align(value, &axes, &self.env.shapes)
    }
}

/// The failure of reading a rollout that is not there.
pub fn missing(graph: &Graph, rollout: RolloutId) -> Fault {
    // The instruction order puts a rollout before its readers; a plan that does not is at fault.
    Fault::internal(format!("`{}` is read before it is sampled", graph.rollout(rollout).name))
}
