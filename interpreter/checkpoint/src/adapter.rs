//! The `adapter_config.json` of a PEFT adapter: its base checkpoint, and how its factors change the base weights.
//!
//! Keys, defaults and patterns are those of PEFT's `LoraConfig`.
//!
//! The *factors* are LoRA's matrices A and B. A *table* is a matrix with one row per token: the embedding or the LM
//! head.

pub mod contents;
mod validation;

use std::path::Path;

use regex::Regex;
use serde_json::{Value, json};

use crate::fields::{Fields, Ledger, is_off, short};
pub use crate::names::STACKED;
pub use crate::targets::is_named;
use crate::targets::{ALL_LINEAR, Table};
use crate::{Error, Result, files};

/// A LoRA adapter (Hu et al., 2022, arXiv:2106.09685): W + s · B·A.
#[derive(Clone, Debug)]
pub struct Adapter {
    /// The base checkpoint, if named: a hub id or a path.
    pub base: Option<String>,
    /// The branch, tag or commit of the base, if that is on the hub.
    pub revision: Option<String>,
    /// The initialisation before training.
    pub init: AdapterInit,
    /// Whether each row of an adapted weight has a learned magnitude (DoRA: Liu et al., 2024, arXiv:2402.09353).
    pub is_dora: bool,
    /// The `lora:` that trained the adapter, if its directory records it.
    pub training: Option<Training>,
    /// `ensure_weight_tying`: whether a tied head shares the embedding's adapter.
    pub ensures_tying: bool,
    /// The settings that have no effect here, as `key: value`.
    pub unread: Vec<String>,
    /// `trainable_token_indices`, by the end of a module's name. A plain list has no name, and is for the embedding.
    pub(crate) tokens: Vec<(Option<String>, Vec<u32>)>,
    targets: Selector,
    excluded: Selector,
    /// `layers_to_transform`; empty for all.
    layers: Vec<u64>,
    /// `modules_to_save`.
    saved_modules: Vec<String>,
    /// `target_parameters`.
    parameters: Vec<String>,
    rank: usize,
    alpha: f64,
    ranks: Vec<(Regex, f64)>,
    alphas: Vec<(Regex, f64)>,
    /// Whether s is alpha / √rank (rsLoRA: Kalajdzievski, 2023, arXiv:2312.03732).
    is_rslora: bool,
}

/// The value of `target_modules` or `exclude_modules`.
#[derive(Clone, Debug)]
enum Selector {
    Names(Vec<String>),
    AllLinear,
    /// A regex for full names; `None` if it has Python syntax that the `regex` crate lacks.
    Pattern(Option<Regex>),
}

/// The options of `lora:` that PEFT's files cannot express.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Training {
    /// Rank of every module. Stacked gate and up projections are stored with twice this rank.
    pub rank: usize,
    /// Targets as the program named them; empty for all linear layers.
    pub targets: Vec<String>,
    /// Whether the base was quantised to NF4.
    pub is_on_nf4: bool,
}

/// The module that holds a layer's stacked experts in transformers 5.
pub const EXPERTS: &str = "mlp.experts";

/// The head's module in transformers 5, also where checkpoints have another name for it.
pub const LM_HEAD: &str = "lm_head";

/// The router of a layer in transformers 5.
pub const ROUTER: &str = "mlp.gate";

/// Prefix of an adapter's tensor names; some adapters omit it.
pub const PREFIX: &str = "base_model.model.";

/// PEFT's name for the module inside a wrapper.
pub const INNER: &str = "base_layer";

/// PEFT's name for the wrapper of a table with trained rows.
pub const TOKEN_ADAPTER: &str = "token_adapter";

/// The tensor of a [`TOKEN_ADAPTER`]'s trained rows. They replace the base's rows, although the name says "delta".
pub const TOKEN_ROWS: &str = "trainable_tokens_delta";

/// An adapter's `init_lora_weights`. PEFT subtracts the initial B·A from W, so that the model starts unchanged;
/// loading the trained adapter must do the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdapterInit {
    /// B·A starts at zero.
    Zero,
    /// The top singular values and vectors of W (PiSSA: Meng et al., 2024, arXiv:2404.02948).
    Pissa,
    /// The first columns of Q and rows of R, for W = QR (OLoRA: Büyükakyüz, 2024, arXiv:2406.01775).
    Olora,
}

/// LoRA rank and scaling of one module.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Scale {
    /// Rows of A and columns of B.
    pub rank: usize,
    /// The scaling s of B·A.
    pub factor: f64,
}

/// Options under which an adapter does more than W + s · B·A.
const UNSUPPORTED: [&str; 8] = [
    "layer_replication",
    "alora_invocation_tokens",
    "use_qalora",
    "use_bdlora",
    "kasa_config",
    "monteclora_config",
    "arrow_config",
    "megatron_config",
];

/// Settings that mattered only in the adapter's training, or that its tensors show too.
const HARMLESS: [&str; 18] = [
    "astra_config",
    "auto_mapping",
    "bias",
    "corda_config",
    "eva_config",
    "fan_in_fan_out",
    "inference_mode",
    "layers_pattern",
    "loftq_config",
    "lora_bias",
    "lora_dropout",
    "lora_ga_config",
    "megatron_core",
    "peft_version",
    "qalora_group_size",
    "runtime_config",
    "task_type",
    "velora_config",
];

const MERGE_HELP: &str = "merge it with PEFT's `merge_and_unload()` and name the merged checkpoint";

impl Adapter {
    /// Reads `adapter_config.json` in the directory of an adapter.
    pub fn load(dir: &Path) -> Result<Adapter> {
        let mut adapter = read(&dir.join(files::ADAPTER_CONFIG), Adapter::from_json)?;
        let training = dir.join(files::ADAPTER_TRAINING);
        if training.is_file() {
            adapter.training = Some(read(&training, Training::from_json)?);
        }
        Ok(adapter)
    }

    /// Parses the contents of an `adapter_config.json`.
    pub fn from_json(json: &Value) -> Result<Adapter> {
        let ledger = Ledger::new(json);
        let fields = ledger.fields();

        let unsupported = |what: &str| {
            let error = Error::new(format!("{what} adapters are not supported"));
            Err(error.help(MERGE_HELP))
        };
        match fields.text("peft_type")? {
            Some("LORA") => {}
            kind => return unsupported(kind.unwrap_or("unknown")),
        }
        let is_on = |key: &&&str| fields.get(key).is_some_and(|value| !is_off(value));
        if let Some(key) = UNSUPPORTED.iter().find(is_on) {
            return unsupported(&format!("LoRA with `{key}`"));
        }

        // Old versions of Unsloth wrote their own name, which is no revision. Left unread, it is reported as unused.
        let revision = if json["revision"] == "unsloth" { None } else { fields.text("revision")? };

        Ok(Adapter {
            base: fields.text("base_model_name_or_path")?.filter(|name| !name.is_empty()).map(str::to_string),
            revision: revision.filter(|name| !name.is_empty()).map(str::to_string),
            init: init(&fields)?,
            is_dora: fields.bool_or("use_dora", false)?,
            training: None,
            parameters: texts(&fields, "target_parameters")?,
            rank: fields.count("r")?.unwrap_or(8),
            alpha: fields.number("lora_alpha")?.unwrap_or(8.0),
            ranks: pattern(&fields, "rank_pattern")?,
            alphas: pattern(&fields, "alpha_pattern")?,
            is_rslora: fields.bool_or("use_rslora", false)?,
            ensures_tying: fields.bool_or("ensure_weight_tying", false)?,
            tokens: token_indices(&fields)?,
            targets: Selector::read(&fields, "target_modules")?,
            excluded: Selector::read(&fields, "exclude_modules")?,
            layers: match fields.get("layers_to_transform") {
                Some(Value::Array(layers)) => layers.iter().filter_map(Value::as_u64).collect(),
                one => one.and_then(Value::as_u64).into_iter().collect(),
            },
            saved_modules: texts(&fields, "modules_to_save")?,
            // This field must come last, after all other keys have been read.
            unread: ledger.unread(&HARMLESS),
        })
    }

    /// The tokens whose rows of a module are trained, in the order of those rows.
    pub fn tokens_of(&self, module: &str) -> Option<&[u32]> {
        let table = Table::named(module)?;
        let is_same_table = |name: Option<&str>| name.map_or(Some(Table::Embedding), Table::named) == Some(table);
        self.tokens
            .iter()
            .find(|(name, ids)| is_same_table(name.as_deref()) && !ids.is_empty())
            .map(|(_, ids)| &ids[..])
    }

    /// The tokens with a trained row in any module.
    pub fn tokens(&self) -> impl Iterator<Item = u32> {
        self.tokens.iter().flat_map(|(_, ids)| ids).copied()
    }

    /// Whether PEFT is certain to give LoRA factors to a linear layer or a table.
    pub fn is_target(&self, module: &str) -> bool {
        let layer = module.split('.').find_map(|part| part.parse().ok());
        let is_in_layers = self.layers.is_empty() || layer.is_some_and(|layer| self.layers.contains(&layer));
        is_in_layers && self.targets.selects(module) == Some(true) && self.excluded.selects(module) == Some(false)
    }

    /// Whether `target_parameters` has a parameter.
    pub fn is_target_parameter(&self, name: &str) -> bool {
        self.parameters.iter().any(|target| is_named(name, target))
    }

    /// Whether `modules_to_save` has a module, or one that contains it.
    pub fn saves_whole(&self, module: &str) -> bool {
        self.saved_modules.iter().any(|name| format!(".{module}.").contains(&format!(".{name}.")))
    }

    /// Whether the adapter was trained on an NF4-quantised base (QLoRA).
    pub fn is_on_nf4(&self) -> bool {
        self.training.as_ref().is_some_and(|training| training.is_on_nf4)
    }

    /// The full name of the parameter that a factor adapts, if `target_parameters` selects it. `module` is the factor's
    /// name before `.lora_`.
    ///
    /// PEFT does not store the parameter's name. It wraps a module once per adapted parameter, the last one outermost,
    /// so the number of `base_layer` parts identifies the parameter. If both of the experts' parameters are adapted,
    /// `mlp.experts` means `down_proj`, and `mlp.experts.base_layer` means `gate_up_proj`.
    pub fn parameter(&self, module: &str) -> Option<String> {
        let (wrappers, holder): (Vec<&str>, Vec<&str>) = module.split('.').partition(|part| *part == INNER);
        let holder = holder.join(".");
        let parameters: &[&str] = if is_named(&holder, EXPERTS) { &[STACKED[1].0, STACKED[0].0] } else { &["weight"] };
        let names = parameters.iter().map(|name| format!("{holder}.{name}"));
        names.filter(|name| self.is_target_parameter(name)).nth(wrappers.len())
    }

    /// Rank and scaling of a module or [parameter](Adapter::parameter), such as `model.layers.0.self_attn.q_proj`.
    pub fn scale(&self, module: &str) -> Scale {
        let first_match = |patterns: &[(Regex, f64)]| {
            patterns.iter().find_map(|(name, number)| name.is_match(module).then_some(*number))
        };
        let rank = first_match(&self.ranks).map_or(self.rank, |rank| rank as usize);
        let alpha = first_match(&self.alphas).unwrap_or(self.alpha);

        let divisor = if self.is_rslora { (rank as f64).sqrt() } else { rank as f64 };
        Scale { rank, factor: alpha / divisor }
    }
}

impl Selector {
    fn read(fields: &Fields, key: &str) -> Result<Selector> {
        Ok(match fields.get(key).and_then(Value::as_str) {
            Some(ALL_LINEAR) => Selector::AllLinear,
            Some(pattern) => Selector::Pattern(Regex::new(&format!("^(?:{pattern})$")).ok()),
            None => Selector::Names(texts(fields, key)?),
        })
    }

    /// Whether a module is selected; `None` for a pattern that did not compile.
    fn selects(&self, module: &str) -> Option<bool> {
        Some(match self {
            Selector::Names(names) => names.iter().any(|name| is_named(module, name)),
            Selector::AllLinear => Table::named(module).is_none(),
            Selector::Pattern(pattern) => pattern.as_ref()?.is_match(module),
        })
    }
}

impl Training {
    /// The contents of [`files::ADAPTER_TRAINING`].
    pub fn to_json(&self) -> Value {
        json!({ "rank": self.rank, "targets": self.targets, "bits": if self.is_on_nf4 { 4 } else { 16 } })
    }

    fn from_json(json: &Value) -> Result<Training> {
        let fields = Fields::new(json);
        Ok(Training {
            rank: fields.count("rank")?.ok_or_else(|| Error::new("`rank` is missing"))?,
            targets: texts(&fields, "targets")?,
            is_on_nf4: match fields.count("bits")? {
                None | Some(16) => false,
                Some(4) => true,
                Some(bits) => {
                    return Err(Error::new(format!("`bits` should be 4 or 16; it is {bits}")));
                }
            },
        })
    }
}

fn read<T>(path: &Path, parse: impl Fn(&Value) -> Result<T>) -> Result<T> {
    let place = format!("`{}`", path.display());
    let failed = |why: String| Error::new(why).context(&place);
    let text = std::fs::read_to_string(path).map_err(|e| failed(e.to_string()).caused_by(&e))?;
    let json = serde_json::from_str(&text).map_err(|e| failed(e.to_string()))?;
    parse(&json).map_err(|error| error.context(&place))
}

fn texts(fields: &Fields, key: &str) -> Result<Vec<String>> {
    let invalid = |value| Error::new(format!("`{key}` should list names; it has {}", short(value)));
    let values = fields.list(key)?.into_iter().flatten();
    values.map(|value| value.as_str().map(String::from).ok_or_else(|| invalid(value))).collect()
}

fn token_indices(fields: &Fields) -> Result<Vec<(Option<String>, Vec<u32>)>> {
    let key = "trainable_token_indices";
    let ids = |value: &Value| -> Result<Vec<u32>> {
        serde_json::from_value(value.clone())
            .map_err(|_| Error::new(format!("`{key}` should list token ids; it has {}", short(value))))
    };

    match fields.get(key) {
        None => Ok(vec![]),
        Some(Value::Object(modules)) => {
            modules.iter().map(|(name, list)| Ok((Some(name.clone()), ids(list)?))).collect()
        }
        Some(list) => Ok(vec![(None, ids(list)?)]),
    }
}

fn init(fields: &Fields) -> Result<AdapterInit> {
    let key = "init_lora_weights";
    let Some(Value::String(name)) = fields.get(key) else {
        return Ok(AdapterInit::Zero);
    };

    match name.to_lowercase().as_str() {
        "pissa" => Ok(AdapterInit::Pissa),
        "olora" => Ok(AdapterInit::Olora),
        "gaussian" | "eva" | "orthogonal" | "mica" | "nora" => Ok(AdapterInit::Zero),
        _ => {
            let error = Error::new(format!(
                "`{key}` is \"{name}\": the weights that this adapter was trained on are not those of its base"
            ));
            Err(error.help(
                "save it as an ordinary LoRA adapter with PEFT's \
                 `save_pretrained(…, path_initial_model_for_weight_conversion=…)`, or name a merged checkpoint",
            ))
        }
    }
}

/// Parses `rank_pattern` or `alpha_pattern`. A key is a module's full name, a suffix, or a regex for either.
fn pattern(fields: &Fields, key: &str) -> Result<Vec<(Regex, f64)>> {
    let entries = fields.object(key)?.into_iter().flatten();
    entries
        .map(|(name, value)| {
            let invalid = |what: String| Error::new(format!("`{key}`: {what}"));
            let regex = Regex::new(&format!(r"^(?:.*\.)?(?:{name})$"))
                .map_err(|_| invalid(format!("`{name}` is not a supported pattern")).help(MERGE_HELP))?;
            let number = value.as_f64().filter(|n| *n > 0.0);
            let number = number.ok_or_else(|| {
                let value = short(value);
                invalid(format!("`{name}` should be a positive number; it is {value}"))
            })?;
            Ok((regex, number))
        })
        .collect()
}
