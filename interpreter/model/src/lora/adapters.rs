//! LoRA (Hu et al., 2022, arXiv:2106.09685): W + alpha/rank · B·A with only A and B trained.
//!
//! All else is frozen, except the head of a scalar model and the rows of chosen tokens. [`crate::lora::sharding`] says which
//! adapters a rank holds, and [`crate::lora::adapted`] derives its working copy from them.

use rlhf_checkpoint::adapter::is_named;
use rlhf_checkpoint::composite::module_name;
use rlhf_checkpoint::layers::Role;
use rlhf_checkpoint::targets::{Targets, unknown_target};
use tch::Tensor;

use crate::fault::Result;
use crate::lora::sharding::{AdapterShard, ExpertId};
use crate::lora::tables::{AdaptedTable, TableUpdate};
use crate::names::Form;
use crate::params::map::ParameterMap;
use crate::params::weights::{Cursor, Parameter, Slot};
use crate::{Config, HeadKind, ModelShard, WeightInit};

/// LoRA hyperparameters.
#[derive(Clone, Debug)]
pub struct LoraConfig {
    /// Rows of A.
    pub rank: usize,
    /// Numerator of the scale `alpha / rank`.
    pub alpha: f64,
    /// Names of the target modules; empty for every linear layer of the body.
    pub targets: Vec<String>,
    /// Tokens whose rows are trained in the tables that are not targets; distinct and ascending.
    pub tokens: Vec<u32>,
}

/// Storage format of the matrices of a model's layers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BaseFormat {
    /// The model's dtype.
    Full,
    /// 4-bit NormalFloat, frozen: QLoRA.
    Nf4,
    /// bfloat16 in an f32 model on a CPU, frozen. Arithmetic stays in f32, so for [a bf16 checkpoint](crate::Checkpoint::is_bf16)
    /// only memory and time change.
    Bf16,
}

/// The adapters of a whole model, or a rank's shard of them.
#[derive(Debug)]
pub struct Adapters {
    pub(crate) map: AdapterMap,
    /// The flat buffer of trained parameters, f32 at least.
    pub(crate) flat: Tensor,
}

/// The layout of the adapters' flat buffer. Unsharded, it has A and B of each linear layer, then the tables, then a scalar head.
#[derive(Clone, Debug)]
pub struct AdapterMap {
    pub(crate) rank: i64,
    pub(crate) lora: LoraConfig,
    /// The unsharded configuration.
    pub(crate) whole: Config,
    pub(crate) targets: Vec<TargetModule>,
    pub(crate) tables: Vec<AdaptedTable>,
    /// The head of a scalar model.
    pub(crate) head: Option<Slot>,
    /// Elements of the buffer.
    pub count: i64,
    /// The place of these adapters among those of the whole model.
    pub(crate) shard: AdapterShard,
}

/// A target module: a linear layer or a table with its adapter.
#[derive(Clone, Debug)]
pub(crate) struct TargetModule {
    /// `model.layers.0.self_attn.q_proj`
    pub(crate) module: String,
    /// The name of W among the model's parameters.
    pub(crate) weight: String,
    /// The layout of W in the checkpoint.
    pub(crate) form: Form,
    /// The routed expert that W belongs to, if any.
    pub(crate) expert: Option<ExpertId>,
    /// `[rank, in]`.
    pub(crate) a: Slot,
    /// `[out, rank]`.
    pub(crate) b: Slot,
}

impl AdapterMap {
    /// Lays out unsharded adapters for the target modules of `lora`, or for all linear layers of the body if it names none. Fails for a
    /// target that matches no linear layer of `model`.
    pub fn new(whole: &Config, lora: &LoraConfig, model: &str) -> Result<AdapterMap> {
        let requested = Targets(&lora.targets);
        requested.check(lora.tokens.len(), whole, model)?;

        let layout = ParameterMap::new(whole, &ModelShard::WHOLE);
        let linears = linears(&layout);
        let mut cursor = Cursor(0);
        let rank = lora.rank as i64;
        let targets: Vec<TargetModule> = linears
            .iter()
            .filter(|(module, _)| requested.selects(&module_name(whole.composite, module)))
            .map(|(module, parameter)| TargetModule {
                module: module_name(whole.composite, module),
                a: cursor.slot(&[rank, parameter.slot.shape[1]]),
                b: cursor.slot(&[parameter.slot.shape[0], rank]),
                weight: parameter.name.clone(),
                form: parameter.form,
                expert: ExpertId::of(parameter, &layout),
            })
            .collect();

        let is_unmatched = |name: &&String| !targets.iter().any(|target| is_named(&target.module, name));
        if let Some(target) = requested.linears().find(is_unmatched) {
            return Err(unknown_target(target, whole, model).into());
        }

        let tables = AdaptedTable::all(whole, lora, &mut cursor);
        let head = (whole.head == HeadKind::Scalar).then(|| cursor.slot(&layout.weights.head.shape));
        Ok(AdapterMap {
            rank,
            lora: lora.clone(),
            whole: whole.clone(),
            targets,
            tables,
            head,
            count: cursor.0,
            shard: AdapterShard::whole(cursor.0),
        })
    }

    /// The linear layers and the tables that have an A and a B.
    pub(crate) fn low_rank_modules(&self) -> impl Iterator<Item = &TargetModule> {
        let tables = self.tables.iter().filter_map(|table| match &table.update {
            TableUpdate::LowRank(target) => Some(target),
            TableUpdate::Rows(_) => None,
        });
        self.targets.iter().chain(tables)
    }

    /// The factor of B·A.
    pub(crate) fn scale(&self) -> f64 {
        self.lora.alpha / self.rank as f64
    }

    /// The adapters in this flat buffer.
    pub fn over(self, flat: Tensor) -> Adapters {
        Adapters { map: self, flat }
    }
}

impl Adapters {
    /// Initializes A as PEFT does for a linear layer: uniform within ±1/√in.
    pub(crate) fn draw(&self, draws: &WeightInit) {
        for target in self.map.low_rank_modules() {
            let name = format!("{}.lora_A", target.module);
            let bound = 1.0 / (target.a.shape[1] as f64).sqrt();
            target.a.view(&self.flat).copy_(&draws.uniform(&name, &target.a.shape, bound));
        }
    }

    /// Whether they change the embedding or the LM head.
    pub fn changes_tables(&self) -> bool {
        !self.map.tables.is_empty()
    }

    /// The flat buffer of trained parameters, f32 at least.
    pub fn flat(&self) -> &Tensor {
        &self.flat
    }
}

/// The linear layers of the body by module, with their weights.
pub(crate) fn linears(layout: &ParameterMap) -> Vec<(&str, &Parameter)> {
    let weights = layout.parameters.iter().filter(|p| p.role == Role::Linear);
    weights.filter_map(|p| Some((p.name.strip_suffix(".weight")?, p))).collect()
}
