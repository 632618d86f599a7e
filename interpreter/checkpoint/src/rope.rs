//! Rotary position embedding: its options, and angles by position.
//!
//! The turned part of a head is split in halves, as Hugging Face checkpoints store it: element `i` turns
//! with element `i + width / 2` by `position · frequency_i`.

use std::f64::consts::TAU;

use serde_json::{Value, json};

use crate::family::{Encoding, Family, Otherwise, Scaling};
use crate::fields::{Fields, short};
use crate::{Error, Result};

/// The rotary positions of all layers.
#[derive(Clone, Debug, PartialEq)]
pub struct Ropes {
    /// The different ones.
    pub kinds: Vec<Rope>,
    /// Which of them each layer has; none where a layer turns nothing.
    pub of_layer: Vec<Option<usize>>,
}

/// Rotary position embedding: the base and how frequencies are scaled.
#[derive(Clone, Debug, PartialEq)]
pub struct Rope {
    /// Elements of a head that are turned, even; the first ones.
    pub width: usize,
    /// Base of the geometric sequence of wavelengths.
    pub theta: f64,
    /// Scaling beyond the positions of pre-training.
    pub scaling: RopeScaling,
    /// What queries and keys are multiplied by beside.
    pub attention: f64,
    /// Longest sequence for which the frequencies hold; none where they hold for any.
    pub limit: Option<usize>,
}

/// How rotary frequencies are scaled.
#[derive(Clone, Debug, PartialEq)]
pub enum RopeScaling {
    /// Not at all.
    None,
    /// Every frequency divided by the factor.
    Linear {
        /// The divisor.
        factor: f64,
    },
    /// Llama 3: long wavelengths divided by the factor, short ones kept, a blend between.
    Llama3 {
        /// The divisor of long wavelengths.
        factor: f64,
        /// Wavelengths above `original / low` are divided.
        low: f64,
        /// Wavelengths below `original / high` are kept.
        high: f64,
        /// Positions of pre-training.
        original: f64,
    },
    /// YaRN (Peng et al., 2023): frequencies from the index `low` up to `high` pass over from kept to
    /// divided by the factor.
    Yarn {
        /// The divisor of low frequencies.
        factor: f64,
        /// Indices below are kept.
        low: f64,
        /// Indices above are divided.
        high: f64,
    },
    /// LongRoPE (Ding et al., 2024): each frequency divided by its own factor.
    Each(Vec<f64>),
}

const KINDS: &str = "supported: default, linear, dynamic, llama3, yarn, longrope";

/// Reads the rotary positions of layers with these sliding windows.
pub(crate) fn by_layer(
    fields: &Fields,
    family: &Family,
    windows: &[Option<usize>],
    head_dim: usize,
    positions: usize,
) -> Result<Ropes> {
    let read = |fields: &Fields| read(fields, family, head_dim, positions);
    let Encoding::RotaryByWindow(local) = family.encoding else {
        let turned = turned(fields, family, windows.len())?;
        return Ok(Ropes {
            kinds: vec![read(fields)?],
            of_layer: turned.into_iter().map(|turns| turns.then_some(0)).collect(),
        });
    };
    fields.object("rope_parameters")?;
    let by_kind = Fields(&fields.0["rope_parameters"]);
    let mut full = by_kind
        .object("full_attention")?
        .cloned()
        .unwrap_or_default();
    full.extend(fields.object("rope_scaling")?.cloned().unwrap_or_default());
    let full = json!({ "rope_parameters": full, "rope_theta": fields.get("rope_theta") });
    let sliding = json!({
        "rope_parameters": by_kind.object("sliding_attention")?,
        "rope_theta": fields.positive("rope_local_base_freq")?.unwrap_or(local),
    });
    Ok(Ropes {
        kinds: vec![read(&Fields(&full))?, read(&Fields(&sliding))?],
        of_layer: windows
            .iter()
            .map(|window| Some(usize::from(window.is_some())))
            .collect(),
    })
}

/// Whether each layer turns its queries and keys.
pub(crate) fn turned(fields: &Fields, family: &Family, layers: usize) -> Result<Vec<bool>> {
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
    let turns = |layer: usize| Some(listed.get(layer)?.as_u64()? != 0);
    (0..layers)
        .map(turns)
        .collect::<Option<_>>()
        .ok_or_else(|| {
            let given = short(&fields.0[key]);
            Error::new(format!(
                "`{key}` should have a 0 or 1 for each of {layers} layers; it is {given}"
            ))
        })
}

/// Reads `rope_theta` with `rope_scaling`, or the `rope_parameters` of transformers 5, which count where
/// there is no `rope_scaling`.
///
/// Two scalings change with the length of a sequence, `dynamic` and `longrope`. A token would then be
/// scored by other frequencies than those it was drawn with, so sequences are limited to the range in
/// which the frequencies stay: [`Rope::limit`].
fn read(fields: &Fields, family: &Family, head_dim: usize, positions: usize) -> Result<Rope> {
    let mut nested = None;
    for key in ["rope_parameters", "rope_scaling"] {
        nested = fields.object(key)?.filter(|o| !o.is_empty()).or(nested);
    }
    let nested = match nested {
        Some(map) => Value::Object(map.clone()),
        None => serde_json::from_str(family.rope_parameters).expect("the table holds JSON"),
    };
    let inner = Fields(&nested);
    let either = |keys: &[&str]| -> Result<Option<f64>> {
        for fields in [&inner, fields] {
            for key in keys {
                if let Some(number) = fields.positive(key)? {
                    return Ok(Some(number));
                }
            }
        }
        Ok(None)
    };
    let theta = either(&["rope_theta", "rotary_emb_base"])?.unwrap_or(family.theta);
    let part = either(&["partial_rotary_factor"])?;
    let part = match family.encoding {
        Encoding::PartRotary(older, default) => match part {
            Some(part) => part,
            None => fields.positive(older)?.unwrap_or(default),
        },
        _ => match part {
            Some(other) if other != 1.0 => {
                return Err(Error::new(format!(
                    "`partial_rotary_factor` is {other}; {} turns heads whole",
                    family.architecture
                )));
            }
            _ => 1.0,
        },
    };
    let width = (head_dim as f64 * part) as usize;
    if width == 0 || !width.is_multiple_of(2) || width > head_dim {
        return Err(Error::new(format!(
            "rotary positions need an even head width; it is {width}"
        )));
    }
    let plain = Rope {
        width,
        theta,
        scaling: RopeScaling::None,
        attention: 1.0,
        limit: None,
    };
    let key = "original_max_position_embeddings";
    let (outside, inside) = (fields.positive(key)?, inner.positive(key)?);
    let kind = match inner.text("rope_type")? {
        Some(kind) => kind,
        None => inner.text("type")?.unwrap_or("default"),
    };
    let (kind, original) = match family.scaling {
        Scaling::Named | Scaling::GrowingQueries => {
            (kind, inside.or(outside).unwrap_or(positions as f64))
        }
        Scaling::LongRope(default) => {
            let kind = match kind {
                "su" | "yarn" => "longrope",
                kind => kind,
            };
            (kind, outside.unwrap_or(default as f64))
        }
    };
    let mut rope = scaled_by(plain, kind, &inner, original, positions)?;
    let grows = inner
        .number("llama_4_scaling_beta")?
        .is_some_and(|beta| beta != 0.0);
    if grows && family.scaling == Scaling::GrowingQueries {
        rope.limit = Some(original as usize);
    }
    Ok(rope)
}

fn scaled_by(
    plain: Rope,
    kind: &str,
    inner: &Fields,
    original: f64,
    positions: usize,
) -> Result<Rope> {
    let need = |key: &str| {
        inner
            .positive(key)?
            .ok_or_else(|| Error::new(format!("rotary scaling `{kind}` needs a number `{key}`")))
    };
    let rope = match kind {
        "default" => plain,
        "linear" => Rope {
            scaling: RopeScaling::Linear {
                factor: need("factor")?,
            },
            ..plain
        },
        // Frequencies change only beyond the positions of pre-training.
        "dynamic" => Rope {
            limit: Some(positions),
            ..plain
        },
        "llama3" => {
            let (low, high) = (need("low_freq_factor")?, need("high_freq_factor")?);
            if low >= high {
                return Err(Error::new(format!(
                    "`high_freq_factor` is {high}; it should be above `low_freq_factor`, {low}"
                )));
            }
            Rope {
                scaling: RopeScaling::Llama3 {
                    factor: need("factor")?,
                    low,
                    high,
                    original,
                },
                ..plain
            }
        }
        "yarn" => yarn(plain, inner, original, positions)?,
        "longrope" | "su" => longrope(plain, inner, original, positions)?,
        other => {
            let error = Error::new(format!("rotary scaling `{other}` is not supported"));
            return Err(error.help(KINDS));
        }
    };
    Ok(rope)
}

fn yarn(plain: Rope, inner: &Fields, original: f64, positions: usize) -> Result<Rope> {
    let factor = inner
        .positive("factor")?
        .unwrap_or(positions as f64 / original);
    let longer = |scale: f64| {
        if factor > 1.0 {
            0.1 * scale * factor.ln() + 1.0
        } else {
            1.0
        }
    };
    let nonzero = |key: &str| inner.number(key).map(|n| n.filter(|n| *n != 0.0));
    let scales = (nonzero("mscale")?, nonzero("mscale_all_dim")?);
    let attention = inner
        .number("attention_factor")?
        .unwrap_or_else(|| match scales {
            (Some(own), Some(all)) => longer(own) / longer(all),
            _ => longer(1.0),
        });
    let width = plain.width as f64;
    let index = |turns: f64| width * (original / (turns * TAU)).ln() / (2.0 * plain.theta.ln());
    let low = index(nonzero("beta_fast")?.unwrap_or(32.0));
    let high = index(nonzero("beta_slow")?.unwrap_or(1.0));
    let (low, high) = if !inner.is("truncate", Otherwise::Yes)? {
        (low, high)
    } else {
        (low.floor(), high.ceil())
    };
    Ok(Rope {
        scaling: RopeScaling::Yarn {
            factor,
            low: low.max(0.0),
            high: high.min(width - 1.0),
        },
        attention,
        ..plain
    })
}

fn longrope(plain: Rope, inner: &Fields, original: f64, positions: usize) -> Result<Rope> {
    let key = "short_factor";
    let listed = inner.list(key)?;
    let factors: Vec<f64> = listed
        .into_iter()
        .flatten()
        .filter_map(Value::as_f64)
        .collect();
    if factors.len() != plain.width / 2 {
        return Err(Error::new(format!(
            "rotary scaling `longrope` needs {} numbers in `{key}`; it has {}",
            plain.width / 2,
            factors.len()
        )));
    }
    let factor = inner
        .positive("factor")?
        .unwrap_or(positions as f64 / original);
    let attention = inner.number("attention_factor")?.unwrap_or_else(|| {
        if factor > 1.0 {
            (1.0 + factor.ln() / original.ln()).sqrt()
        } else {
            1.0
        }
    });
    Ok(Rope {
        scaling: RopeScaling::Each(factors),
        attention,
        limit: Some(original as usize),
        ..plain
    })
}

impl Rope {
    /// Radians a position, `width / 2` of them, scaling included.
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
    /// Frequency `i`, which was `plain`. Llama 3's rule is from the reference code published with
    /// Llama 3.1.
    fn apply(&self, plain: f64, i: usize) -> f64 {
        match self {
            RopeScaling::None => plain,
            RopeScaling::Linear { factor } => plain / factor,
            RopeScaling::Llama3 {
                factor,
                low,
                high,
                original,
            } => {
                let turns = original * plain / TAU;
                let keep = ((turns - low) / (high - low)).clamp(0.0, 1.0);
                keep * plain + (1.0 - keep) * plain / factor
            }
            RopeScaling::Yarn { factor, low, high } => {
                let span = if high == low { 0.001 } else { high - low };
                let divided = ((i as f64 - low) / span).clamp(0.0, 1.0);
                divided * plain / factor + (1.0 - divided) * plain
            }
            RopeScaling::Each(factors) => plain / factors[i],
        }
    }
}
