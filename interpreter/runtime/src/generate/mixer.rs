//! What stands between the two projections of a layer's first half, on panels of rows, and what it keeps of sequences.

use rlhf_kernels::attention::{AttentionShape, KvCache, ScoreConfig, TokenSlot, attend, store};
use rlhf_kernels::delta::{self, States};
use rlhf_kernels::norm::rms_norm_heads;
use rlhf_kernels::panel::Panels;
use rlhf_kernels::rotary::Rotary;
use tch::Tensor;

use super::weights::{Norm, vector};
use crate::fault::Result;
use crate::model::ops::linear::Projection;
use crate::model::{Config, Layer, Model};

/// The sizes of a model's cache.
pub(super) fn shape(config: &Config) -> AttentionShape {
    AttentionShape {
        layers: config.attention_layers(),
        heads: config.heads,
        kv_heads: config.kv_heads,
        dim: config.head_dim,
    }
}

/// The states of a model's gated delta layers, if it has any.
pub(super) fn states(model: &Model) -> Option<States> {
    let config = &model.config;
    Some(States::new(
        config.delta.as_ref()?.shape,
        config.layers - config.attention_layers(),
        model.device(),
    ))
}

/// Gives a state to each slot whose first token is among these.
pub(super) fn begin(states: &mut Option<States>, places: &[TokenSlot]) {
    for place in places.iter().filter(|place| place.own.len == 1) {
        if let Some(states) = states {
            states.begin(place.own.slot, place.context.map(|prompt| prompt.slot));
        }
    }
}

/// What the layers here know of earlier tokens.
pub(super) struct Past {
    pub(super) cache: KvCache,
    pub(super) states: Option<States>,
}

/// A layer's attention or its gated delta rule, with its place among those of its kind.
pub(super) enum Mixer {
    Attention(usize, Attention),
    Delta(usize, delta::Weights<Vec<f32>>),
}

pub(super) struct Attention {
    shape: AttentionShape,
    qk_norm: Option<[Norm; 2]>,
    /// Which of the rotaries.
    rope: Option<usize>,
    scores: ScoreConfig,
}

/// Activations of a step, which serve all layers.
pub(super) struct Room {
    pub(super) projected: Panels,
    /// The same without the gates of heads.
    qkv: Panels,
    queries: Vec<f32>,
    /// The input of the output projection.
    pub(super) mixed: Panels,
}

impl Room {
    pub(super) fn new(config: &Config) -> Room {
        Room {
            projected: Panels::new(0),
            qkv: Panels::new(config.qkv_width()),
            queries: vec![],
            mixed: Panels::new(0),
        }
    }
}

impl Mixer {
    pub(super) fn new(
        config: &Config,
        index: usize,
        weights: &Layer<Tensor, Projection>,
    ) -> Result<Mixer> {
        let place = config.among_its_kind(index);
        if let Some(delta::Weights {
            taps,
            log_rate,
            bias,
            norm,
        }) = &weights.delta
        {
            return Ok(Mixer::Delta(
                place,
                delta::Weights {
                    taps: vector(taps)?,
                    log_rate: vector(log_rate)?,
                    bias: vector(bias)?,
                    norm: vector(norm)?,
                },
            ));
        }
        let attention = Attention {
            shape: shape(config),
            qk_norm: match &weights.qk_norm {
                Some([q, k]) => Some([Norm::new(config, q)?, Norm::new(config, k)?]),
                None => None,
            },
            rope: config.rope_of(index),
            scores: ScoreConfig {
                scale: config.query_scale as f32,
                cap: config.attention_cap.map(|cap| cap as f32),
                window: config.windows[index],
            },
        };
        Ok(Mixer::Attention(place, attention))
    }

    /// From [`Room::projected`] to [`Room::mixed`].
    pub(super) fn mix(
        &self,
        past: &mut Past,
        places: &[TokenSlot],
        rotaries: &[Rotary],
        room: &mut Room,
    ) {
        match (self, &mut past.states) {
            (Mixer::Attention(layer, attention), _) => {
                attention.mix(*layer, &mut past.cache, places, rotaries, room)
            }
            (Mixer::Delta(layer, weights), Some(states)) => {
                let slots: Vec<usize> = places.iter().map(|place| place.own.slot).collect();
                states.advance(*layer, weights, &slots, &room.projected, &mut room.mixed);
            }
            (Mixer::Delta(..), None) => unreachable!("a model with a gated delta layer has states"),
        }
    }
}

impl Attention {
    fn mix(
        &self,
        layer: usize,
        cache: &mut KvCache,
        places: &[TokenSlot],
        rotaries: &[Rotary],
        room: &mut Room,
    ) {
        let Room {
            projected,
            qkv,
            queries,
            mixed,
        } = room;
        let (dim, width) = (self.shape.dim, self.shape.heads * self.shape.dim);
        let is_gated = projected.features() > qkv.features();
        // Behind each query stands its gate.
        let query = |feature: usize| feature + (feature / dim * dim).min(width);
        let qkv = if is_gated {
            qkv.resize(projected.rows());
            for p in 0..qkv.panels() {
                for (feature, to) in qkv.panel_mut(p).iter_mut().enumerate() {
                    *to = projected.panel(p)[query(feature)];
                }
            }
            qkv
        } else {
            &mut *projected
        };
        if let Some([q, k]) = &self.qk_norm {
            rms_norm_heads(qkv, 0, width / q.weight.len(), &q.weight, q.eps);
            rms_norm_heads(
                qkv,
                width,
                self.shape.kv_heads * dim / k.weight.len(),
                &k.weight,
                k.eps,
            );
        }
        store(
            cache,
            layer,
            qkv,
            places,
            self.rope.map(|kind| &rotaries[kind]),
            queries,
        );
        mixed.widen(width);
        attend(cache, layer, queries, places, &self.scores, mixed);
        for p in (0..mixed.panels()).filter(|_| is_gated) {
            for (feature, out) in mixed.panel_mut(p).iter_mut().enumerate() {
                for (x, gate) in out
                    .0
                    .iter_mut()
                    .zip(projected.panel(p)[query(feature) + dim].0)
                {
                    *x /= 1.0 + (-gate).exp();
                }
            }
        }
    }
}
