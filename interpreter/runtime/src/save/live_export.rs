//! Export of a sharded model within a call, for an inference server: as files, or one whole tensor at a time. No rank holds the
//! whole model for either.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use rlhf_comm::Combine;
use rlhf_graph::ModelId;
use tch::Tensor;

use super::contents::{Directory, DirectoryKind, PartInfo};
use super::export::{self, Export, SourceCheckpoint};
use super::writers::{Writers, write_files};
use crate::counts::{self, Payload};
use crate::fault::Result;
use crate::model::params::weights::Parameter;
use crate::model::{Model, OwnedPart, Rectangle, Replicas, WeightForm};
use crate::ranks::Messages;
use crate::setup::Setup;
use crate::value::gather_json;

/// One rank's shard of a model that is exported. The methods that read weights are collective over its mesh.
#[derive(Clone, Copy)]
pub struct LiveExport<'a> {
    pub setup: &'a Setup<'a>,
    pub id: ModelId,
    pub shard: &'a Model,
}

impl LiveExport<'_> {
    /// Plans the checkpoint's files for so many writers.
    pub fn plan(self, writers: usize) -> Result<Export> {
        Export::new(
            &self.setup.model_shape(self.id),
            self.shard.dtype(),
            SourceCheckpoint::of(self.setup, self.id),
            writers,
        )
    }

    /// Writes a checkpoint into `dir`, divided among the ranks as a save is. Returns the bytes of its tensors. A failure to write
    /// is returned on the first rank.
    pub fn write(self, form: WeightForm, dir: &Path, writers: &Writers, messages: &mut Messages) -> Result<u64> {
        let ranks = &*self.shard.groups.all;
        let _payload = counts::sending(Payload::Weights);
        let holders = ranks.members()[0]..ranks.members()[0] + ranks.members().len();

        // The files belong where the first rank has its run directory.
        let sees_dir =
            |rank: usize| rank == holders.start || writers.can_write[rank] && writers.can_write[holders.start];
        let can_write = Vec::from_iter((0..holders.end).map(sees_dir));
        let export = Arc::new(self.plan(holders.clone().filter(|rank| can_write[*rank]).count())?);

        let parts = self.shard.owned_weights(Replicas::All, form);
        let info = |part: &OwnedPart| PartInfo {
            tensor: part.tensor.into(),
            rectangle: part.rectangle.clone(),
            kind: export.dtype.kind(),
        };
        let directory = Directory {
            name: self.setup.graph.model(self.id).name.clone(),
            content: DirectoryKind::Model(export.clone()),
            holders,
            parts: parts.iter().map(info).zip(0..).collect(),
        };

        let written = write_files(&can_write, &directory, Some(dir), &|index| (parts[index].numbers)(), messages)?;
        let receipts = gather_json(ranks, vec![directory.receipt(written)], 0)?;
        if ranks.group_rank() == 0 {
            directory.complete(dir, receipts)?;
        }
        Ok(export.files.sizes().iter().sum())
    }

    /// Passes each tensor of `export`, with adapters merged, to `send` on the first rank.
    pub fn stream(self, export: &Export, send: &mut dyn FnMut(Tensor)) -> Result<()> {
        let groups = &self.shard.groups;
        let _payload = counts::sending(Payload::Weights);
        let mut parts: HashMap<&str, Vec<OwnedPart>> = HashMap::new();
        for part in self.shard.owned_weights(Replicas::All, WeightForm::Merged) {
            parts.entry(part.tensor).or_default().push(part);
        }

        // Each rank writes its parts into zeros, and the all-reduce joins them. Every element has one owner, so the sum
        // is exact.
        let gather = |parameter: &Parameter| {
            let whole = Tensor::f_zeros(
                Rectangle::whole(&parameter.extent.whole).shape(),
                (export.dtype.kind(), self.shard.device()),
            )?;
            for part in parts.get(&*parameter.name).into_iter().flatten() {
                part.rectangle.of(&whole).copy_(&(part.numbers)());
            }
            groups.all.all_reduce(&whole, Combine::Sum)?;
            rlhf_base::progress::advance();
            Ok(whole)
        };

        if groups.all.group_rank() > 0 {
            let mut parameters = (0..export.files.sizes().len()).flat_map(|file| export.files.parameters(file));
            return parameters.try_for_each(|parameter| gather(parameter).map(drop));
        }
        for tensor in export.files.tensors() {
            send(export::finite(&self.setup.graph.model(self.id).name, export.files.values(tensor, &gather)?)?);
        }
        Ok(())
    }
}
