//! This rank's part of a save: the directories, and the means to get their numbers from the models.

use std::path::Path;
use std::sync::Arc;

use rlhf_base::files;
use rlhf_checkpoint::adapter::Adapter;
use rlhf_checkpoint::continuation::Continuation;
use rlhf_lang::graph::{Base, ModelId};
use rlhf_plan::job::{Job, RESUME};
use rlhf_plan::program::CopyId;
use tch::{Device, Kind, Tensor};

use super::base_folder;
use super::contents::{Content, Directory, PartInfo, State};
use super::writers::Save;
use crate::exec::context::Context;
use crate::exec::loading::continuation;
use crate::exec::messages::Parcel;
use crate::exec::resume_state::{Position, rollout_name};
use crate::fault::Result;
use crate::model::io::stored_state::{LATE, MOMENTS, WEIGHTS, tensor_name};
use crate::model::{AdapterMap, Buffer, OwnedPart, Rectangle, Replicas};

/// A save whose numbers are still those of the models.
pub struct Snapshot<'m> {
    pub save: Save,
    /// By the index of the part.
    pub numbers: Vec<Box<dyn Fn() -> Tensor + 'm>>,
}

/// The end of an iteration, as a resume state holds it.
pub struct Boundary {
    pub iteration: usize,
    pub position: Position,
    /// Whether the metrics and samples up to here are on the disk.
    pub logs: Result<()>,
    /// The calls with `stale` whose rollouts of the next iteration are stored in the place of late weights, by node. One rank has
    /// each parcel.
    pub rollouts: Vec<(u32, Option<Parcel>)>,
}

impl<'m> Snapshot<'m> {
    /// The bytes of a copy of its numbers.
    pub fn bytes(&self) -> u64 {
        let parts = self
            .save
            .directories
            .iter()
            .flat_map(|directory| &directory.parts);
        parts
            .map(|(part, _)| part.rectangle.area() as u64 * part.kind.elt_size_in_bytes() as u64)
            .sum()
    }

    /// The save with a copy of its numbers on the host, so that the models may change.
    pub fn copied(self) -> (Save, Vec<Tensor>) {
        let copy = |numbers: Tensor| {
            rlhf_base::progress::advance();
            numbers.to_device_(Device::Cpu, numbers.kind(), false, true)
        };
        (
            self.save,
            self.numbers.iter().map(|numbers| copy(numbers())).collect(),
        )
    }

    /// Takes in parts of one type under the names that `name` gives their tensors.
    fn add_parts(
        &mut self,
        parts: Vec<OwnedPart<'m>>,
        kind: Kind,
        name: impl Fn(&str) -> String,
    ) -> Vec<(PartInfo, usize)> {
        let info = |part: OwnedPart<'m>| {
            self.numbers.push(part.numbers);
            (
                PartInfo {
                    tensor: name(part.tensor),
                    rectangle: part.rectangle,
                    kind,
                },
                self.numbers.len() - 1,
            )
        };
        parts.into_iter().map(info).collect()
    }
}

impl Context<'_> {
    /// Adds `<run>/<model>`, and `<run>/<model>-adapter` for a model with adapters.
    pub(super) fn add_model<'m>(
        &'m self,
        snapshot: &mut Snapshot<'m>,
        (id, copy): (ModelId, CopyId),
        replicas: Replicas,
    ) -> Result<()> {
        let (declared, export) = (self.job.graph.model(id), &self.saving.exports[&id]);
        let held = self.copies.get(copy).ok().map(|held| &held.model);
        let holders = match replicas {
            Replicas::All => self.program.copy(copy).mesh.ranks(),
            Replicas::OnlyThis => 0..1,
        };
        let parts = held.map(|model| {
            snapshot.add_parts(
                model.owned_weights(replicas),
                model.dtype().kind(),
                str::to_string,
            )
        });
        snapshot.save.directories.push(Directory {
            name: declared.name.clone(),
            content: Content::Model(Arc::clone(export)),
            holders: holders.clone(),
            parts: parts.unwrap_or_default(),
        });
        let Some(lora) = &declared.lora else {
            return Ok(());
        };
        let map = AdapterMap::new(&self.shape(id), &lora.into(), &declared.name)?;
        let parts = held.map(|model| {
            snapshot.add_parts(
                model.owned_adapters(model.trained(), replicas),
                model.trained().kind(),
                str::to_string,
            )
        });
        snapshot.save.directories.push(Directory {
            name: format!("{}-adapter", declared.name),
            content: Content::Adapter(
                Arc::clone(export),
                Box::new(map),
                self.saving.adapter_bases[&id].clone(),
            ),
            holders,
            parts: parts.unwrap_or_default(),
        });
        Ok(())
    }

    /// Adds the resume state.
    pub(super) fn add_state<'m>(
        &'m self,
        snapshot: &mut Snapshot<'m>,
        boundary: Boundary,
    ) -> Result<()> {
        let graph = &self.job.graph;
        let mut buffers = vec![];
        for (model, copy) in self.changed() {
            let Ok(held) = self.copies.get(copy) else {
                continue;
            };
            let (exact, numbers) = held.exact_buffer();
            buffers.push((model, held, WEIGHTS, exact, numbers));
            if let Some([first, second]) =
                held.optimizer.as_ref().map(|optimizer| optimizer.moments())
            {
                buffers.extend([
                    (model, held, MOMENTS[0], Buffer::FirstMoment, first),
                    (model, held, MOMENTS[1], Buffer::SecondMoment, second),
                ]);
            }
        }
        let stored: Vec<u32> = boundary.rollouts.iter().map(|(node, _)| *node).collect();
        for (model, copy) in self.late_copies(&stored) {
            let held = self.copies.get(copy).ok();
            buffers.extend(held.map(|held| {
                (
                    model,
                    held,
                    LATE,
                    Buffer::Weights,
                    held.model.trained().shallow_clone(),
                )
            }));
        }
        let mut parts = vec![];
        for (model, held, stored, buffer, numbers) in buffers {
            let name = |tensor: &str| tensor_name(&graph.model(model).name, stored, tensor);
            parts.extend(snapshot.add_parts(
                held.model.owned_parts(buffer, &numbers),
                numbers.kind(),
                name,
            ));
        }
        for (node, parcel) in &boundary.rollouts {
            for (index, vector) in parcel
                .iter()
                .flatten()
                .enumerate()
                .filter(|(_, vector)| vector.numel() > 0)
            {
                let part = OwnedPart::within(vector, 0, "", Rectangle::whole(&vector.size()));
                parts.extend(snapshot.add_parts(vec![part], vector.kind(), |_| {
                    rollout_name(graph, *node, index)
                }));
            }
        }
        let facts = self.facts(boundary.iteration, &boundary.position, &stored)?;
        let job = Job {
            pass_tokens: self.sizes.pass_tokens,
            ..self.job.clone()
        };
        snapshot.save.directories.push(Directory {
            name: RESUME.into(),
            content: Content::State(Box::new(State {
                facts,
                job,
                logs: boundary.logs,
            })),
            holders: 0..self.world.size(),
            parts,
        });
        Ok(())
    }
}

/// The name of the checkpoint under a model's adapters, and how its matrices are held.
pub(super) fn adapters_base(job: &Job, id: ModelId) -> Result<(String, Base)> {
    let declared = job.graph.model(id);
    let absolute =
        |dir: &Path| -> Result<String> { Ok(std::path::absolute(dir)?.display().to_string()) };
    let mut held = declared
        .lora
        .as_ref()
        .map(|lora| lora.base)
        .unwrap_or_default();
    let mut name = declared.kind.checkpoint().unwrap_or_default().to_string();
    let mut is_local = false;
    match continuation(job, id)? {
        None => {}
        Some((_, Continuation::Merged(_))) => {
            let dir = Path::new(&job.out).join(base_folder(&declared.name));
            return Ok((absolute(&dir)?, Base::Full));
        }
        Some((dir, Continuation::Continued)) => {
            let first = Adapter::load(dir)?;
            if first.is_on_nf4() {
                held = Base::Nf4;
            }
            name = first.base.unwrap_or_default();
            is_local = dir.join(&name).is_dir();
        }
    }
    // A hub id means the same everywhere; a path does only when it is absolute.
    if is_local || name.starts_with('~') || files::find(Path::new(&job.base), &name).is_some() {
        name = absolute(Path::new(&job.checkpoints[id.0 as usize]))?;
    }
    Ok((name, held))
}
