//! The frozen part of a model with adapters, as a saved adapter describes it.
//!
//! `adapter_training.json` tells a later run to quantize the base again, and PEFT ignores that file. A frozen copy of
//! the model uses the quantized base too.

use std::path::Path;

use rlhf_checkpoint::adapter::Scale;

use crate::fault::Result;
use crate::io::tensor_file::RawTensor;
use crate::lora::peft::PeftAdapter;
use crate::{BaseFormat, Config};

/// The checkpoint under a model's adapters.
#[derive(Clone)]
pub struct AdapterBase {
    /// A hub id or an absolute path.
    pub name: String,
    /// The branch, tag or commit of a hub id.
    pub revision: Option<String>,
    /// The storage of its matrices during training.
    pub format: BaseFormat,
    /// The changes that a continued adapter makes to its vision tower. They are not trained, and are saved as they were read.
    pub(crate) tower: Vec<TowerFactors>,
}

/// The LoRA factors of one module of a vision tower.
#[derive(Clone)]
pub(crate) struct TowerFactors {
    /// The module's name in transformers.
    pub module: String,
    pub scale: Scale,
    pub a: RawTensor,
    pub b: RawTensor,
}

impl AdapterBase {
    /// The unchanged checkpoint of this name.
    pub fn named(name: &str) -> AdapterBase {
        AdapterBase { name: name.into(), revision: None, format: BaseFormat::Full, tower: vec![] }
    }

    /// The base of the PEFT adapter in `dir`, which a model of shape `whole` continues.
    pub fn of_continued(dir: &Path, whole: &Config) -> Result<AdapterBase> {
        let peft = PeftAdapter::open(dir, whole)?;
        let mut tower = vec![];
        for (module, change) in peft.low_rank.iter().filter(|(module, _)| peft.is_in_tower(module)) {
            let [a, b] = peft.factors(module, change)?.map(|entry| peft.tensor(entry));
            tower.push(TowerFactors { module: format!("model.{module}"), scale: change.scale, a: a?, b: b? });
        }

        Ok(AdapterBase {
            name: peft.adapter.base.clone().unwrap_or_default(),
            revision: peft.adapter.revision.clone(),
            format: if peft.adapter.is_on_nf4() { BaseFormat::Nf4 } else { BaseFormat::Full },
            tower,
        })
    }
}
