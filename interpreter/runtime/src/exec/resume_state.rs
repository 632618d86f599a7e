//! The resume state: all that a run needs to resume as if it had never ended.
//!
//! It is of the end of an iteration, complete or absent, and no layout is in it. `state.json` has the facts below; the tensors are
//! described in [`crate::model::io::stored_state`].

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use rlhf_data::Table;
use rlhf_lang::graph::{Graph, ModelId, NodeId, StateId};
use rlhf_plan::job::STATE;
use rlhf_plan::program::CopyId;
use serde::{Deserialize, Serialize};
use tch::{Kind, Tensor};

use super::context::Context;
use super::copies::Held;
use super::messages::Parcel;
use super::schedule::{Cursors, step_load};
use crate::fault::{Fault, Result};
use crate::model::io::stored_state::{LATE, MOMENTS, StoredState, WEIGHTS};
use crate::model::{Buffer, Model, ModelPart};
use crate::value::{Data, Value};

/// Changes when an older reader would go wrong.
const FORMAT_VERSION: u32 = 3;

/// The types of the tensors in a rollout's parcel, for those that are empty and so not stored.
const ROLLOUT_KINDS: [Kind; 4] = [Kind::Int64, Kind::Int64, Kind::Float, Kind::Int64];

/// Where a run begins.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Beginning {
    format_version: u32,
    /// The iteration after which it goes on; 0 for a new run.
    pub iteration: usize,
    /// Whether its evaluations have run.
    pub evaluated: bool,
    #[serde(flatten)]
    pub updates: Updates,
    /// Checksums of the data sets, in the order of the program.
    pub data: Vec<u32>,
    /// Checksums of the Python files of rewards and environments, by the names of these.
    #[serde(default)]
    pub scripts: BTreeMap<String, u32>,
    /// Fingerprints of the checkpoints that a resumed run reads, by model. Since format 3.
    #[serde(default)]
    pub weights: BTreeMap<String, u32>,
    /// States by name, as Rust writes numbers: reading gives the same bits. Those per row have spaces between.
    states: BTreeMap<String, String>,
    /// Where the step goes on in its data. Since format 2.
    #[serde(default)]
    pub cursors: Cursors,
    /// The ranks that wrote a shard. Since format 3.
    #[serde(default)]
    pub shards: Vec<usize>,
    /// The calls with `stale` whose rollouts of the next iteration are stored, by name. Late weights are stored for the others.
    /// Since format 3.
    #[serde(default)]
    rollouts: Vec<String>,
}

/// Counts of the trained models, by name.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Updates {
    /// Optimizer steps.
    updates: BTreeMap<String, i32>,
    /// The iteration of each update that was skipped because it was not finite. Since format 3.
    #[serde(default)]
    pub skipped: BTreeMap<String, Vec<usize>>,
}

/// The place of a run between two iterations, beside its models.
#[derive(Clone, Debug)]
pub struct Position {
    cursors: Cursors,
    states: HashMap<StateId, Value>,
}

impl Updates {
    /// Adds the counts of another rank.
    pub fn merge(&mut self, other: Updates) {
        self.updates.extend(other.updates);
        self.skipped.extend(other.skipped);
    }
}

impl Beginning {
    /// Reads where a run goes on; without a directory it is new.
    pub fn read(dir: Option<&str>, graph: &Graph) -> Result<Beginning> {
        let Some(dir) = dir else {
            return Ok(Beginning::default());
        };
        let path = Path::new(dir).join(STATE);
        let unreadable = |why: String| {
            Fault::new(format!("`{}` cannot be read: {why}", path.display()))
                .help("every machine of the run needs the run directory")
        };
        let text = std::fs::read_to_string(&path).map_err(|e| unreadable(e.to_string()))?;
        let mut read: Beginning =
            serde_json::from_str(&text).map_err(|e| unreadable(e.to_string()))?;
        if read.format_version == 1 {
            // Every iteration took one batch of one data set.
            read.cursors.extend(
                step_load(graph)
                    .map(|(data, batch)| (graph.data[data].name.clone(), read.iteration * batch)),
            );
        } else if !(2..=FORMAT_VERSION).contains(&read.format_version) {
            return Err(unreadable("another version of rlhf wrote it".into()));
        }
        Ok(read)
    }

    /// Whether a run that began here can save its state after an iteration. Format 1 has late adapters merged, so they cannot be
    /// saved again before they have followed the trained ones.
    pub fn can_be_followed_at(&self, iteration: usize) -> bool {
        self.format_version != 1 || iteration > self.iteration
    }
}

/// The name of a tensor of a stored rollout.
pub fn rollout_name(graph: &Graph, node: u32, index: usize) -> String {
    format!("next-rollout/{}/{index}", graph.dag.node(NodeId(node)).name)
}

impl Context<'_> {
    /// The place after the last iteration that this rank has finished.
    pub fn position(&self) -> Position {
        Position {
            cursors: self.cursors.clone(),
            states: self.states.clone(),
        }
    }

    /// The contents of `state.json` as far as this rank knows them. `rollouts` are the nodes whose next rollouts are stored.
    pub fn facts(
        &self,
        iteration: usize,
        position: &Position,
        rollouts: &[u32],
    ) -> Result<Beginning> {
        let graph = &self.job.graph;
        let mut updates = Updates::default();
        for (model, copy) in self.changed() {
            let name = &graph.model(model).name;
            if let Some(optimizer) = self
                .copies
                .get(copy)
                .ok()
                .and_then(|held| held.optimizer.as_ref())
            {
                updates.updates.insert(name.clone(), optimizer.steps());
                let skipped = self.skipped.get(name).into_iter().flatten();
                updates.skipped.insert(
                    name.clone(),
                    skipped.copied().filter(|at| *at <= iteration).collect(),
                );
            }
        }
        let states = graph.states.iter().enumerate().map(|(i, state)| {
            let text = position
                .states
                .get(&StateId(i as u32))
                .map(written)
                .transpose()?;
            Ok((state.name.clone(), text.unwrap_or_default()))
        });
        Ok(Beginning {
            format_version: FORMAT_VERSION,
            iteration,
            evaluated: self.is_evaluated(iteration),
            updates,
            cursors: position.cursors.clone(),
            data: self.tables.iter().map(Table::checksum).collect(),
            scripts: self.scripts.clone(),
            weights: self.weights.clone(),
            states: states.collect::<Result<_>>()?,
            shards: vec![],
            rollouts: rollouts
                .iter()
                .map(|node| graph.dag.node(NodeId(*node)).name.clone())
                .collect(),
        })
    }

    /// The calls that sample with late weights, by node, each with its copy.
    pub fn stale_calls(&self) -> Vec<(u32, CopyId)> {
        let calls = self
            .program
            .copy_of
            .iter()
            .map(|(node, copy)| (*node, *copy));
        calls
            .filter(|(_, copy)| self.program.copy(*copy).late)
            .collect()
    }

    /// One late copy of each model that has a call with `stale` beside those whose rollouts are `stored`. Late weights follow only
    /// after their last call, so that copy has not.
    pub fn late_copies(&self, stored: &[u32]) -> BTreeMap<ModelId, CopyId> {
        let calls = self
            .stale_calls()
            .into_iter()
            .filter(|(node, _)| !stored.contains(node));
        calls
            .map(|(_, copy)| (self.program.copy(copy).model, copy))
            .collect()
    }

    /// Whether a resume state has all weights of a model, so that its checkpoint's are not read for it.
    pub fn is_stored_whole(&self, model: ModelId) -> bool {
        self.job.graph.changes(model) && self.job.graph.model(model).lora.is_none()
    }

    /// The rollout of a call that the resume state has for an iteration, if this rank runs that call.
    pub fn stored_rollout(&self, iteration: usize, node: NodeId) -> Option<Parcel> {
        let parcel = self
            .stored_rollouts
            .get(&node.0)
            .filter(|_| iteration == self.beginning.iteration + 1)?;
        Some(parcel.iter().map(Tensor::shallow_clone).collect())
    }

    /// Opens the state that the run resumes from, if it does, and takes up all of it but the models.
    pub fn open_state(&mut self) -> Result<Option<StoredState>> {
        let Some(dir) = self.job.resume.as_deref().map(Path::new) else {
            return Ok(None);
        };
        self.compare_inputs()?;
        let graph = &self.job.graph;
        for (i, state) in graph.states.iter().enumerate() {
            let text = self.beginning.states.get(&state.name);
            let rows = state
                .per
                .map(|data| self.tables[data.0 as usize].rows() as i64);
            let value = text.and_then(|text| read_state(text, rows.as_slice()));
            let value = value.ok_or_else(|| match rows {
                Some(rows) => {
                    Fault::new(format!("`{}` was not stored for {rows} rows", state.name))
                        .at(state.span)
                        .help("a state per row resumes with the rows that the run began with")
                }
                None => self.lacking(&state.name),
            })?;
            self.states.insert(StateId(i as u32), value);
        }
        let stored = StoredState::open(dir, &self.beginning.shards)?;
        for node in self.resumed_rollouts() {
            if self.copies.part(self.copies.id(NodeId(node))?).is_some() {
                let tensor = |(index, kind)| {
                    Ok(stored
                        .vector(&rollout_name(graph, node, index))?
                        .unwrap_or(Tensor::empty([0], (kind, tch::Device::Cpu))))
                };
                self.stored_rollouts.insert(
                    node,
                    ROLLOUT_KINDS
                        .into_iter()
                        .enumerate()
                        .map(tensor)
                        .collect::<Result<_>>()?,
                );
            }
        }
        Ok(Some(stored))
    }

    /// Gives a copy what is stored of it. All its ranks take part. Copies that follow another get their weights before they are read.
    pub fn restore(
        &self,
        stored: &StoredState,
        (id, part): (CopyId, &ModelPart),
        held: &mut Held,
    ) -> Result<()> {
        let copy = self.program.copy(id);
        let (name, whole) = (
            &self.job.graph.model(copy.model).name,
            self.shape(copy.model),
        );
        let fill = |model: &Model, of: &str, buffer, numbers: &Tensor| {
            stored.fill((model, &whole), (name, of), buffer, numbers)
        };
        let Held {
            model,
            optimizer,
            average,
            interim,
        } = held;
        if copy.late
            && self
                .late_copies(&self.resumed_rollouts())
                .contains_key(&copy.model)
        {
            if self.beginning.format_version == 1 && model.adapters().is_some() {
                let merged = interim.insert(Model::blank(&whole, model.dtype(), part)?);
                return fill(merged, LATE, Buffer::Weights, merged.flat());
            }
            fill(model, LATE, Buffer::Weights, model.trained())?;
            model.after_step();
        } else if let Some(optimizer) = optimizer {
            let steps = self
                .beginning
                .updates
                .updates
                .get(name)
                .ok_or_else(|| self.lacking(name))?;
            optimizer.resume(model, *steps, |model, buffer, numbers| match buffer {
                Buffer::FirstMoment => fill(model, MOMENTS[0], buffer, numbers),
                Buffer::SecondMoment => fill(model, MOMENTS[1], buffer, numbers),
                _ => fill(model, WEIGHTS, buffer, numbers),
            })?;
        } else if let Some(average) = average {
            fill(
                model,
                WEIGHTS,
                Buffer::Ema,
                average.exact().unwrap_or(model.flat()),
            )?;
            if let Some(exact) = average.exact() {
                model.flat().shallow_clone().copy_(exact);
            }
        }
        Ok(())
    }

    /// The nodes whose rollouts the state that the run began with has.
    fn resumed_rollouts(&self) -> Vec<u32> {
        let is_stored = |node: &u32| {
            self.beginning
                .rollouts
                .contains(&self.job.graph.dag.node(NodeId(*node)).name)
        };
        self.stale_calls()
            .into_iter()
            .map(|(node, _)| node)
            .filter(is_stored)
            .collect()
    }

    fn lacking(&self, name: &str) -> Fault {
        Fault::new(format!(
            "`{}` has nothing of `{name}`",
            self.job.resume.as_deref().unwrap_or_default()
        ))
        .help("it is of another program; a new run can begin with the trained model instead")
    }
}

/// A state as text.
fn written(value: &Value) -> Result<String> {
    let word = |x: &f64| match value.data {
        Data::Bool(_) => (*x != 0.0).to_string(),
        _ => format!("{x:?}"),
    };
    Ok(value
        .numbers()?
        .iter()
        .map(word)
        .collect::<Vec<_>>()
        .join(" "))
}

fn read_state(text: &str, sizes: &[i64]) -> Option<Value> {
    let flags: Option<Vec<bool>> = text.split(' ').map(|word| word.parse().ok()).collect();
    let numbers: Option<Vec<f64>> = text.split(' ').map(|word| word.parse().ok()).collect();
    Some(match flags {
        Some(flags) => Value::bool(vec![], &Tensor::from_slice(&flags).f_reshape(sizes).ok()?),
        None => Value::num(
            vec![],
            &Tensor::from_slice(&numbers?).f_reshape(sizes).ok()?,
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_keep_every_bit() {
        for x in [0.1, 1.0 / 3.0, 5e-324, -1e300, 2.0] {
            let value = read_state(&written(&Value::scalar(x)).expect("a number"), &[]);
            let read = value.and_then(|v| v.as_f64().ok()).expect("a number");
            assert_eq!(read.to_bits(), f64::to_bits(x));
        }
        let flag = Value::bool(vec![], &Tensor::from(true));
        assert_eq!(written(&flag).expect("a flag"), "true");
        assert!(matches!(
            read_state("false", &[]).expect("a flag").data,
            Data::Bool(_)
        ));
    }
}
