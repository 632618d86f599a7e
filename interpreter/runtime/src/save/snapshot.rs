//! This rank's part of a save: the directories, and closures that fetch their tensors from the models.
//!
//! A call marked `stale` samples from an older version of its model: the *late* weights.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use rlhf_base::files;
use rlhf_checkpoint::continuation::Continuation;
use rlhf_graph::{Base, ModelId, NodeId};
use rlhf_plan::job::{END_STATE, Job, RESUME, Score};
use rlhf_plan::program::CopyId;
use tch::{Device, Kind, Tensor};

use super::contents::{Directory, DirectoryKind, PartInfo, ResumeFiles};
use super::resume_state::{Position, response_vectors};
use super::stored_rows::RowRecords;
use super::writers::{Save, Writers};
use super::{Saver, base_folder};
use crate::fault::Result;
use crate::model::io::stored_state::{LATE, MOMENTS, WEIGHTS, tensor_name};
use crate::model::{AdapterBase, AdapterMap, BaseFormat, Buffer, OwnedPart, Rectangle, Replicas, WeightForm};
use crate::ranks::WeightCopies;
use crate::setup::{Setup, continuation};

/// A save whose tensors are still those of the live models.
pub struct Snapshot<'m> {
    pub save: Save,
    /// Fetches the tensor of a part, by the part's index.
    pub fetchers: Vec<Box<dyn Fn() -> Tensor + 'm>>,
}

/// The state of training at the end of an iteration, which a save reads.
pub struct TrainingState<'a> {
    pub copies: &'a WeightCopies<'a>,
    pub position: &'a Position,
    /// The iterations of skipped updates, by model.
    pub skipped: &'a BTreeMap<String, Vec<usize>>,
    /// The calls that have sampled all of the next iteration, by node. Their late weights are not stored.
    pub sampled_ahead: Vec<u32>,
    /// This rank's vectors of [`super::StoredResponses::Open`], by call.
    pub responses: Vec<(NodeId, [Tensor; 3])>,
}

/// The purpose of a saved state.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum StateKind {
    /// An unfinished run resumes from it.
    Resume,
    /// A complete run is extended from it. It stays on disk, so by default it leaves out the 12 bytes per parameter of fully
    /// trained models.
    End,
}

impl<'m> Snapshot<'m> {
    /// The bytes of a copy of its tensors.
    pub fn bytes(&self) -> u64 {
        let parts = self.save.directories.iter().flat_map(|d| &d.parts);
        parts.map(|(part, _)| part.bytes()).sum()
    }

    /// The save with a copy of its tensors on the host, so that the models may change.
    pub fn copied(self) -> (Save, Vec<Tensor>) {
        let copy = |values: Tensor| {
            rlhf_base::progress::advance();
            values.to_device_(Device::Cpu, values.kind(), false, true)
        };
        let copies = self.fetchers.iter().map(|fetch| copy(fetch())).collect();
        (self.save, copies)
    }

    /// Writes the save from the live models, on all ranks together.
    pub fn write(&self, writers: &Writers) -> Result<()> {
        writers.write(&self.save, &|index| self.fetchers[index]())
    }

    /// Adds parts of one dtype, under the names that `name` gives their tensors.
    fn add_parts(
        &mut self,
        parts: Vec<OwnedPart<'m>>,
        kind: Kind,
        name: impl Fn(&str) -> String,
    ) -> Vec<(PartInfo, usize)> {
        let info = |part: OwnedPart<'m>| {
            self.fetchers.push(part.numbers);
            let info = PartInfo { tensor: name(part.tensor), rectangle: part.rectangle, kind };
            (info, self.fetchers.len() - 1)
        };
        parts.into_iter().map(info).collect()
    }
}

impl Saver<'_> {
    /// The score of the evaluation after an iteration, on rank 0.
    pub(super) fn score_at(&self, iteration: usize) -> Option<Score> {
        self.score.clone().filter(|s| s.iteration == iteration)
    }

    /// A save of some models, each with the copy that changes.
    pub(super) fn snapshot<'m>(
        &self,
        iteration: usize,
        copies: &'m WeightCopies,
        models: &[(ModelId, CopyId)],
        replicas: Replicas,
    ) -> Result<Snapshot<'m>> {
        let save = Save { iteration, score: self.score_at(iteration), directories: vec![] };
        let mut snapshot = Snapshot { save, fetchers: vec![] };
        for model in models {
            self.add_model(&mut snapshot, copies, *model, replicas)?;
        }
        Ok(snapshot)
    }

    /// Adds `<run>/<model>`, and `<run>/<model>-adapter` for a model with adapters.
    fn add_model<'m>(
        &self,
        snapshot: &mut Snapshot<'m>,
        copies: &'m WeightCopies,
        (id, copy): (ModelId, CopyId),
        replicas: Replicas,
    ) -> Result<()> {
        let declared = self.setup.graph.model(id);
        let export = &self.exports[&id];
        let local = copies.get(copy).ok().map(|local| &local.model);
        let holders = match replicas {
            Replicas::All => self.setup.program.copy(copy).mesh.ranks(),
            Replicas::OnlyThis => 0..1,
        };

        let parts = local.map(|model| {
            let parts = model.owned_weights(replicas, WeightForm::Merged);
            snapshot.add_parts(parts, model.dtype().kind(), str::to_string)
        });
        snapshot.save.directories.push(Directory {
            name: declared.name.clone(),
            content: DirectoryKind::Model(Arc::clone(export)),
            holders: holders.clone(),
            parts: parts.unwrap_or_default(),
        });

        let Some(lora) = &declared.lora else {
            return Ok(());
        };
        let map = AdapterMap::new(&self.setup.model_shape(id), &self.setup.lora_config(id, lora)?, &declared.name)?;
        let parts = local.map(|model| {
            let parts = model.owned_adapters(model.trained(), replicas);
            snapshot.add_parts(parts, model.trained().kind(), str::to_string)
        });
        snapshot.save.directories.push(Directory {
            name: format!("{}-adapter", declared.name),
            content: DirectoryKind::Adapter(Arc::clone(export), Box::new(map), self.adapter_bases[&id].clone()),
            holders,
            parts: parts.unwrap_or_default(),
        });
        Ok(())
    }

    /// Adds `<run>/resume-state` or `<run>/end-state`. `logs` says whether the metrics and samples up to here are on the disk.
    pub(super) fn add_resume_state<'m>(
        &self,
        snapshot: &mut Snapshot<'m>,
        training: &TrainingState<'m>,
        kind: StateKind,
        logs: Result<()>,
    ) -> Result<()> {
        let graph = self.setup.graph;
        let copies = training.copies;
        let is_left_out =
            |model| kind == StateKind::End && !self.setup.job.keep.optimizer && self.setup.is_stored_whole(model);

        // Weights, optimizer moments and late weights.
        let mut buffers = vec![];
        let mut exported_models = vec![];
        for (model, copy) in self.setup.changed_models() {
            if is_left_out(model) {
                exported_models.push(graph.model(model).name.clone());
                continue;
            }
            let Ok(local) = copies.get(copy) else {
                continue;
            };
            let (exact, values) = local.exact_buffer();
            buffers.push((model, local, WEIGHTS, exact, values));
            if let Some([first, second]) = local.optimizer.as_ref().map(|o| o.moments()) {
                buffers.extend([
                    (model, local, MOMENTS[0], Buffer::FirstMoment, first),
                    (model, local, MOMENTS[1], Buffer::SecondMoment, second),
                ]);
            }
        }
        let sampled_ahead = &training.sampled_ahead;
        for (model, copy) in self.late_copies(sampled_ahead).into_iter().filter(|(model, _)| !is_left_out(*model)) {
            if let Ok(local) = copies.get(copy) {
                let weights = local.model.trained().shallow_clone();
                buffers.push((model, local, LATE, Buffer::Weights, weights));
            }
        }

        let mut parts = vec![];
        for (model, local, buffer_name, buffer, values) in buffers {
            let name = |tensor: &str| tensor_name(&graph.model(model).name, buffer_name, tensor);
            let owned = local.model.owned_parts(buffer, &values);
            parts.extend(snapshot.add_parts(owned, values.kind(), name));
        }
        let model_parts = parts.len();

        // Open responses and pools.
        let mut named_vectors = vec![];
        for (node, vectors) in &training.responses {
            named_vectors.extend(
                response_vectors(graph, *node, self.setup.rank)
                    .into_iter()
                    .zip(vectors.iter().map(Tensor::shallow_clone)),
            );
        }
        for (data, pool) in &training.position.pools {
            named_vectors.extend(super::pools::vectors(self.setup, *data, pool)?);
        }
        for (name, vector) in named_vectors.iter().filter(|(_, vector)| vector.numel() > 0) {
            let part = OwnedPart::within(vector, 0, "", Rectangle::of_vector(0..vector.size()[0]));
            parts.extend(snapshot.add_parts(vec![part], vector.kind(), |_| name.clone()));
        }

        let mut state_json = self.resume_state(snapshot.save.iteration, training, sampled_ahead)?;
        state_json.exported_models = exported_models;
        let sizes = self.setup.sizes();
        let job = Job { pass_tokens: sizes.pass_tokens, ceilings: sizes.ceilings, ..self.setup.job.clone() };
        let rows = RowRecords::of(self.setup);
        let save_id = self.writers.next_save_id();
        snapshot.save.directories.push(Directory {
            name: String::from(if kind == StateKind::End { END_STATE } else { RESUME }),
            content: DirectoryKind::State(Box::new(ResumeFiles { state_json, job, rows, save_id, model_parts, logs })),
            holders: 0..self.setup.world_size,
            parts,
        });
        Ok(())
    }
}

/// The base model that a saved adapter refers to. A continued adapter keeps its original base. If an earlier adapter was merged, the
/// base is `<run>/<model>-base`.
pub(super) fn adapters_base(setup: &Setup, id: ModelId) -> Result<AdapterBase> {
    let job = setup.job;
    let declared = job.graph.model(id);
    let absolute = |dir: &Path| -> Result<String> { Ok(std::path::absolute(dir)?.display().to_string()) };

    let start = continuation(job, id)?;
    let mut base = match start {
        None => AdapterBase::named(declared.kind.checkpoint().unwrap_or_default()),
        Some((dir, Continuation::Continued)) => AdapterBase::of_continued(dir, &setup.model_shape(id))?,
        Some((_, Continuation::Merged(_))) => {
            return Ok(AdapterBase::named(&absolute(&Path::new(&job.out).join(base_folder(&declared.name)))?));
        }
    };
    if declared.lora.as_ref().is_some_and(|lora| lora.base == Base::Nf4) {
        base.format = BaseFormat::Nf4;
    }

    // A hub id means the same everywhere; a path does only when it is absolute.
    let is_beside_adapter = start.is_some_and(|(dir, _)| dir.join(&base.name).is_dir());
    if is_beside_adapter || base.name.starts_with('~') || files::find(Path::new(&job.base), &base.name).is_some() {
        base.name = absolute(Path::new(&job.checkpoints[id.0 as usize]))?;
        base.revision = None;
    } else if let Some((id, revision)) = base.name.clone().split_once('@') {
        base.name = id.into();
        base.revision = Some(revision.into());
    }
    Ok(base)
}
