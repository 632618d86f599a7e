//! What the `adapter_config.json` of a PEFT adapter says: on which checkpoint it stands, and how its
//! matrices change the weights there.
//!
//! Keys, defaults and patterns are those of PEFT's `LoraConfig`.

use std::path::Path;

use regex::Regex;
use serde_json::{Value, json};

use crate::family::Otherwise;
use crate::fields::{Fields, short};
use crate::{Error, Result, files};

/// A LoRA adapter (Hu et al., 2022, arXiv:2106.09685): W + s · B·A.
#[derive(Clone, Debug)]
pub struct Adapter {
    /// The checkpoint that it stands on, where it says so: a hub id or a path.
    pub base: Option<String>,
    /// What it was when its training began.
    pub start: Start,
    /// Whether rows of the changed weights have lengths of their own (DoRA: Liu et al., 2024, arXiv:2402.09353).
    pub has_magnitudes: bool,
    /// The `lora:` that trained it, where its folder says so.
    pub training: Option<Training>,
    /// `target_parameters`.
    parameters: Vec<String>,
    rank: usize,
    alpha: f64,
    ranks: Vec<(Regex, f64)>,
    alphas: Vec<(Regex, f64)>,
    /// Whether s is alpha over the root of the rank (Kalajdzievski, 2023, arXiv:2312.03732).
    by_root: bool,
}

/// The options of `lora:` that PEFT's files cannot express.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Training {
    /// Rank of every module. Stacked gate and up projections are stored with twice as much.
    pub rank: usize,
    /// Targets as the program named them; empty for all linear layers.
    pub targets: Vec<String>,
    /// Whether the base was rounded to NF4.
    pub is_on_nf4: bool,
}

/// The module that holds a layer's stacked experts in transformers 5.
pub const EXPERTS: &str = "mlp.experts";

/// The router of a layer in transformers 5.
pub const ROUTER: &str = "mlp.gate";

/// The parameters of [`EXPERTS`], each with the [`crate::names::ExpertNames::projections`] that an expert has there.
pub const STACKED: [(&str, &[usize]); 2] = [("gate_up_proj", &[0, 1]), ("down_proj", &[2])];

/// Prefix of the names of an adapter's tensors; some leave it out.
pub const PREFIX: &str = "base_model.model.";

/// PEFT's name for the module inside a wrapper.
pub const INNER: &str = "base_layer";

/// Which adapter the weights had when training began. PEFT takes it from W, so that the whole is as before,
/// and so does whoever reads the trained one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// One that changes nothing.
    Nothing,
    /// The largest singular values of W with their vectors (PiSSA: Meng et al., 2024, arXiv:2404.02948).
    Principal,
    /// The first columns of Q and rows of R, where W is QR (OLoRA: Büyükakyüz, 2024, arXiv:2406.01775).
    Orthonormal,
}

/// How one layer is changed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Scale {
    /// Rows of A and columns of B.
    pub rank: usize,
    /// What their product is multiplied by.
    pub factor: f64,
}

/// Options under which an adapter does more than W + s · B·A.
const OTHER: [&str; 9] = [
    "layer_replication",
    "alora_invocation_tokens",
    "trainable_token_indices",
    "use_qalora",
    "use_bdlora",
    "kasa_config",
    "monteclora_config",
    "arrow_config",
    "megatron_config",
];

const WAY_OUT: &str = "merge it with PEFT's `merge_and_unload()` and name the merged checkpoint";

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

    /// The adapter described by the contents of an `adapter_config.json`.
    pub fn from_json(json: &Value) -> Result<Adapter> {
        let fields = Fields(json);
        let other = |what: &str| {
            let error = Error::new(format!("{what} adapters are not read"));
            Err(error.help(WAY_OUT))
        };
        match fields.text("peft_type")? {
            Some("LORA") => {}
            kind => return other(kind.unwrap_or("unknown")),
        }
        let is_on = |key: &&&str| match fields.get(key) {
            None | Some(Value::Bool(false)) => false,
            Some(Value::Array(list)) => !list.is_empty(),
            Some(Value::Object(entries)) => !entries.is_empty(),
            Some(_) => true,
        };
        if let Some(key) = OTHER.iter().find(is_on) {
            return other(&format!("LoRA with `{key}`"));
        }
        Ok(Adapter {
            base: fields
                .text("base_model_name_or_path")?
                .filter(|name| !name.is_empty())
                .map(str::to_string),
            start: start(&fields)?,
            has_magnitudes: fields.is("use_dora", Otherwise::No)?,
            training: None,
            parameters: texts(&fields, "target_parameters")?,
            rank: fields.count("r")?.unwrap_or(8),
            alpha: fields.number("lora_alpha")?.unwrap_or(8.0),
            ranks: pattern(&fields, "rank_pattern")?,
            alphas: pattern(&fields, "alpha_pattern")?,
            by_root: fields.is("use_rslora", Otherwise::No)?,
        })
    }

    /// Whether it was trained on a base that was rounded to NF4.
    pub fn is_on_nf4(&self) -> bool {
        self.training
            .as_ref()
            .is_some_and(|training| training.is_on_nf4)
    }

    /// The whole name of the parameter that a factor adapts, if `target_parameters` selects it. `module` is the factor's
    /// name before `.lora_`. PEFT nests the wrappers of one module's parameters, the last parameter outermost.
    pub fn parameter(&self, module: &str) -> Option<String> {
        let (inner, holder): (Vec<&str>, Vec<&str>) =
            module.split('.').partition(|part| *part == INNER);
        let holder = holder.join(".");
        let own: &[&str] = if is_named(&holder, EXPERTS) {
            &[STACKED[1].0, STACKED[0].0]
        } else {
            &["weight"]
        };
        let names = own.iter().map(|name| format!("{holder}.{name}"));
        names
            .filter(|name| self.parameters.iter().any(|target| is_named(name, target)))
            .nth(inner.len())
    }

    /// How a module or a [parameter](Adapter::parameter), such as `model.layers.0.self_attn.q_proj`, is changed.
    pub fn scale(&self, module: &str) -> Scale {
        let named = |patterns: &[(Regex, f64)]| {
            let mut patterns = patterns.iter();
            patterns.find_map(|(name, number)| name.is_match(module).then_some(*number))
        };
        let rank = named(&self.ranks).map_or(self.rank, |rank| rank as usize);
        let alpha = named(&self.alphas).unwrap_or(self.alpha);
        let divisor = if self.by_root {
            (rank as f64).sqrt()
        } else {
            rank as f64
        };
        Scale {
            rank,
            factor: alpha / divisor,
        }
    }
}

impl Training {
    /// The contents of [`files::ADAPTER_TRAINING`].
    pub fn to_json(&self) -> Value {
        json!({ "rank": self.rank, "targets": self.targets, "bits": if self.is_on_nf4 { 4 } else { 16 } })
    }

    fn from_json(json: &Value) -> Result<Training> {
        let fields = Fields(json);
        Ok(Training {
            rank: fields
                .count("rank")?
                .ok_or_else(|| Error::new("`rank` is missing"))?,
            targets: texts(&fields, "targets")?,
            is_on_nf4: match fields.count("bits")? {
                None | Some(16) => false,
                Some(4) => true,
                Some(bits) => {
                    return Err(Error::new(format!(
                        "`bits` should be 4 or 16; it is {bits}"
                    )));
                }
            },
        })
    }
}

/// PEFT's rule: a target is a module's whole name, or its end after a dot.
pub fn is_named(module: &str, target: &str) -> bool {
    let rest = module.strip_suffix(target);
    rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

fn read<T>(path: &Path, parse: impl Fn(&Value) -> Result<T>) -> Result<T> {
    let place = format!("`{}`", path.display());
    let failed = |why: String| Error::new(why).within(&place);
    let text = std::fs::read_to_string(path).map_err(|e| failed(e.to_string()))?;
    let json = serde_json::from_str(&text).map_err(|e| failed(e.to_string()))?;
    parse(&json).map_err(|error| error.within(&place))
}

fn texts(fields: &Fields, key: &str) -> Result<Vec<String>> {
    let wrong = |value| {
        Error::new(format!(
            "`{key}` should list names; it has {}",
            short(value)
        ))
    };
    let values = fields.list(key)?.into_iter().flatten();
    values
        .map(|value| value.as_str().map(String::from).ok_or_else(|| wrong(value)))
        .collect()
}

fn start(fields: &Fields) -> Result<Start> {
    let key = "init_lora_weights";
    let Some(Value::String(name)) = fields.get(key) else {
        return Ok(Start::Nothing);
    };
    match name.to_lowercase().as_str() {
        "pissa" => Ok(Start::Principal),
        "olora" => Ok(Start::Orthonormal),
        "gaussian" | "eva" | "orthogonal" | "mica" | "nora" => Ok(Start::Nothing),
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

/// Numbers by modules, each named by its whole name, its end or a regular expression for one of these.
fn pattern(fields: &Fields, key: &str) -> Result<Vec<(Regex, f64)>> {
    let entries = fields.object(key)?.into_iter().flatten();
    entries
        .map(|(name, value)| {
            let wrong = |what: String| Error::new(format!("`{key}`: {what}"));
            let regex = Regex::new(&format!(r"^(?:.*\.)?(?:{name})$")).map_err(|_| {
                wrong(format!("`{name}` is no pattern that is understood")).help(WAY_OUT)
            })?;
            let number = value.as_f64().filter(|n| *n > 0.0);
            let number = number.ok_or_else(|| {
                let value = short(value);
                wrong(format!(
                    "`{name}` should be a positive number; it is {value}"
                ))
            })?;
            Ok((regex, number))
        })
        .collect()
}
