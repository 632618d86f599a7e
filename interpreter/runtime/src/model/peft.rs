//! A trained PEFT adapter: its changes are added to the weights that it stands on.

use std::collections::BTreeMap;
use std::path::Path;

use rlhf_checkpoint::adapter::{Adapter, Scale, Start};
use rlhf_checkpoint::composite::{Composite, module_name};
use rlhf_checkpoint::files;
use rlhf_checkpoint::names::Form;
use tch::{Kind, Tensor};

use super::Dtype;
use super::config::Config;
use super::load::full_name;
use super::parameter_map::ParameterMap;
use super::shard::Cut;
use super::tensor_file::Shard;
use super::tensor_order::Order as _;
use super::weights::Parameter;
use crate::fault::{Fault, Result};

/// What comes before a module's name in an adapter's tensors; some leave it out.
const PREFIX: &str = "base_model.model.";

/// What PEFT puts around modules that it keeps whole, and around those that it adapts.
const WRAPPERS: [&str; 2] = ["modules_to_save", "base_layer"];

/// The changes of an adapter.
pub(super) struct Changes {
    adapter: Adapter,
    within: Option<&'static Composite>,
    shard: Shard,
    /// By the module's name in the model.
    low_rank: BTreeMap<String, LowRank>,
    /// The tensors that take the place of a parameter.
    whole: BTreeMap<String, String>,
}

/// The tensors of an adapted module.
#[derive(Default)]
struct LowRank {
    /// `[rank, in]`; of an embedding `[rank, vocabulary]`.
    a: Option<String>,
    /// `[out, rank]`.
    b: Option<String>,
    /// `[out]`, added to the bias.
    bias: Option<String>,
    /// `[out]`: the length of each row of the changed weight.
    magnitude: Option<String>,
    is_embedding: bool,
}

impl Changes {
    /// Reads which tensors the adapter in `dir` has for a model of this shape.
    pub(super) fn open(dir: &Path, config: &Config) -> Result<Changes> {
        let adapter = Adapter::load(dir)?;
        let path = dir.join(files::ADAPTER_WEIGHTS);
        if !path.is_file() {
            let message = format!("no adapter weights `{}`", path.display());
            return Err(Fault::new(message).help("save the adapter again as safetensors"));
        }
        let shard = Shard::open(&path)?;
        let mut changes = Changes {
            adapter,
            within: config.within,
            low_rank: BTreeMap::new(),
            whole: BTreeMap::new(),
            shard,
        };
        let layout = ParameterMap::new(config, &Cut::WHOLE);
        let is_known = |name: &str| layout.parameters.iter().any(|p| p.name == name);
        for name in changes.shard.names() {
            if config.within.is_some_and(|class| class.is_other(&name)) {
                changes.expect_idle(&name)?;
            } else {
                changes.sort_in(name, config.family.names.body, &is_known)?;
            }
        }
        Ok(changes)
    }

    /// Training on text leaves the adapters of a vision tower at zero. A change would be missing from the saved model.
    fn expect_idle(&self, name: &str) -> Result<()> {
        if name.contains(".lora_A.")
            || self.shard.whole(name)?.count_nonzero(None).int64_value(&[]) == 0
        {
            return Ok(());
        }
        Err(self.unreadable(format!("changes `{name}`, which is outside the decoder")))
    }

    fn scale(&self, module: &str) -> Scale {
        self.adapter.scale(&module_name(self.within, module))
    }

    fn sort_in(&mut self, name: String, body: &str, is_known: &dyn Fn(&str) -> bool) -> Result<()> {
        let plain = name.strip_prefix(PREFIX).unwrap_or(&name);
        let parts = plain.split('.').filter(|part| !WRAPPERS.contains(part));
        let plain = parts.collect::<Vec<_>>().join(".");
        if plain.contains(".original_module.") {
            // The module as it was before.
            return Ok(());
        }
        let full = |parameter: &str| {
            let full = full_name(parameter, body, is_known);
            full.unwrap_or_else(|| parameter.to_string())
        };
        let Some((module, part)) = plain.split_once(".lora_") else {
            let found = full(&plain);
            self.whole.insert(found, name);
            return Ok(());
        };
        let weight = full(&format!("{module}.weight"));
        let module = weight.strip_suffix(".weight").unwrap_or(module);
        let place = self.low_rank.entry(module.to_string()).or_default();
        place.is_embedding |= part.starts_with("embedding");
        // Between these and `weight` there may be the adapter's own name.
        let slot = match part.split('.').next() {
            Some("A" | "embedding_A") => &mut place.a,
            Some("B") if part.ends_with(".bias") => &mut place.bias,
            Some("B" | "embedding_B") => &mut place.b,
            Some("magnitude_vector") => &mut place.magnitude,
            _ => return Err(self.unreadable(format!("holds `{name}`, which is not read"))),
        };
        match slot.replace(name) {
            Some(other) => Err(self.unreadable(format!("holds two adapters: `{other}` is one's"))),
            None => Ok(()),
        }
    }

    fn unreadable(&self, why: String) -> Fault {
        let path = self.shard.path().display();
        let fault = Fault::new(format!("`{path}` {why}"));
        fault.help("merge it with PEFT's `merge_and_unload()` and name the merged checkpoint")
    }

    /// Whether a parameter's own numbers are not needed.
    pub(super) fn replaces(&self, parameter: &str) -> bool {
        self.whole.contains_key(parameter)
    }

    /// Whether embedding and head differ after the change, though they are one matrix before.
    pub(super) fn parts_head(&self, config: &Config) -> bool {
        let names = config.family.names;
        [names.embed, names.head].iter().any(|module| {
            self.low_rank.contains_key(*module) || self.replaces(&format!("{module}.weight"))
        })
    }

    /// An error for a change of something that the model does not have.
    pub(super) fn check(&self, layout: &ParameterMap) -> Result<()> {
        let weights = self
            .low_rank
            .keys()
            .map(|module| format!("{module}.weight"));
        let with_bias = self
            .low_rank
            .iter()
            .filter(|(_, change)| change.bias.is_some());
        let biases = with_bias.map(|(module, _)| format!("{module}.bias"));
        let wanted = weights.chain(biases).chain(self.whole.keys().cloned());
        for wanted in wanted {
            if !layout.parameters.iter().any(|p| p.name == wanted) {
                let path = self.shard.path().display();
                let message = format!("`{path}` adapts `{wanted}`, which this model does not have");
                return Err(Fault::new(message));
            }
        }
        Ok(())
    }

    /// A parameter with its change, given it as the checkpoint has it. Both are whole and in the decoder's order; the
    /// sum is rounded once to `dtype`.
    pub(super) fn apply(
        &self,
        parameter: &Parameter,
        stored: Option<Tensor>,
        dtype: Dtype,
    ) -> Result<Option<Tensor>> {
        let shape = &parameter.extent.whole;
        let stored = match self.whole.get(&parameter.name) {
            Some(name) => {
                let shape = parameter.form.shape(shape);
                Some(parameter.form.read(&self.shard.read(name, &shape)?))
            }
            None => stored,
        };
        let changed = parameter.name.rsplit_once('.').and_then(|(module, kind)| {
            let change = self.low_rank.get(module)?;
            Some((module, kind, change))
        });
        let changed = changed.filter(|(_, kind, change)| *kind != "bias" || change.bias.is_some());
        let (Some(stored), Some((module, _, change))) = (&stored, changed) else {
            return Ok(stored);
        };
        // The base's weights are in this type, whatever the file's.
        let stored = stored.to_kind(dtype.kind()).to_kind(Kind::Float);
        let factor = self.scale(module).factor;
        if let (1, Some(bias)) = (shape.len(), &change.bias) {
            let bias = parameter.form.read(&self.shard.read(bias, shape)?);
            return Ok(Some(stored + bias.to_kind(Kind::Float) * factor));
        }
        let product = self.product(module, change, parameter)? * factor;
        let base = self.base(module, stored, dtype);
        let Some(magnitude) = &change.magnitude else {
            return if self.adapter.has_magnitudes {
                Err(self.unreadable(format!("has no magnitudes for `{module}`")))
            } else {
                Ok(Some(base + product))
            };
        };
        let sum = base + product;
        let lengths = sum.linalg_norm(2.0, [1i64].as_slice(), true, Kind::Float);
        let wanted = self.shard.read(magnitude, &shape[..1])?;
        let wanted = parameter.form.read(&wanted.to_kind(Kind::Float));
        Ok(Some(sum * (wanted.unsqueeze(1) / lengths)))
    }

    /// B·A as a change of a parameter, f32 `[out, in]`.
    fn product(&self, module: &str, change: &LowRank, parameter: &Parameter) -> Result<Tensor> {
        let (Some(a), Some(b)) = (&change.a, &change.b) else {
            let there = change.a.as_ref().or(change.b.as_ref());
            let there = there.map_or(module, String::as_str);
            return Err(self.unreadable(format!("has no pair for `{there}`")));
        };
        let rank = self.scale(module).rank as i64;
        if let Some(other) = self.shard.shape(a).first().filter(|found| **found != rank) {
            let config = files::ADAPTER_CONFIG;
            return Err(self.unreadable(format!("has rank {other} in `{a}`; {config} says {rank}")));
        }
        let shape = &parameter.extent.whole;
        let read = |name: &str, shape: [i64; 2]| -> Result<Tensor> {
            Ok(self.shard.read(name, &shape)?.to_kind(Kind::Float))
        };
        if change.is_embedding {
            let (a, b) = (read(a, [rank, shape[0]])?, read(b, [shape[1], rank])?);
            return Ok(b.mm(&a).tr());
        }
        let (a, b) = (read(a, [rank, shape[1]])?, read(b, [shape[0], rank])?);
        // A and B of a matrix that is stored transposed are those of the matrix itself.
        let b = match parameter.form {
            Form::Transposed => b,
            form => form.read(&b),
        };
        Ok(b.mm(&a))
    }

    /// The weights beside which the adapter was trained, f32 `[out, in]`: PEFT has taken from them what the adapter was
    /// at first, and rounded them to their type.
    fn base(&self, module: &str, stored: Tensor, dtype: Dtype) -> Tensor {
        let scale = self.scale(module);
        let rank = scale.rank as i64;
        let first = match self.adapter.start {
            Start::Nothing => return stored,
            Start::Principal => {
                let (u, s, v) = stored.svd(true, true);
                let rank = rank.min(s.size()[0]);
                let root = (s.narrow(0, 0, rank) / scale.factor).sqrt();
                let (b, a) = (u.narrow(1, 0, rank) * &root, v.narrow(1, 0, rank) * &root);
                b.mm(&a.tr())
            }
            Start::Orthonormal => {
                let (q, r) = Tensor::linalg_qr(&stored, "reduced");
                let rank = rank.min(r.size()[0]);
                q.narrow(1, 0, rank).mm(&r.narrow(0, 0, rank))
            }
        };
        let rest = stored - first * scale.factor;
        rest.to_kind(dtype.kind()).to_kind(Kind::Float)
    }
}
