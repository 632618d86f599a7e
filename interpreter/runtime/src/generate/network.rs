//! The layers of a decoder without gradients, on panels of rows: what prefill and every decoding step run.

use rlhf_comm::{Combine, Group};
use rlhf_kernels::attention::TokenSlot;
use rlhf_kernels::linear::{accumulate, project};

use rlhf_kernels::panel::Panels;
use rlhf_kernels::parallel;
use rlhf_kernels::rotary::Rotary;
use tch::Tensor;

use super::feed_forward::FeedForward;
use super::mixer::{Mixer, Past, Room};
use super::weights::{Affine, Norm, normed};
use crate::fault::Result;
use crate::model::config::{Branches, Config};
use crate::model::ops::linear::Projection;
use crate::model::{Layer, Model, ModelShard};

/// The weights of the layers here as the kernels read them, and the activations of one step.
pub(super) struct Network<'m> {
    layers: Vec<Weights<'m>>,
    rotaries: Vec<Rotary>,
    /// Positions that they have angles for.
    positions: usize,
    branches: Branches,
    /// The residual stream.
    pub(super) x: Panels,
    normed: Panels,
    room: Room,
    /// A branch's output, where a norm follows it or other ranks have parts of it.
    branch: Panels,
}

struct Weights<'m> {
    input_norm: Option<Norm>,
    qkv: Affine<'m>,
    mixer: Mixer,
    o: Affine<'m>,
    attention_norm: Option<Norm>,
    post_norm: Option<Norm>,
    mlp: FeedForward<'m>,
    mlp_norm: Option<Norm>,
}

/// The part of a layer that a branch comes from.
enum Half {
    Attention,
    Mlp,
}

impl<'m> Network<'m> {
    /// A view of `model`.
    pub(super) fn new(model: &'m Model) -> Result<Self> {
        let config = &model.config;
        let weights = &model.weights;
        let layers = weights.layers.iter().enumerate();
        let layers = layers
            .map(|(i, weights)| layer(config, &model.shard, i, weights))
            .collect::<Result<_>>()?;
        Ok(Network {
            layers,
            rotaries: vec![],
            positions: 0,
            branches: config.branches,
            x: Panels::new(config.hidden),
            normed: Panels::new(config.hidden),
            room: Room::new(config),
            branch: Panels::new(config.hidden),
        })
    }

    /// Makes the angles reach a position.
    pub(super) fn reach(&mut self, config: &Config, position: usize) {
        if position >= self.positions {
            self.positions = (position + 1).next_power_of_two();
            self.rotaries = rotaries(config, self.positions);
        }
    }

    /// Takes over the stream of `rows` rows from the stage before this one.
    pub(super) fn receive(&mut self, stages: &dyn Group, rows: usize) -> Result<()> {
        let stream = Panels::empty_tensor(rows, self.x.features());
        stages.receive(&stream, stages.place() - 1)?;
        self.x.resize(rows);
        self.x.copy_tensor(&stream);
        Ok(())
    }

    /// Runs all layers on the stream, which has a row for each place.
    pub(super) fn forward(&mut self, past: &mut Past, places: &[TokenSlot]) {
        for i in 0..self.layers.len() {
            self.attend(i, past, places);
            let layer = &mut self.layers[i];
            match &layer.attention_norm {
                None => accumulate(&self.room.mixed, &layer.o.linear(), &mut self.x),
                Some(norm) => {
                    project(&self.room.mixed, &[layer.o.linear()], &mut self.branch);
                    norm.apply(&self.branch, &mut self.normed);
                    self.x.add(&self.normed);
                }
            }
            if self.branches == Branches::Sequential {
                normed(&layer.post_norm, &self.x, &mut self.normed);
            }
            match &layer.mlp_norm {
                None => layer.mlp.add(&self.normed, &mut self.x),
                Some(norm) => {
                    self.branch.clear(places.len());
                    layer.mlp.add(&self.normed, &mut self.branch);
                    norm.apply(&self.branch, &mut self.normed);
                    self.x.add(&self.normed);
                }
            }
        }
    }

    /// The same where the ranks of `tensor` have parts of every layer: each adds up what its part gives.
    pub(super) fn forward_apart(
        &mut self,
        past: &mut Past,
        places: &[TokenSlot],
        tensor: &dyn Group,
    ) -> Result<()> {
        for i in 0..self.layers.len() {
            parallel::run(|| {
                self.attend(i, past, places);
                let layer = &mut self.layers[i];
                self.branch.clear(places.len());
                accumulate(&self.room.mixed, &layer.o.linear(), &mut self.branch);
                // One sum serves both branches; no family has norms after parallel ones.
                if self.branches == Branches::Parallel {
                    layer.mlp.add(&self.normed, &mut self.branch);
                }
            });
            self.join(tensor, Half::Attention, i)?;
            if self.branches == Branches::Parallel {
                continue;
            }
            parallel::run(|| {
                let layer = &mut self.layers[i];
                normed(&layer.post_norm, &self.x, &mut self.normed);
                self.branch.clear(places.len());
                layer.mlp.add(&self.normed, &mut self.branch);
            });
            self.join(tensor, Half::Mlp, i)?;
        }
        Ok(())
    }

    /// Adds the sum of all ranks' branches to the stream, through the norm that follows it where there is one.
    fn join(&mut self, tensor: &dyn Group, half: Half, layer: usize) -> Result<()> {
        let layer = &self.layers[layer];
        let norm = match half {
            Half::Attention => &layer.attention_norm,
            Half::Mlp => &layer.mlp_norm,
        };
        let sum = self.branch.to_tensor();
        tensor.all_reduce(&sum, Combine::Sum)?;
        match norm {
            None => self.x.add_tensor(&sum),
            Some(norm) => {
                self.branch.copy_tensor(&sum);
                norm.apply(&self.branch, &mut self.normed);
                self.x.add(&self.normed);
            }
        }
        Ok(())
    }

    /// What the heads of layer `i` give for the stream, in the room. Where both branches read the layer's input,
    /// the MLP's is in `normed` then.
    fn attend(&mut self, i: usize, past: &mut Past, places: &[TokenSlot]) {
        let layer = &self.layers[i];
        normed(&layer.input_norm, &self.x, &mut self.normed);
        self.room.projected.widen(layer.qkv.rows());
        project(
            &self.normed,
            &[layer.qkv.linear()],
            &mut self.room.projected,
        );
        layer
            .mixer
            .mix(past, places, &self.rotaries, &mut self.room);
        if self.branches == Branches::Parallel {
            normed(&layer.post_norm, &self.x, &mut self.normed);
        }
    }
}

/// The angles of each kind of rotary positions.
pub(super) fn rotaries(config: &Config, positions: usize) -> Vec<Rotary> {
    config
        .ropes()
        .iter()
        .map(|rope| Rotary::scaled(&rope.frequencies(), rope.attention as f32, positions))
        .collect()
}

fn layer<'m>(
    config: &Config,
    shard: &ModelShard,
    index: usize,
    weights: &'m Layer<Tensor, Projection>,
) -> Result<Weights<'m>> {
    let norm = |weights| Norm::new(config, weights);
    Ok(Weights {
        input_norm: weights.input_norm.as_ref().map(norm).transpose()?,
        qkv: Affine::new(&weights.qkv, &weights.qkv_bias)?,
        mixer: Mixer::new(config, index, weights)?,
        o: Affine::summed(&weights.o, &weights.o_bias, shard)?,
        attention_norm: weights.attention_norm.as_ref().map(norm).transpose()?,
        post_norm: weights.post_norm.as_ref().map(norm).transpose()?,
        mlp: FeedForward::new(config, shard, index, &weights.mlp)?,
        mlp_norm: weights.mlp_norm.as_ref().map(norm).transpose()?,
    })
}
