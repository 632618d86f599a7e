//! Rotary position embedding (RoPE): options, scaling and inverse frequencies.
//!
//! Pairs follow Hugging Face's `rotate_half` layout: element `i` rotates with element `i + width / 2` by
//! `position · frequency_i`.

use std::f64::consts::TAU;

use serde_json::{Value, json};

use super::family::{Encoding, Family, Scaling};
use crate::fields::{Fields, short};
use crate::{Error, Result};

/// The RoPE configurations of all layers.
#[derive(Clone, Debug, PartialEq)]
pub struct Ropes {
    /// The distinct configurations.
    pub kinds: Vec<Rope>,
    /// Each layer's index into `kinds`; `None` for a NoPE layer.
    pub of_layer: Vec<Option<usize>>,
}

/// One RoPE configuration: theta and frequency scaling.
#[derive(Clone, Debug, PartialEq)]
pub struct Rope {
    /// Rotary dimension: the leading elements of a head that are rotated; even.
    pub width: usize,
    /// Base of the geometric sequence of wavelengths.
    pub theta: f64,
    /// Scaling beyond the original context length.
    pub scaling: RopeScaling,
    /// Multiplier of rotated queries and keys: `attention_factor`.
    pub attention: f64,
    /// Maximum sequence length for which the frequencies hold; `None` for any.
    pub limit: Option<usize>,
}

/// The scaling of RoPE frequencies.
#[derive(Clone, Debug, PartialEq)]
pub enum RopeScaling {
    /// No scaling.
    None,
    /// Position interpolation: every frequency is divided by the factor.
    Linear {
        /// The divisor.
        factor: f64,
    },
    /// Llama 3: long wavelengths are scaled, short ones kept, those between interpolated.
    Llama3 {
        /// The divisor of low frequencies.
        factor: f64,
        /// Wavelengths above `original / low` are scaled.
        low: f64,
        /// Wavelengths below `original / high` are kept.
        high: f64,
        /// Original context length.
        original: f64,
    },
    /// YaRN (Peng et al., 2023): a linear ramp from unscaled frequencies at index `low` to scaled ones at `high`.
    Yarn {
        /// The divisor of low frequencies.
        factor: f64,
        /// Frequencies below this index are kept.
        low: f64,
        /// Frequencies above this index are scaled.
        high: f64,
    },
    /// LongRoPE (Ding et al., 2024): each frequency divided by its own factor.
    LongRope(Vec<f64>),
    /// p-RoPE (Barbero et al., 2024): only the highest frequencies of a whole head rotate.
    Proportional {
        /// The number of frequencies that are not 0.
        rotated: usize,
        /// Their divisor.
        factor: f64,
    },
}

const SUPPORTED_TYPES: &str = "supported: default, linear, dynamic, llama3, yarn, longrope";

/// Parses each layer's RoPE configuration, given the layers' sliding windows.
pub(crate) fn by_layer(
    fields: &Fields,
    family: &Family,
    windows: &[Option<usize>],
    head_dim: usize,
    positions: usize,
) -> Result<Ropes> {
    let read = |fields: &Fields| read(fields, family, head_dim, positions);
    let Encoding::RotaryByWindow(local_theta) = family.encoding else {
        let uses_rope = uses_rope(fields, family, windows.len())?;
        return Ok(Ropes {
            kinds: vec![read(fields)?],
            of_layer: uses_rope.into_iter().map(|rope| rope.then_some(0)).collect(),
        });
    };

    // Full and sliding-window layers each have their own options.
    let by_kind = match fields.object("rope_parameters")? {
        Some(options) => Value::Object(options.clone()),
        None => serde_json::from_str(family.rope_parameters).expect("the table holds JSON"),
    };
    let by_kind = Fields::new(&by_kind);
    let mut full = by_kind.object("full_attention")?.cloned().unwrap_or_default();
    full.extend(fields.object("rope_scaling")?.cloned().unwrap_or_default());
    let full = json!({ "rope_parameters": full, "rope_theta": fields.get("rope_theta") });
    let sliding = json!({
        "rope_parameters": by_kind.object("sliding_attention")?,
        "rope_theta": fields.positive("rope_local_base_freq")?.unwrap_or(local_theta),
    });

    Ok(Ropes {
        kinds: vec![read(&Fields::new(&full))?, read(&Fields::new(&sliding))?],
        // Index 0 is for full attention, and index 1 for sliding windows.
        of_layer: windows.iter().map(|window| Some(usize::from(window.is_some()))).collect(),
    })
}

/// Whether each layer has RoPE, as opposed to NoPE.
pub(crate) fn uses_rope(fields: &Fields, family: &Family, layers: usize) -> Result<Vec<bool>> {
    if family.encoding == Encoding::RotaryIfNamed {
        let is_rotary = fields.text("position_embedding_type")? == Some("rope");
        return Ok(vec![is_rotary; layers]);
    }
    let Encoding::RotaryButEvery(every) = family.encoding else {
        return Ok(vec![true; layers]);
    };

    let key = "no_rope_layers";
    let Some(listed) = fields.list(key)? else {
        let every = fields.count("no_rope_layer_interval")?.unwrap_or(every);
        return Ok((1..=layers).map(|n| n % every != 0).collect());
    };
    let has_rope = |layer: usize| Some(listed.get(layer)?.as_u64()? != 0);
    (0..layers).map(has_rope).collect::<Option<_>>().ok_or_else(|| {
        let given = short(&fields.0[key]);
        Error::new(format!("`{key}` should have a 0 or 1 for each of {layers} layers; it is {given}"))
    })
}

/// Parses `rope_theta` with `rope_scaling`, or, without `rope_scaling`, the `rope_parameters` of transformers 5.
///
/// `dynamic` and `longrope` scaling depend on the sequence length. A token would then be scored with other
/// frequencies than it was sampled with, so sequences are limited to the range of constant frequencies:
/// [`Rope::limit`].
fn read(fields: &Fields, family: &Family, head_dim: usize, positions: usize) -> Result<Rope> {
    let mut nested = None;
    for key in ["rope_parameters", "rope_scaling"] {
        nested = fields.object(key)?.filter(|o| !o.is_empty()).or(nested);
    }
    let nested = match nested {
        Some(map) => Value::Object(map.clone()),
        None => serde_json::from_str(family.rope_parameters).expect("the table holds JSON"),
    };
    let options = Fields::new(&nested);

    // Looks in the nested options first, then at the top level of `config.json`.
    let lookup = |keys: &[&str]| -> Result<Option<f64>> {
        for fields in [&options, fields] {
            for key in keys {
                if let Some(number) = fields.positive(key)? {
                    return Ok(Some(number));
                }
            }
        }
        Ok(None)
    };
    let theta = lookup(&["rope_theta", "rotary_emb_base"])?.unwrap_or(family.theta);
    let kind = match options.text("rope_type")? {
        Some(kind) => kind,
        None => options.text("type")?.unwrap_or("default"),
    };

    let fraction = lookup(&["partial_rotary_factor"])?;
    if kind == "proportional" && matches!(family.encoding, Encoding::RotaryByWindow(_)) && head_dim.is_multiple_of(2) {
        let rotated = (fraction.unwrap_or(1.0) * head_dim as f64) as usize / 2;
        let scaling = RopeScaling::Proportional { rotated, factor: options.positive("factor")?.unwrap_or(1.0) };
        return Ok(Rope { width: head_dim, theta, scaling, attention: 1.0, limit: None });
    }

    let fraction = match family.encoding {
        Encoding::PartialRotary(legacy_key, default) => match fraction {
            Some(fraction) => fraction,
            None => fields.positive(legacy_key)?.unwrap_or(default),
        },
        _ => match fraction {
            Some(other) if other != 1.0 => {
                return Err(Error::new(format!(
                    "`partial_rotary_factor` is {other}; {} rotates whole heads",
                    family.architecture
                )));
            }
            _ => 1.0,
        },
    };
    let width = (head_dim as f64 * fraction) as usize;
    if width == 0 || !width.is_multiple_of(2) || width > head_dim {
        return Err(Error::new(format!("rotary positions need an even head dimension; it is {width}")));
    }
    let plain = Rope { width, theta, scaling: RopeScaling::None, attention: 1.0, limit: None };

    let key = "original_max_position_embeddings";
    let outer_length = fields.positive(key)?;
    let inner_length = options.positive(key)?;
    let (kind, original) = match family.scaling {
        Scaling::Named | Scaling::ScaledQueries => (kind, inner_length.or(outer_length).unwrap_or(positions as f64)),
        Scaling::LongRope(default) => {
            let kind = match kind {
                "su" | "yarn" => "longrope",
                kind => kind,
            };
            (kind, outer_length.unwrap_or(default as f64))
        }
    };

    let mut rope = scaled_by(plain, kind, &options, original, positions)?;
    let scales_queries = options.number("llama_4_scaling_beta")?.is_some_and(|beta| beta != 0.0);
    if scales_queries && family.scaling == Scaling::ScaledQueries {
        rope.limit = Some(original as usize);
    }
    Ok(rope)
}

fn scaled_by(plain: Rope, kind: &str, options: &Fields, original: f64, positions: usize) -> Result<Rope> {
    let required = |key: &str| {
        options.positive(key)?.ok_or_else(|| Error::new(format!("rotary scaling `{kind}` needs a number `{key}`")))
    };

    let rope = match kind {
        "default" => plain,
        "linear" => Rope { scaling: RopeScaling::Linear { factor: required("factor")? }, ..plain },
        // Dynamic NTK changes frequencies only beyond the original context length.
        "dynamic" => Rope { limit: Some(positions), ..plain },
        "llama3" => {
            let low = required("low_freq_factor")?;
            let high = required("high_freq_factor")?;
            if low >= high {
                return Err(Error::new(format!(
                    "`high_freq_factor` is {high}; it should be above `low_freq_factor`, {low}"
                )));
            }
            Rope { scaling: RopeScaling::Llama3 { factor: required("factor")?, low, high, original }, ..plain }
        }
        "yarn" => yarn(plain, options, original, positions)?,
        "longrope" | "su" => longrope(plain, options, original, positions)?,
        other => {
            let error = Error::new(format!("rotary scaling `{other}` is not supported"));
            return Err(error.help(SUPPORTED_TYPES));
        }
    };
    Ok(rope)
}

fn yarn(plain: Rope, options: &Fields, original: f64, positions: usize) -> Result<Rope> {
    let factor = options.positive("factor")?.unwrap_or(positions as f64 / original);
    let temperature = |scale: f64| {
        if factor > 1.0 { 0.1 * scale * factor.ln() + 1.0 } else { 1.0 }
    };
    let nonzero = |key: &str| options.number(key).map(|n| n.filter(|n| *n != 0.0));
    let scales = (nonzero("mscale")?, nonzero("mscale_all_dim")?);
    let attention = options.number("attention_factor")?.unwrap_or_else(|| match scales {
        (Some(mscale), Some(mscale_all_dim)) => temperature(mscale) / temperature(mscale_all_dim),
        _ => temperature(1.0),
    });

    let width = plain.width as f64;
    // The index of the frequency that makes `turns` rotations over the original context length.
    let index = |turns: f64| width * (original / (turns * TAU)).ln() / (2.0 * plain.theta.ln());
    let low = index(nonzero("beta_fast")?.unwrap_or(32.0));
    let high = index(nonzero("beta_slow")?.unwrap_or(1.0));
    let (low, high) = if options.bool_or("truncate", true)? { (low.floor(), high.ceil()) } else { (low, high) };
    Ok(Rope {
        scaling: RopeScaling::Yarn { factor, low: low.max(0.0), high: high.min(width - 1.0) },
        attention,
        ..plain
    })
}

fn longrope(plain: Rope, options: &Fields, original: f64, positions: usize) -> Result<Rope> {
    let key = "short_factor";
    let listed = options.list(key)?;
    let factors: Vec<f64> = listed.into_iter().flatten().filter_map(Value::as_f64).collect();
    if factors.len() != plain.width / 2 {
        return Err(Error::new(format!(
            "rotary scaling `longrope` needs {} numbers in `{key}`; it has {}",
            plain.width / 2,
            factors.len()
        )));
    }

    let factor = options.positive("factor")?.unwrap_or(positions as f64 / original);
    let attention = options
        .number("attention_factor")?
        .unwrap_or_else(|| if factor > 1.0 { (1.0 + factor.ln() / original.ln()).sqrt() } else { 1.0 });
    Ok(Rope { scaling: RopeScaling::LongRope(factors), attention, limit: Some(original as usize), ..plain })
}

impl Rope {
    /// The `width / 2` scaled inverse frequencies (`inv_freq`), in radians per position.
    pub fn frequencies(&self) -> Vec<f32> {
        let half = self.width / 2;
        (0..half)
            .map(|i| {
                let plain = 1.0 / self.theta.powf(i as f64 / half as f64);
                self.scaling.apply(plain, i) as f32
            })
            .collect()
    }
}

impl RopeScaling {
    /// Scales `plain`, the frequency at index `i`. Llama 3's rule is from the reference code of Llama 3.1.
    fn apply(&self, plain: f64, i: usize) -> f64 {
        match self {
            RopeScaling::None => plain,
            RopeScaling::Linear { factor } => plain / factor,
            RopeScaling::Llama3 { factor, low, high, original } => {
                let turns = original * plain / TAU;
                let keep = ((turns - low) / (high - low)).clamp(0.0, 1.0);
                keep * plain + (1.0 - keep) * plain / factor
            }
            RopeScaling::Yarn { factor, low, high } => {
                let span = if high == low { 0.001 } else { high - low };
                let ramp = ((i as f64 - low) / span).clamp(0.0, 1.0);
                ramp * plain / factor + (1.0 - ramp) * plain
            }
            RopeScaling::LongRope(factors) => plain / factors[i],
            RopeScaling::Proportional { rotated, factor } if i < *rotated => plain / factor,
            RopeScaling::Proportional { .. } => 0.0,
        }
    }
}
