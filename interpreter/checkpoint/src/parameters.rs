//! The names and shapes of an unsharded decoder's parameters, and the names that files have for them.

use crate::architecture::SCALAR_HEAD;
use crate::composite::{self, Composite};
use crate::layers::{Layer, Param};
use crate::names::Form;
use crate::shard::ModelShard;
use crate::{Config, NormKind};

/// Name segments that wrappers insert: `torch.compile`, DDP, FSDP, activation checkpointing, TRL's value-head models, and composite
/// models with a vision tower.
pub const WRAPPERS: [&str; 7] = [
    composite::LANGUAGE_MODEL,
    composite::TEXT_MODEL,
    "_orig_mod",
    "module",
    "_fsdp_wrapped_module",
    "_checkpoint_wrapped_module",
    "pretrained_model",
];

/// An unsharded parameter. Each expert has its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WholeParameter {
    pub name: String,
    /// The shape in the decoder: `[out, in]` for a matrix.
    pub shape: Vec<i64>,
    pub form: Form,
}

impl WholeParameter {
    /// A parameter that is stored in its own shape.
    pub fn plain(name: String, shape: Vec<i64>) -> WholeParameter {
        WholeParameter { name, shape, form: Form::Plain }
    }

    /// All parameters that a decoder can have, with both an untied LM head and a scalar head.
    pub fn all(config: &Config) -> Vec<WholeParameter> {
        let names = config.family.names;
        let hidden = config.hidden as i64;
        let matrix = |module: &str, rows: usize| Self::plain(format!("{module}.weight"), vec![rows as i64, hidden]);
        let of_norm = |suffix: &str| names.norm.map(|norm| Self::plain(format!("{norm}.{suffix}"), vec![hidden]));

        let mut parameters = vec![matrix(names.embed, config.vocab)];
        parameters.extend(names.positions.map(|module| matrix(module, config.positions)));
        parameters.extend(of_layers(config).flat_map(|(_, fused)| fused));
        parameters.extend(of_norm("weight"));
        if config.norm.kind == NormKind::Layer {
            parameters.extend(of_norm("bias"));
        }
        parameters.extend([matrix(names.head, config.vocab), matrix(SCALAR_HEAD, 1)]);
        parameters
    }
}

/// The tensors that the layers compute with, each with the parameters that it fuses or stacks.
pub(crate) fn of_layers(config: &Config) -> impl Iterator<Item = (Param, Vec<WholeParameter>)> {
    (0..config.layers).flat_map(move |index| {
        Layer::of(config, &ModelShard::WHOLE, index).params.into_iter().map(move |param| {
            let layer = param.prefix(config.family.names, index);
            let prefixes = match &param.stack {
                Some(stack) => (0..stack.count).map(|expert| format!("{layer}{}{expert}.", stack.prefix)).collect(),
                None => vec![layer],
            };

            let mut fused = vec![];
            for prefix in prefixes {
                fused.extend(param.parts.iter().map(|part| WholeParameter {
                    name: format!("{prefix}{}", part.name),
                    shape: part.extent.whole.clone(),
                    form: part.form,
                }));
            }
            (param, fused)
        })
    })
}

/// The canonical name of a stored tensor, or `None` if `is_known` accepts no candidate. Wrapper segments are removed,
/// and the `body` prefix is added or removed if needed: with the body `model.`, both `_orig_mod.norm.weight` and
/// `model.model.norm.weight` become `model.norm.weight`.
pub fn full_name(name: &str, body: &str, is_known: impl Fn(&str) -> bool) -> Option<String> {
    let parts = name.split('.').filter(|part| !WRAPPERS.contains(part));
    let plain = parts.collect::<Vec<_>>().join(".");
    let longer = format!("{body}{plain}");
    let shorter = plain.strip_prefix(body).unwrap_or(&plain).to_string();
    let mut names = [plain, longer, shorter].into_iter();
    names.find(|name| is_known(name))
}

/// The canonical name of a tensor or module outside the decoder: that in transformers 5, without its `model.`. `None` within the
/// decoder.
pub fn tower_name(composite: Option<&Composite>, name: &str) -> Option<String> {
    let class = composite.filter(|class| class.is_other(name))?;
    let parts = name.split('.').skip_while(|part| !class.is_other(part)).filter(|part| !WRAPPERS.contains(part));
    // Earlier versions of transformers nest SigLIP in one more module.
    Some(Vec::from_iter(parts).join(".").replace("vision_tower.vision_model.", "vision_tower."))
}
