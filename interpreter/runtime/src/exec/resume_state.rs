//! What a run needs to go on later as if it had never ended: exact weights, moments, states, and the iteration.
//!
//! It is kept apart from the checkpoints that people load, complete or not at all, and is of the end of an iteration. No
//! layout is in it, so that a run can go on under another plan.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use rlhf_inputs::rows::Table;
use rlhf_lang::graph::{Graph, ModelId, StateId};
use rlhf_plan::job::{JOB, Job, RESUME};
use rlhf_plan::program::CopyId;
use serde::{Deserialize, Serialize};
use tch::Tensor;

use super::context::Context;
use super::copies::Held;
use super::export;
use super::lost_ranks::guarded;
use super::messages::Topic;
use super::schedule::{Cursors, step_load};
use crate::fault::{Fault, Result};
use crate::model::optimizer_state::{self, ADAPTERS, LATE_ADAPTERS};
use crate::model::{Buffer, Model, Part};
use crate::value::{Data, Value};

/// Changes when an older reader would go wrong.
const FORMAT_VERSION: u32 = 2;
/// The file with everything but tensors.
const FACTS: &str = "state.json";

/// Where a run begins.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Beginning {
    format_version: u32,
    /// The iteration after which it goes on; 0 for a new run.
    pub iteration: usize,
    /// Whether its evaluations have run.
    pub evaluated: bool,
    /// Updates of each trained model, by name.
    updates: BTreeMap<String, i32>,
    /// Checksums of the data sets, in the order of the program.
    data: Vec<u32>,
    /// Checksums of the Python files of rewards and environments, by the names of these.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    scripts: BTreeMap<String, u32>,
    /// States by name, as Rust writes numbers: reading gives the same bits. Those per row have spaces between.
    states: BTreeMap<String, String>,
    /// Where the step goes on in its data. Since format 2.
    #[serde(default)]
    pub cursors: Cursors,
}

/// Something that is stored as a model of its own.
#[derive(Clone, Copy)]
struct Piece {
    model: ModelId,
    copy: CopyId,
    buffer: Buffer,
    name: &'static str,
}

/// What a model's pieces are called.
const EXACT: &str = "weights";
const MOMENTS: [&str; 2] = ["first", "second"];
const LATE: &str = "late";

impl Beginning {
    /// Reads where a run goes on; without a directory it is new.
    pub fn read(dir: Option<&str>, graph: &Graph) -> Result<Beginning> {
        let Some(dir) = dir else {
            return Ok(Beginning::default());
        };
        let path = Path::new(dir).join(FACTS);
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
        } else if read.format_version != FORMAT_VERSION {
            return Err(unreadable("another version of rlhf wrote it".into()));
        }
        Ok(read)
    }
}

impl Context<'_> {
    /// Keeps what the run needs to go on after an iteration. All ranks take part; rank 0 writes.
    pub fn keep(&mut self, iteration: usize) -> Result<()> {
        if self.beginning.format_version == 1 && iteration == self.beginning.iteration {
            // It is kept already, and its late weights cannot be told as adapters.
            return Ok(());
        }
        let facts = self.facts(iteration)?;
        // What is sent has to be taken, whatever becomes of the files.
        let mut gathered = false;
        let record = self.record.take();
        let kept = match &record {
            Some(record) => record.checkpoint(RESUME, |dir| {
                gathered = true;
                self.gather(Some(dir))?;
                export::write_json(
                    &dir.join(JOB),
                    &Job {
                        pass_tokens: self.sizes.pass_tokens,
                        ..self.job.clone()
                    },
                )?;
                export::write_json(&dir.join(FACTS), &facts)
            }),
            None => Ok(PathBuf::new()),
        };
        self.record = record;
        if !gathered {
            self.gather(None)?;
        }
        kept.map(drop)
    }

    /// Takes up what was kept, when all models are loaded.
    pub fn take_up(&mut self) -> Result<()> {
        let Some(dir) = &self.job.resume else {
            return Ok(());
        };
        self.compare_data();
        let dir = Path::new(dir);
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
                None => lacking(dir, &state.name),
            })?;
            self.states.insert(StateId(i as u32), value);
        }
        for piece in self.pieces() {
            if piece.name == LATE {
                self.take_late(dir, &piece)?;
            }
        }
        for (model, copy) in self.changed() {
            if self.copies.get(copy).is_ok() {
                self.take_changed(dir, model, copy)?;
            }
        }
        Ok(())
    }

    /// Warns of data sets that have other rows than before, and of rewards with other code.
    fn compare_data(&mut self) {
        let tables = self.job.graph.data.iter().zip(&self.tables);
        let compared = tables.zip(&self.beginning.data);
        let changed = compared.filter(|((_, table), before)| table.checksum() != **before);
        let changed: Vec<_> = changed.map(|((data, _), _)| data).collect();
        for data in changed {
            let message = format!("`{}` has changed since the run read it", data.path);
            self.warn(Fault::new(message).at(data.path_span).help(
                "the run resumes with the rows as they are now; its numbers are not those of a run that never ended",
            ));
        }
        for reward in &self.job.graph.rewards {
            let checksums = self
                .scripts
                .get(&reward.name)
                .zip(self.beginning.scripts.get(&reward.name));
            if checksums.is_some_and(|(now, before)| now != before) {
                let message = format!(
                    "the Python file of `{}` has changed since the run read it",
                    reward.name
                );
                self.warn(Fault::new(message).at(reward.span).help(
                    "the run resumes with the code as it is now, so its rewards may mean something else from here on",
                ));
            }
        }
    }

    /// The weights that a rollout with `stale` reads next, in every layout.
    fn take_late(&mut self, dir: &Path, piece: &Piece) -> Result<()> {
        let parts = self.copies.parts();
        let own = parts.filter(|(id, _)| {
            let copy = self.program.copy(*id);
            copy.late && copy.model == piece.model
        });
        let own: Vec<(CopyId, Part)> = own.map(|(id, part)| (id, part.clone())).collect();
        let declared = self.job.graph.model(piece.model);
        for (id, part) in own {
            if declared.lora.is_none() {
                let stored = self.stored(dir, piece, id, &part)?;
                self.copies.get_mut(id)?.model.copy_from(&stored);
            } else if self.beginning.format_version == 1 {
                let mut merged = self.stored(dir, piece, id, &part)?;
                merged.place(part.device, true);
                self.copies.get_mut(id)?.interim = Some(merged);
            } else {
                let path = dir.join(&declared.name).join(LATE_ADAPTERS);
                optimizer_state::restore_adapted(&path, &mut self.copies.get_mut(id)?.model, None)?;
            }
        }
        Ok(())
    }

    fn take_changed(&mut self, dir: &Path, model: ModelId, copy: CopyId) -> Result<()> {
        let name = &self.job.graph.model(model).name;
        let updates = self.beginning.updates.get(name).copied();
        if self.copies.get(copy)?.model.adapters().is_some() {
            let held = self.copies.get_mut(copy)?;
            let optimizer = held.optimizer.as_mut();
            let optimizer = optimizer.zip(updates).ok_or_else(|| lacking(dir, name))?;
            return optimizer_state::restore_adapted(
                &dir.join(name).join(ADAPTERS),
                &mut held.model,
                Some(optimizer),
            );
        }
        let parts = self.copies.parts().find(|(id, _)| *id == copy);
        let Some((_, part)) = parts.map(|(id, part)| (id, part.clone())) else {
            return Ok(());
        };
        let read = |context: &Self, wanted: &str| {
            let pieces = context.pieces();
            let piece = pieces.iter().find(|p| p.model == model && p.name == wanted);
            let piece = piece.ok_or_else(|| lacking(dir, name))?;
            context.stored(dir, piece, copy, &part)
        };
        let exact = read(self, EXACT)?;
        let moments = match self.copies.get(copy)?.optimizer {
            Some(_) => Some((read(self, MOMENTS[0])?.own(), read(self, MOMENTS[1])?.own())),
            None => None,
        };
        let held = self.copies.get_mut(copy)?;
        held.model.copy_from(&exact);
        if let Some(average) = &mut held.average {
            average.resume(exact.flat());
        }
        if let (Some(optimizer), Some((first, second))) = (&mut held.optimizer, &moments) {
            let updates = updates.ok_or_else(|| lacking(dir, name))?;
            optimizer.resume(updates, [first, second], Some(&exact.own()));
        }
        Ok(())
    }

    /// This rank's part of what is stored of a model.
    fn stored(&self, dir: &Path, piece: &Piece, copy: CopyId, part: &Part) -> Result<Model> {
        let name = &self.job.graph.model(piece.model).name;
        let dtype = self.copies.dtype_of(copy, piece.buffer);
        let part = Part {
            device: tch::Device::Cpu,
            ..part.clone()
        };
        let dir = dir.join(name).join(piece.name);
        Model::reread(&dir, &self.shape(piece.model), dtype, &part)
    }

    /// Everything but tensors, on rank 0. All ranks take part.
    fn facts(&mut self, iteration: usize) -> Result<Beginning> {
        let graph = &self.job.graph;
        let mut updates = BTreeMap::new();
        for (model, copy) in self.changed() {
            let steps = |held: &Held| {
                held.optimizer
                    .iter()
                    .map(|optimizer| Tensor::from_slice(&[i64::from(optimizer.steps())]))
                    .collect()
            };
            let steps = self.of_first(copy, steps)?;
            if let Some(steps) = steps.iter().flatten().next() {
                updates.insert(
                    graph.model(model).name.clone(),
                    steps.int64_value(&[0]) as i32,
                );
            }
        }
        let states = graph.states.iter().enumerate().map(|(i, state)| {
            let value = self.states.get(&StateId(i as u32));
            let text = value.map(written).transpose()?;
            Ok((state.name.clone(), text.unwrap_or_default()))
        });
        Ok(Beginning {
            format_version: FORMAT_VERSION,
            iteration,
            evaluated: self.evaluated == Some(iteration),
            updates,
            cursors: self.cursors.clone(),
            data: self.tables.iter().map(Table::checksum).collect(),
            scripts: self.scripts.clone(),
            states: states.collect::<Result<_>>()?,
        })
    }

    /// Everything that is stored as a model, in an order that all ranks know.
    fn pieces(&self) -> Vec<Piece> {
        let graph = &self.job.graph;
        let mut pieces = vec![];
        for (model, copy) in self.changed() {
            let declared = graph.model(model);
            if declared.lora.is_some() {
                continue;
            }
            let trained = declared.optim.is_some();
            let mut add = |buffer, name| {
                pieces.push(Piece {
                    model,
                    copy,
                    buffer,
                    name,
                });
            };
            add(self.copies.exact(copy, trained), EXACT);
            if trained {
                add(Buffer::First, MOMENTS[0]);
                add(Buffer::Second, MOMENTS[1]);
            }
        }
        for (copy, of) in (0..).map(CopyId).zip(&self.program.copies) {
            let known = |p: &Piece| p.name == LATE && p.model == of.model;
            if of.late && !pieces.iter().any(known) {
                pieces.push(Piece {
                    model: of.model,
                    copy,
                    buffer: Buffer::Weights,
                    name: LATE,
                });
            }
        }
        pieces
    }

    /// Brings every piece to rank 0, which writes it into a directory if there is one.
    fn gather(&mut self, dir: Option<&Path>) -> Result<()> {
        let mut failure = None;
        let mut write = |write: &dyn Fn(&Path) -> Result<()>| {
            if let (Some(dir), None) = (dir, &failure) {
                failure = guarded(|| write(dir)).err();
            }
        };
        let is_adapted = |model: ModelId| self.job.graph.model(model).lora.is_some();
        let (late, pieces): (Vec<Piece>, Vec<Piece>) = self
            .pieces()
            .into_iter()
            .partition(|piece| is_adapted(piece.model));
        let trained = self
            .changed()
            .into_iter()
            .filter(|(model, _)| is_adapted(*model))
            .map(|(model, copy)| (model, copy, ADAPTERS));
        let adapters: Vec<_> = trained
            .chain(
                late.iter()
                    .map(|piece| (piece.model, piece.copy, LATE_ADAPTERS)),
            )
            .collect();
        for piece in pieces {
            let name = self.job.graph.model(piece.model).name.clone();
            let shape = self.shape(piece.model);
            let from = (piece.copy, piece.buffer);
            if let Some(all) = guarded(|| self.copies.whole(from, &shape, &mut self.messages))? {
                write(&|dir| {
                    export::check_finite(&name, &all)?;
                    all.save(&dir.join(&name).join(piece.name))
                });
            }
        }
        for (model, copy, file) in adapters {
            let name = &self.job.graph.model(model).name;
            let state =
                |held: &Held| optimizer_state::adapted(&held.model, held.optimizer.as_ref());
            if let Some(state) = guarded(|| self.of_first(copy, state))? {
                write(&|dir| optimizer_state::write_adapted(&dir.join(name), file, &state));
            }
        }
        failure.map_or(Ok(()), Err)
    }

    /// What the first rank of a copy has, on rank 0: it is the same on all ranks of the copy.
    pub(super) fn of_first(
        &mut self,
        copy: CopyId,
        state: impl Fn(&Held) -> Vec<Tensor>,
    ) -> Result<Option<Vec<Tensor>>> {
        let (own, first) = (self.world.rank(), self.program.copy(copy).mesh.first);
        if own != first {
            return match own {
                0 => self.messages.receive(Topic::Weights(copy), first).map(Some),
                _ => Ok(None),
            };
        }
        let state = state(self.copies.get(copy)?);
        if own == 0 {
            return Ok(Some(state));
        }
        // Training goes on before they have left.
        let state = state.iter().map(Tensor::copy).collect();
        self.messages.send(Topic::Weights(copy), &state, 0)?;
        Ok(None)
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

fn lacking(dir: &Path, name: &str) -> Fault {
    Fault::new(format!("`{}` has nothing of `{name}`", dir.display()))
        .help("it is of another program; a new run can begin with the trained model instead")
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
