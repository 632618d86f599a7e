//! What `config.json` says about a model: its shape, before any weight is read.

use std::path::Path;

use serde_json::Value;

use crate::architecture::{self, HeadKind};
use crate::composite::Composite;
use crate::delta::{self, Delta, DeltaLayers};
use crate::family::{
    EmbedScale, Encoding, Family, Heads, Otherwise, QkNorm, QueryScale, Residual, Width, Windows,
};
use crate::fields::{Fields, short};
use crate::files;
use crate::layers::CustomBlock;
use crate::names::{Ahead, MlpNames};
use crate::quantization::Quantization;
use crate::rope::{self, Rope, Ropes};
use crate::routing;
pub use crate::routing::Routing;
use crate::{Activation, Error, NormKind, Result};

/// The shape of a decoder.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// The family it belongs to.
    pub family: &'static Family,
    /// The class of its checkpoint, where that has other parts too.
    pub within: Option<&'static Composite>,
    /// Rows of the embedding and of the head.
    pub vocab: usize,
    /// Width of the residual stream.
    pub hidden: usize,
    /// Width of the MLP.
    pub intermediate: usize,
    /// Decoder layers.
    pub layers: usize,
    /// Query heads.
    pub heads: usize,
    /// Key and value heads; divides `heads`.
    pub kv_heads: usize,
    /// Width of a head.
    pub head_dim: usize,
    /// Longest sequence, prompt and response together.
    pub positions: usize,
    /// Every norm.
    pub norm: Norm,
    /// What the norms of queries and keys go over, where there are any.
    pub qk_norm: Option<QkNorm>,
    /// The layers that have a state in the place of attention.
    pub delta: Option<DeltaLayers>,
    /// The family's own token mixer, in the place of attention.
    pub mixer: Option<CustomBlock>,
    /// The family's own MLP or MoE.
    pub mlp: Option<CustomBlock>,
    /// Layers behind the last one that a checkpoint may hold, and that are not computed.
    pub ahead: usize,
    /// How positions enter.
    pub encoding: Positions,
    /// What the two branches of a layer read.
    pub branches: Branches,
    /// Of each layer, how many tokens back attention reaches, the token itself counted; none where it
    /// reaches all.
    pub windows: Vec<Option<usize>>,
    /// What attention's products are multiplied by.
    pub query_scale: f64,
    /// The bound c of attention's products x, which become c · tanh(x / c).
    pub attention_cap: Option<f64>,
    /// The same of logits.
    pub logit_cap: Option<f64>,
    /// Divisor of a language head's logits.
    pub logit_divisor: f64,
    /// What embeddings are multiplied by.
    pub embed_scale: Option<f64>,
    /// What stands between the matrices of an MLP.
    pub gate: Gate,
    /// The mixture of experts, where the model has one.
    pub routing: Option<Routing>,
    /// Whether the head is the embedding.
    pub tied: bool,
    /// Whether the query, key and value projections have biases.
    pub qkv_bias: bool,
    /// Whether the attention's output projection has a bias.
    pub o_bias: bool,
    /// Whether the projections of the MLP have biases.
    pub mlp_bias: bool,
    /// What stands on the body.
    pub head: HeadKind,
    /// Standard deviation of weights that are drawn anew.
    pub init_range: f64,
}

/// A norm apart from its weights.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Norm {
    /// Which norm.
    pub kind: NormKind,
    /// Added to the mean square.
    pub eps: f64,
    /// Added to the stored weight: 1 where checkpoints hold the distance from the identity.
    pub offset: f64,
}

/// How the widened lines of an MLP become the input of its last matrix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gate {
    /// `f(gate) · up`, the two side by side: `[lines, 2 · width]` to `[lines, width]`.
    Gated(Activation),
    /// `f(x)`: `[lines, width]` to the same.
    Plain(Activation),
}

impl Gate {
    /// Columns of the widened lines for `width` columns of the last matrix.
    pub fn columns(self, width: usize) -> usize {
        match self {
            Gate::Gated(_) => 2 * width,
            Gate::Plain(_) => width,
        }
    }

    /// The function.
    pub fn activation(self) -> Activation {
        match self {
            Gate::Gated(activation) | Gate::Plain(activation) => activation,
        }
    }
}

/// How positions enter a model.
#[derive(Clone, Debug, PartialEq)]
pub enum Positions {
    /// Queries and keys are turned.
    Rotary(Ropes),
    /// A table with a vector a position.
    Learned,
}

/// What the two branches of a layer read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Branches {
    /// The MLP reads what attention has added to.
    Sequential,
    /// Both read the layer's input.
    Parallel,
}

impl Config {
    /// The same shape with another number of layers, whose kinds follow each other as here.
    pub fn with_layers(&self, layers: usize) -> Config {
        fn keep<T: Clone>(all: &mut Vec<T>, layers: usize) {
            *all = all.iter().cycle().take(layers).cloned().collect();
        }
        let mut config = self.clone();
        config.layers = layers;
        keep(&mut config.windows, layers);
        if let Positions::Rotary(ropes) = &mut config.encoding {
            keep(&mut ropes.of_layer, layers);
        }
        if let Some(routing) = &mut config.routing {
            keep(&mut routing.layers, layers);
            keep(&mut routing.biases, layers);
        }
        if let Some(delta) = &mut config.delta {
            keep(&mut delta.layers, layers);
        }
        config
    }

    /// The different rotary positions of its layers.
    pub fn ropes(&self) -> &[Rope] {
        match &self.encoding {
            Positions::Rotary(ropes) => &ropes.kinds,
            Positions::Learned => &[],
        }
    }

    /// Which of [`Config::ropes`] a layer has.
    pub fn rope_of(&self, layer: usize) -> Option<usize> {
        match &self.encoding {
            Positions::Rotary(ropes) => ropes.of_layer[layer],
            Positions::Learned => None,
        }
    }

    /// The weight of the load-balancing loss, where training has one.
    pub fn balance(&self) -> Option<f64> {
        let weight = self.routing.as_ref()?.balance;
        (weight != 0.0).then_some(weight)
    }

    /// Reads `config.json` in a checkpoint directory.
    pub fn load(dir: &Path) -> Result<Config> {
        let path = dir.join(files::CONFIG);
        let text = std::fs::read_to_string(&path).map_err(|e| {
            Error::new(if dir.is_dir() {
                format!("cannot read `{}`: {e}", path.display())
            } else {
                format!("no checkpoint directory `{}`", dir.display())
            })
        })?;
        let json: Value = serde_json::from_str(&text)
            .map_err(|e| Error::new(format!("`{}` is not JSON: {e}", path.display())))?;
        Config::from_json(&json).map_err(|error| error.within(&format!("`{}`", path.display())))
    }

    /// The shape described by the contents of a `config.json`. What it leaves out has the family's defaults.
    pub fn from_json(json: &Value) -> Result<Config> {
        if let Some(class) = Composite::of(json) {
            let decoder = Config::from_json(&class.decoder(json)?.into())?;
            return Ok(Config {
                within: Some(class),
                ..decoder
            });
        }
        let (family, head) = architecture::of_config(json)?;
        let fields = Fields(json);
        fields.refuse(family.off)?;
        Quantization::from_json(json)?;
        let sizes = &family.sizes;
        let activation = activation(family, &fields)?;
        let hidden = fields.size(&sizes.hidden)?;
        let layers = fields.size(&sizes.layers)?;
        if layers > MOST_LAYERS {
            return Err(Error::new(format!(
                "`{}` is {layers}; no model has more than {MOST_LAYERS}",
                fields.first(sizes.layers.names).unwrap_or_default()
            )));
        }
        let (heads, kv_heads, head_dim) = attention(family, &fields, hidden)?;
        let mut positions = fields.size(&sizes.positions)?;
        let windows = windows(family, &fields, layers)?;
        let encoding = match family.encoding {
            Encoding::Learned => Positions::Learned,
            _ => {
                let ropes = rope::by_layer(&fields, family, &windows, head_dim, positions)?;
                positions = ropes
                    .kinds
                    .iter()
                    .filter_map(|rope| rope.limit)
                    .fold(positions, usize::min);
                Positions::Rotary(ropes)
            }
        };
        let intermediate = match &sizes.intermediate {
            Width::Own(size) => fields.size(size)?,
            Width::FourTimes(key) => fields.count(key)?.unwrap_or(4 * hidden),
        };
        let eps = fields.number(family.eps.0)?.unwrap_or(family.eps.1);
        let has_qk_norm = family.names.qk_norm.is_some() && fields.flag(family.qk_norm.0)?;
        let mut config = Config {
            family,
            mixer: None,
            mlp: None,
            within: None,
            qk_norm: has_qk_norm.then_some(family.qk_norm.1),
            delta: match family.names.delta {
                Some(_) => Some(delta::read(&fields, layers, eps)?),
                None => None,
            },
            ahead: match family.names.ahead {
                Ahead::Behind(key) => fields.number(key)?.unwrap_or(1.0) as usize,
                _ => 0,
            },
            vocab: fields.size(&sizes.vocab)?,
            hidden,
            intermediate,
            layers,
            heads,
            kv_heads,
            head_dim,
            positions,
            norm: Norm {
                kind: family.norm,
                eps,
                offset: family.norm_offset,
            },
            encoding,
            branches: match family.residual {
                Residual::Config if fields.is("use_parallel_residual", Otherwise::Yes)? => {
                    Branches::Parallel
                }
                _ => Branches::Sequential,
            },
            windows,
            query_scale: query_scale(family, &fields, head_dim)?,
            attention_cap: cap(&fields, family.attention_cap)?,
            logit_cap: cap(&fields, family.logit_cap)?,
            logit_divisor: 1.0,
            embed_scale: (family.embed_scale == EmbedScale::RootHidden)
                .then(|| (hidden as f64).sqrt()),
            gate: match family.names.mlp {
                MlpNames::Plain(_) => Gate::Plain(activation),
                _ => Gate::Gated(activation),
            },
            routing: match &family.experts {
                Some(experts) => routing::read(experts, &fields, layers, intermediate)?,
                None => None,
            },
            tied: fields.is("tie_word_embeddings", family.tied)?,
            qkv_bias: fields.flag(family.qkv_bias)?,
            o_bias: fields.flag(family.o_bias)?,
            mlp_bias: fields.flag(family.mlp_bias)?,
            head,
            init_range: fields.number("initializer_range")?.unwrap_or(0.02),
        };
        (family.extend)(&mut config, &fields)?;
        if config.heads.saturating_mul(config.head_dim) > MOST_COLUMNS {
            return Err(Error::new(
                "its sizes make a model of more weights than any machine holds",
            ));
        }
        Ok(config)
    }

    /// Factor of the output of the last norm, where it is not 1. Scaling the states spares a pass over the logits.
    pub fn state_scale(&self) -> Option<f64> {
        (self.head == HeadKind::Language && self.logit_divisor != 1.0)
            .then(|| 1.0 / self.logit_divisor)
    }

    /// The sizes of layer `index`, where it is a gated delta layer.
    pub fn delta(&self, index: usize) -> Option<&Delta> {
        self.delta
            .as_ref()
            .filter(|delta| delta.layers[index])
            .map(|delta| &delta.shape)
    }

    /// Whether a tensor, by its name in the family, is of a layer that predicts ahead.
    pub fn is_ahead(&self, tensor: &str) -> bool {
        let names = self.family.names;
        let number = || {
            tensor
                .strip_prefix(names.layer)?
                .split('.')
                .next()?
                .parse::<usize>()
                .ok()?
                .checked_sub(self.layers)
        };
        matches!(names.ahead, Ahead::Under(start) if tensor.starts_with(start))
            || number().is_some_and(|n| n < self.ahead)
    }

    /// The biases by which routers choose, each with its layer and its name in a checkpoint.
    pub fn choice_biases(&self) -> Vec<(usize, String)> {
        let names = self.family.names;
        let name = |i| {
            Some((
                i,
                format!(
                    "{}{i}.{}",
                    names.layer,
                    self.experts(i).and(names.experts.as_ref())?.choice_bias?
                ),
            ))
        };
        (0..self.layers).filter_map(name).collect()
    }

    /// The mixture of experts of layer `index`, where it has one.
    pub fn experts(&self, index: usize) -> Option<&Routing> {
        self.routing.as_ref().filter(|r| r.layers[index])
    }
}

/// Layers beyond which a number is a mistake, and not worth the memory of a list.
const MOST_LAYERS: usize = 1 << 20;

/// Columns of all heads beyond which sums of such sizes could overflow.
const MOST_COLUMNS: usize = 1 << 50;

/// Query heads, key and value heads, and the width of one.
fn attention(family: &Family, fields: &Fields, hidden: usize) -> Result<(usize, usize, usize)> {
    let heads = fields.size(&family.sizes.heads)?;
    let (kv_heads, width) = match family.heads {
        Heads::Even => (heads, None),
        Heads::Grouped { shared, width } => {
            let key = "num_key_value_heads";
            let kv_heads = match fields.count(key)? {
                Some(count) => count,
                // Null is not absent: each query then has its own.
                None if fields.names(key) => heads,
                None => shared.unwrap_or(heads),
            };
            (kv_heads, fields.count("head_dim")?.or(width))
        }
    };
    if heads % kv_heads != 0 {
        let error = Error::new(format!(
            "{heads} attention heads are not a multiple of {kv_heads} key-value heads"
        ));
        return Err(if fields.names("num_key_value_heads") {
            error
        } else {
            error.help(format!(
                "`num_key_value_heads` is not there; in {} it is then {kv_heads}",
                family.architecture
            ))
        });
    }
    match width {
        Some(width) => Ok((heads, kv_heads, width)),
        None if hidden.is_multiple_of(heads) => Ok((heads, kv_heads, hidden / heads)),
        None => {
            let name = |names: &[&'static str]| fields.first(names).unwrap_or(names[0]);
            Err(Error::new(format!(
                "`{}` is {hidden}, which {heads} heads (`{}`) cannot share evenly",
                name(family.sizes.hidden.names),
                name(family.sizes.heads.names)
            )))
        }
    }
}

fn activation(family: &Family, fields: &Fields) -> Result<Activation> {
    let key = family.activation_field;
    match fields.text(key)? {
        None => Ok(family.activation),
        Some("silu" | "swish") => Ok(Activation::Silu),
        Some("gelu") => Ok(family.gelu),
        Some("gelu_new" | "gelu_fast" | "gelu_pytorch_tanh") => Ok(Activation::GeluTanh),
        Some(other) => {
            let error = Error::new(format!("`{key}`: activation `{other}` is not supported"));
            Err(error.help("supported: silu, gelu, gelu_new, gelu_pytorch_tanh"))
        }
    }
}

fn query_scale(family: &Family, fields: &Fields, head_dim: usize) -> Result<f64> {
    let width = 1.0 / (head_dim as f64).sqrt();
    match family.query_scale {
        QueryScale::Width => Ok(width),
        QueryScale::Optional if fields.is("scale_attn_weights", Otherwise::Yes)? => Ok(width),
        QueryScale::Optional => Ok(1.0),
        QueryScale::Config => {
            let scalar = fields.positive("query_pre_attn_scalar")?.unwrap_or(256.0);
            Ok(1.0 / scalar.sqrt())
        }
    }
}

/// A bound; null takes it away.
fn cap(fields: &Fields, option: Option<(&str, Option<f64>)>) -> Result<Option<f64>> {
    match option {
        Some((key, default)) if !fields.names(key) => Ok(default),
        Some((key, _)) => fields.positive(key),
        None => Ok(None),
    }
}

fn windows(family: &Family, fields: &Fields, layers: usize) -> Result<Vec<Option<usize>>> {
    let there = match family.windows {
        Windows::Never => false,
        Windows::All | Windows::Alternating | Windows::AllButEvery(_) => true,
        Windows::AllIfUsed | Windows::FromLayer | Windows::Unturned => {
            fields.is("use_sliding_window", Otherwise::No)?
        }
    };
    let key = "sliding_window";
    let width = match there {
        false => None,
        true if fields.names(key) => fields.count(key)?,
        true => family.window,
    };
    let Some(width) = width else {
        return Ok(vec![None; layers]);
    };
    let slides: Vec<bool> = match (family.windows, fields.list("layer_types")?) {
        (Windows::Never | Windows::All | Windows::AllIfUsed, _) => vec![true; layers],
        (_, Some(types)) => layer_types(types, layers, "sliding_attention")?,
        (Windows::FromLayer, None) => {
            let first = fields.number("max_window_layers")?.unwrap_or(28.0) as usize;
            (0..layers).map(|i| i >= first).collect()
        }
        (Windows::Alternating, None) => (0..layers).map(|i| i % 2 == 0).collect(),
        (Windows::AllButEvery(every), None) => {
            let every = fields.count("sliding_window_pattern")?.unwrap_or(every);
            (1..=layers).map(|n| n % every != 0).collect()
        }
        (Windows::Unturned, None) => rope::turned(fields, family, layers)?
            .iter()
            .map(|turns| !turns)
            .collect(),
    };
    Ok(slides.into_iter().map(|s| s.then_some(width)).collect())
}

/// Whether each layer is of the `other` kind than full attention, from `layer_types`.
pub(crate) fn layer_types(types: &[Value], layers: usize, other: &str) -> Result<Vec<bool>> {
    if types.len() != layers {
        return Err(Error::new(format!(
            "`layer_types` lists {} layers; the model has {layers}",
            types.len()
        )));
    }
    types
        .iter()
        .map(|kind| match kind.as_str() {
            Some("full_attention") => Ok(false),
            Some(kind) if kind == other => Ok(true),
            _ => {
                let message = format!("`layer_types`: {} is not supported", short(kind));
                Err(Error::new(message).help(format!("supported: full_attention, {other}")))
            }
        })
        .collect()
}
