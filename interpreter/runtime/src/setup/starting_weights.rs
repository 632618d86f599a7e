//! The fingerprints of the weights that a run starts from, and the seed of stochastic rounding that follows from them.

use std::collections::BTreeSet;
use std::path::Path;

use rlhf_graph::{Init, ModelId, ModelKind};
use rlhf_kernels::philox;

use super::{Setup, adapter};
use crate::fault::Result;
use crate::model::fingerprint;

impl Setup<'_> {
    /// The model whose checkpoint has the starting weights of a model; `None` if they are random.
    pub fn checkpoint_owner(&self, model: ModelId) -> Option<ModelId> {
        let declared = self.graph.model(model);
        match declared.kind {
            ModelKind::Frozen(origin) => self.checkpoint_owner(origin),
            _ => (declared.init == Init::Checkpoint).then_some(model),
        }
    }

    /// The [`fingerprint`] of the checkpoint of a [`Setup::checkpoint_owner`]. It is read once.
    pub fn fingerprint(&self, owner: ModelId) -> Result<u32> {
        if let Some(known) = self.fingerprints.borrow().get(&owner) {
            return Ok(*known);
        }

        let checksum = fingerprint(Path::new(&self.job.checkpoints[owner.0 as usize]), adapter(self.job, owner));
        let checksum = checksum.map_err(|fault| fault.at(self.graph.model(owner).span))?;
        self.fingerprints.borrow_mut().insert(owner, checksum);
        Ok(checksum)
    }

    /// The [`Setup::rounding_seed`] of a new run: a hash of its seed and of the starting weights of the models that it changes as a
    /// whole. So a stage that starts from the result of another has other thresholds, even with the same seed.
    pub fn choose_rounding_seed(&self) -> u64 {
        let is_whole = |id: &ModelId| self.graph.is_written_as_trained(*id) && self.graph.model(*id).lora.is_none();
        let models = (0..self.graph.models.len() as u32).map(ModelId).filter(is_whole);
        let owners = models.filter_map(|model| self.checkpoint_owner(model));
        // A checkpoint that cannot be read fails on all ranks when it is loaded, with the better message.
        let fingerprints = BTreeSet::from_iter(owners.filter_map(|owner| self.fingerprint(owner).ok()));
        philox::hash(&format!("{} {fingerprints:?}", self.job.seed))
    }
}
