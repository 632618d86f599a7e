//! The resume state: all that a run needs to resume as if it had never ended.
//!
//! A resume state describes the end of an iteration, is written atomically, and does not depend on the parallel layout.
//! `state.json` is a [`ResumeState`]; the tensors are described in [`crate::model::io::stored_state`].
//!
//! A call with `stale` samples with *late* weights, an older version than the one being trained. For such a call, the
//! state has either the rollout that it has already sampled for the next iteration, or the late weights with which to
//! sample it.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::path::Path;

use rlhf_base::save_index::SaveIndex;
use rlhf_data::{Split, Table};
use rlhf_formats::versions;
use rlhf_graph::{DataId, Graph, ModelId, NodeId, RewardColumns, StateId};
use rlhf_plan::inheritance::{Inheritance, RowReading};
use rlhf_plan::job::STATE;
use rlhf_plan::program::CopyId;
use serde::{Deserialize, Serialize};
use tch::Tensor;

use super::Saver;
use super::snapshot::TrainingState;
use crate::data::FoundRows;
use crate::fault::{Fault, Result};
use crate::frame::{PoolRows, QueuedBatch, WorstScores};
use crate::model::io::stored_state::{LATE, MOMENTS, StoredState, WEIGHTS};
use crate::model::{Buffer, Model, ModelPart};
use crate::ranks::{LocalCopy, WeightCopies};
use crate::setup::step_load;
use crate::value::{Data, Value};

/// The contents of `state.json`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ResumeState {
    format_version: u32,
    /// The iteration after which the run resumes; 0 for a new run.
    pub iteration: usize,
    /// Whether its evaluations have run.
    pub evaluated: bool,
    /// The iterations of the whole run. Since format 7.
    scheduled: Option<usize>,
    #[serde(flatten)]
    pub of_ranks: RankState,
    /// Checksums of the datasets, in the order of the program.
    pub data: Vec<u32>,
    /// The border of a held-out share. Since format 7.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub split: Option<Split>,
    /// In a mixture, each task has its own. They are stored by the names of their datasets.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub task_splits: BTreeMap<String, Split>,
    /// The undeclared columns that the stored identities of rows cover, by dataset. Since format 8.
    #[serde(default)]
    pub reward_columns: BTreeMap<String, RewardColumns>,
    /// A digest of the rows that the evaluations read. Since format 8.
    pub held_out: Option<u64>,
    /// Checksums of the Python files of rewards and environments, by the names of these. Since format 5 the manifest has them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub scripts: BTreeMap<String, u32>,
    /// Fingerprints of the checkpoints that a resumed run reads, by model. Since format 3.
    #[serde(default)]
    pub weights: BTreeMap<String, u32>,
    /// The seed of stochastic rounding. Runs that were stored without it used the seed of their job.
    pub rounding_seed: Option<u64>,
    /// By model: the tokens whose rows its `lora:` trains without listing them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub added_tokens: BTreeMap<String, Vec<u32>>,
    /// The states by name, as text that parses back to the same bits. The elements of a per-row state are separated by
    /// spaces.
    states: BTreeMap<String, String>,
    /// The position in the data. Since format 2.
    #[serde(default)]
    pub cursors: Cursors,
    /// Since format 9.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    left_out: LeftOutRows,
    /// Since format 4.
    #[serde(default)]
    queues: Queues,
    /// The ranks that had tensors to store. Since format 3.
    #[serde(default)]
    pub shards: Vec<usize>,
    /// The calls with `stale` whose rollouts of the next iteration are stored, by name. Late weights are stored for the others.
    /// Since format 3.
    #[serde(default)]
    rollouts: Vec<String>,
    /// The models without tensors in the state of a complete run. To extend it, the driver links their checkpoints into the state.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exported_models: Vec<String>,
    /// Present in the first state of a branch, which is its parent's in that state's format.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inheritance: Option<Inheritance>,
    /// The names of the items that [`ResumeState::discard`] has dropped, and whether it has dropped the responses in flight.
    #[serde(skip)]
    pub anew: BTreeSet<String>,
    #[serde(skip)]
    resamples: bool,
}

/// The part of the state that only some ranks know, by the name of a model or a call.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RankState {
    /// Optimizer steps.
    updates: BTreeMap<String, i32>,
    /// The iteration of each update that was skipped because it was not finite. Since format 3.
    #[serde(default)]
    pub skipped: BTreeMap<String, Vec<usize>>,
    #[serde(default)]
    worst_scores: WorstScores,
}

/// The state of a run between two iterations, apart from its models.
#[derive(Clone, Debug)]
pub struct Position {
    pub progress: DataProgress,
    pub queues: Queues,
    pub pools: BTreeMap<DataId, PoolRows>,
    /// The values of the program's `state`s.
    pub states: HashMap<StateId, Value>,
    /// Complete on the ranks that call the rewards.
    pub worst_scores: WorstScores,
}

/// The part of a [`Position`] that reading a batch changes.
#[derive(Clone, Debug, Default)]
pub struct DataProgress {
    pub cursors: Cursors,
    pub left_out: LeftOutRows,
}

/// Rows that the step has read in all epochs, whether it took or skipped them, by the name of their dataset.
pub type Cursors = BTreeMap<String, usize>;

/// The unusable rows that the step has met in a large dataset, by the name of that dataset.
pub type LeftOutRows = BTreeMap<String, FoundRows>;

/// The batches that were read ahead and not yet trained on, oldest first, by the name of their dataset.
pub type Queues = BTreeMap<String, VecDeque<QueuedBatch>>;

/// The stored responses of a call with `stale`.
pub enum StoredResponses {
    /// Three i64 vectors from each rank that wrote any: metadata as JSON, tokens with their log-probabilities, and MoE routing.
    Open(Vec<[Tensor; 3]>),
    /// Format 3, the rollout of the next iteration: twice each response's length plus 1 if it finished, the tokens, their
    /// log-probabilities, and the episodes as JSON.
    Whole([Tensor; 4]),
}

/// The contents of a resume state beside `state.json`.
pub struct Restored {
    /// Weights and moments, for [`Saver::restore`].
    pub tensors: StoredState,
    pub position: Position,
    /// The datasets whose rows have changed since the save.
    pub changed_data: Vec<DataId>,
    /// The responses of the calls with `stale` that this rank takes part in.
    pub responses: Vec<(NodeId, StoredResponses)>,
}

impl RankState {
    /// Adds the counts of another rank.
    pub fn merge(&mut self, other: RankState) {
        self.updates.extend(other.updates);
        self.skipped.extend(other.skipped);
        self.worst_scores.merge(other.worst_scores);
    }
}

impl ResumeState {
    /// Reads the state of a run that resumes; without a directory the run is new.
    pub fn read(dir: Option<&str>, graph: &Graph) -> Result<ResumeState> {
        let Some(dir) = dir else {
            return Ok(ResumeState::default());
        };

        let path = Path::new(dir).join(STATE);
        let unreadable = |reason: String| {
            Fault::new(format!("`{}` cannot be read: {reason}", path.display()))
                .help("every machine of the run needs the run directory")
        };
        let text = match SaveIndex::open(Path::new(dir))? {
            Some(index) => index.read(STATE)?,
            None => std::fs::read_to_string(&path).map_err(|e| unreadable(e.to_string()))?,
        };
        let mut state: ResumeState = serde_json::from_str(&text).map_err(|e| unreadable(e.to_string()))?;

        if state.format_version == 1 {
            // Every iteration took one batch of one dataset.
            if let Some((data, batch)) = step_load(graph) {
                let name = &graph.data[data].name;
                let batch = state.former_reading(name).map_or(batch, |former| former.batch);
                state.cursors.insert(name.clone(), state.iteration * batch);
            }
        } else if !(2..=versions::RESUME_STATE).contains(&state.format_version) {
            return Err(unreadable("another version of rlhf wrote it".into()));
        }
        if let Some(inheritance) = state.inheritance.clone() {
            state.discard(&inheritance);
        }
        Ok(state)
    }

    /// The parent's reading of a dataset, if this branch reads it differently.
    pub fn former_reading(&self, dataset: &str) -> Option<RowReading> {
        self.inheritance.as_ref()?.former_readings.get(dataset).copied()
    }

    /// Drops the parts that do not carry over.
    pub fn discard(&mut self, inheritance: &Inheritance) {
        self.anew.extend(inheritance.anew.iter().cloned());
        self.resamples |= inheritance.resamples;
        if inheritance.resamples {
            self.cursors = self.cursors.keys().map(|name| (name.clone(), self.cursor_before_queue(name))).collect();
            self.queues.clear();
        }
        // A branch may have other limits, so it counts only the rows that it meets itself.
        self.left_out.retain(|name, _| self.inheritance.is_none() && !inheritance.anew.contains(name));
        if inheritance.has_other_rewards {
            self.of_ranks.worst_scores = WorstScores::default();
        }
        self.cursors.retain(|name, _| !inheritance.anew.contains(name));
        self.weights.retain(|name, _| !inheritance.replaced_models.contains(name));
        self.split.take_if(|_| inheritance.splits_again);
        self.task_splits.retain(|_, _| !inheritance.splits_again);
    }

    /// Whether an earlier release wrote this state, whose epochs dropped the rows of an incomplete last batch.
    pub fn drops_tails(&self) -> bool {
        (1..versions::RESUME_STATE_WITH_TAILS).contains(&self.format_version)
    }

    /// Whether an earlier release wrote this state, which tells a task's position only as long as its rows stay the same.
    pub fn lacks_task_positions(&self) -> bool {
        self.format_version < versions::RESUME_STATE_WITH_TASK_POSITIONS
    }

    /// The number of batches that have been read of a dataset, if each iteration reads one.
    pub fn batches_read(&self, dataset: &str) -> usize {
        self.iteration + self.queues.get(dataset).map_or(0, VecDeque::len)
    }

    /// The cursor of a dataset before the batches that were read ahead.
    pub fn cursor_before_queue(&self, dataset: &str) -> usize {
        let cursor = self.cursors.get(dataset).copied().unwrap_or(0);
        self.queues.get(dataset).map_or(cursor, |queue| QueuedBatch::rewind(queue, cursor))
    }

    /// Whether a run that resumed from here can save its state after an iteration. Format 1 has late adapters merged, so they
    /// cannot be saved again before they are synced with the trained ones.
    pub fn can_save_state_at(&self, iteration: usize) -> bool {
        self.format_version != 1 || iteration > self.iteration
    }
}

/// The names of the vectors of [`StoredResponses::Open`].
pub fn response_vectors(graph: &Graph, node: NodeId, rank: usize) -> [String; 3] {
    ["index", "tokens", "routing"].map(|part| format!("open-responses/{}/{rank}/{part}", graph.dag.node(node).name))
}

impl Saver<'_> {
    /// The contents of `state.json` as far as this rank knows them. `rollouts` are the nodes whose next rollouts are stored.
    pub(super) fn resume_state(
        &self,
        iteration: usize,
        training: &TrainingState,
        rollouts: &[u32],
    ) -> Result<ResumeState> {
        let graph = self.setup.graph;
        let TrainingState { copies, position, .. } = training;
        let mut of_ranks = RankState { worst_scores: position.worst_scores.clone(), ..RankState::default() };
        for (model, copy) in self.setup.changed_models() {
            let name = &graph.model(model).name;
            if let Some(optimizer) = copies.get(copy).ok().and_then(|c| c.optimizer.as_ref()) {
                of_ranks.updates.insert(name.clone(), optimizer.steps());
                let skipped = training.skipped.get(name).into_iter().flatten();
                let skipped = skipped.copied().filter(|at| *at <= iteration).collect();
                of_ranks.skipped.insert(name.clone(), skipped);
            }
        }

        let states = graph.states.iter().enumerate().map(|(i, state)| {
            let value = position.states.get(&StateId(i as u32));
            let text = value.map(state_to_text).transpose()?;
            Ok((state.name.clone(), text.unwrap_or_default()))
        });

        let is_mixture = graph.mixture.is_some();
        let splits =
            || self.setup.tables.iter().filter_map(|table| Some((table.data().name.clone(), table.split.clone()?)));
        Ok(ResumeState {
            format_version: versions::RESUME_STATE,
            iteration,
            evaluated: self.is_evaluated(iteration),
            scheduled: Some(self.setup.end.get()),
            of_ranks,
            cursors: position.progress.cursors.clone(),
            left_out: position.progress.left_out.clone(),
            queues: position.queues.clone(),
            data: self.setup.tables.iter().map(Table::checksum).collect(),
            split: splits().find(|_| !is_mixture).map(|(_, split)| split),
            task_splits: splits().filter(|_| is_mixture).collect(),
            reward_columns: graph
                .data
                .iter()
                .map(|data| data.name.clone())
                .zip(self.setup.job.reward_columns.clone())
                .collect(),
            held_out: Some(self.setup.held_out_digest),
            weights: self.weights.clone(),
            rounding_seed: Some(self.setup.rounding_seed),
            added_tokens: self.setup.added_tokens.get().cloned().unwrap_or_default(),
            states: states.collect::<Result<_>>()?,
            rollouts: rollouts.iter().map(|node| graph.dag.node(NodeId(*node)).name.clone()).collect(),
            ..ResumeState::default()
        })
    }

    /// The late weights that a state must store, as one copy per model. They are needed for each call with `stale` that
    /// is not in `stored`, the nodes whose next rollouts are saved instead. A late copy is synced only after its last
    /// call, so it still has the old weights.
    pub(super) fn late_copies(&self, stored: &[u32]) -> BTreeMap<ModelId, CopyId> {
        let program = &self.setup.program;
        let calls = program.copy_of.keys().filter(|node| !stored.contains(node));
        calls.flat_map(|node| program.late_copies(*node)).map(|copy| (program.copy(copy).model, copy)).collect()
    }

    /// Loads the state that the run resumes from, if it does, apart from the models.
    pub fn load_resume_state(&self, copies: &WeightCopies) -> Result<Option<Restored>> {
        let Some(dir) = self.setup.job.resume.as_deref().map(Path::new) else {
            return Ok(None);
        };
        self.compare_inputs()?;
        let changed_data = self.changed_data();

        let mut states = HashMap::new();
        let graph = self.setup.graph;
        for (i, state) in graph.states.iter().enumerate().filter(|(_, state)| self.setup.inherits(&state.name)) {
            let text = self.resumed.states.get(&state.name);
            let former_rows = |data: DataId| {
                self.setup.moved_rows.get(&data).map_or(self.setup.tables[data.0 as usize].rows(), Vec::len)
            };
            let rows = state.per.map(|data| former_rows(data) as i64);
            let value = text.and_then(|text| state_from_text(text, rows.as_slice()));
            let value = value.ok_or_else(|| match rows {
                Some(rows) => Fault::new(format!("`{}` was not stored for {rows} rows", state.name))
                    .at(state.span)
                    .help("an earlier version saved it by position; resume once with the former rows, and edit them after that"),
                None => self.missing_state(&state.name),
            })?;
            states.insert(StateId(i as u32), value);
        }

        let stored = StoredState::open(dir, &self.resumed.shards)?;
        let mut responses = vec![];
        for node in graph.dag.order().filter(|id| graph.staleness(graph.dag.node(*id)).oldest > 0) {
            if copies.part(copies.id(node)?).is_some() && !self.resumed.resamples {
                responses.push((node, self.stored_responses(&stored, node)?));
            }
        }

        let pools = (0..graph.data.len() as u32).map(DataId).filter(|data| graph.pool(*data).is_some());
        let pools = pools
            .filter(|data| self.setup.inherits(&graph.data[data.0 as usize].name))
            .map(|data| Ok((data, super::pools::read(self.setup, data, &stored, &self.resumed.shards)?)))
            .collect::<Result<_>>()?;

        Ok(Some(Restored {
            tensors: stored,
            changed_data,
            position: Position {
                progress: DataProgress {
                    cursors: self.resumed.cursors.clone(),
                    left_out: self.resumed.left_out.clone(),
                },
                queues: self.resumed.queues.clone(),
                pools,
                states,
                worst_scores: self.resumed.of_ranks.worst_scores.clone(),
            },
            responses,
        }))
    }

    fn stored_responses(&self, stored: &StoredState, node: NodeId) -> Result<StoredResponses> {
        let graph = self.setup.graph;
        if self.resumed.format_version == 3 {
            let part = |index| stored.vector(&format!("next-rollout/{}/{index}", graph.dag.node(node).name));
            return Ok(StoredResponses::Whole([part(0)?, part(1)?, part(2)?, part(3)?]));
        }

        let of_rank = |rank: &usize| {
            let [index, tokens, routing] = response_vectors(graph, node, *rank);
            Ok([stored.vector(&index)?, stored.vector(&tokens)?, stored.vector(&routing)?])
        };
        self.resumed.shards.iter().map(of_rank).collect::<Result<_>>().map(StoredResponses::Open)
    }

    /// Fills a copy from the stored tensors. All its ranks take part. Copies that are synced from another are not stored.
    pub fn restore(&self, stored: &StoredState, id: CopyId, part: &ModelPart, local: &mut LocalCopy) -> Result<()> {
        let copy = self.setup.program.copy(id);
        let name = &self.setup.graph.model(copy.model).name;
        if !self.setup.inherits(name) {
            return Ok(());
        }

        let config = self.setup.model_shape(copy.model);
        let fill = |model: &Model, stored_name: &str, buffer, tensor: &Tensor| {
            stored.fill((model, &config), (name, stored_name), buffer, tensor)
        };

        let LocalCopy { model, optimizer, average, interim } = local;
        let has_late_weights = self.has_late_weights(copy.model);
        if copy.late {
            if self.resumed.format_version == 1 && has_late_weights && model.adapters().is_some() {
                let merged = interim.insert(Model::blank(&config, model.dtype(), part)?);
                return fill(merged, LATE, Buffer::Weights, merged.flat());
            }
            // If the rollouts were stored instead of the late weights, load the current weights. They sample any
            // further round that `rounds:` needs.
            let buffer = if has_late_weights { LATE } else { WEIGHTS };
            fill(model, buffer, Buffer::Weights, model.trained())?;
            model.after_step();
        } else if let Some(optimizer) = optimizer {
            let steps = self.resumed.of_ranks.updates.get(name);
            let steps = steps.ok_or_else(|| self.missing_state(name))?;
            optimizer.resume(model, *steps, |model, buffer, tensor| match buffer {
                Buffer::FirstMoment => fill(model, MOMENTS[0], buffer, tensor),
                Buffer::SecondMoment => fill(model, MOMENTS[1], buffer, tensor),
                _ => fill(model, WEIGHTS, buffer, tensor),
            })?;
        } else if let Some(average) = average {
            let weights = average.exact().unwrap_or(model.flat());
            fill(model, WEIGHTS, Buffer::Ema, weights)?;
            if let Some(exact) = average.exact() {
                model.flat().shallow_clone().copy_(exact);
            }
        }
        Ok(())
    }

    /// Whether the late copies of a model begin with its previous version. Otherwise they begin with the current one.
    pub fn has_late_weights(&self, model: ModelId) -> bool {
        let name = &self.setup.graph.model(model).name;
        self.setup.inherits(name)
            && !self.resumed.exported_models.contains(name)
            && self.late_copies(&self.resumed_rollouts()).contains_key(&model)
    }

    /// The nodes that take no late weights from the resumed state, because it has their rollouts or they sample anew.
    pub fn resumed_rollouts(&self) -> Vec<u32> {
        let name = |node: &u32| &self.setup.graph.dag.node(NodeId(*node)).name;
        let nodes = self.setup.stale_calls().into_iter().map(|(node, _)| node);
        nodes.filter(|node| self.resumed.resamples || self.resumed.rollouts.contains(name(node))).collect()
    }

    fn missing_state(&self, name: &str) -> Fault {
        Fault::new(format!("`{}` has no state for `{name}`", self.setup.job.resume.as_deref().unwrap_or_default()))
            .help("it belongs to another program; a new run can start from the trained model instead")
    }
}

/// A state as text.
fn state_to_text(value: &Value) -> Result<String> {
    let word = |x: &f64| match value.data {
        Data::Bool(_) => (*x != 0.0).to_string(),
        _ => format!("{x:?}"),
    };
    Ok(Vec::from_iter(value.numbers()?.iter().map(word)).join(" "))
}

fn state_from_text(text: &str, sizes: &[i64]) -> Option<Value> {
    let flags: Option<Vec<bool>> = text.split(' ').map(|word| word.parse().ok()).collect();
    let numbers: Option<Vec<f64>> = text.split(' ').map(|word| word.parse().ok()).collect();
    Some(match flags {
        Some(flags) => Value::bool(vec![], &Tensor::from_slice(&flags).f_reshape(sizes).ok()?),
        None => Value::num(vec![], &Tensor::from_slice(&numbers?).f_reshape(sizes).ok()?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_text_round_trips_exactly() {
        for x in [0.1, 1.0 / 3.0, 5e-324, -1e300, 2.0] {
            let value = state_from_text(&state_to_text(&Value::scalar(x)).expect("a number"), &[]);
            let read = value.and_then(|v| v.as_f64().ok()).expect("a number");
            assert_eq!(read.to_bits(), f64::to_bits(x));
        }
        let flag = Value::bool(vec![], &Tensor::from(true));
        assert_eq!(state_to_text(&flag).expect("a flag"), "true");
        assert!(matches!(state_from_text("false", &[]).expect("a flag").data, Data::Bool(_)));
    }
}
