//! Executes the description of a tower (`rlhf_checkpoint::vision`), forward only. It knows no model family.
//!
//! Patches are in the order of their tokens: the `merge × merge` patches of a token are adjacent.
//!
//! A *tile* is an image, or a part of one, that the tower encodes on its own. A *projector* maps the patches after one
//! of the tower's blocks to tokens of the decoder's width.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use rlhf_checkpoint::parameters::full_name;
use rlhf_checkpoint::vision::{Linear, NormLayer, PositionTable, Projector, Tower, TowerBlock};
use rlhf_checkpoint::{Activation, NormKind};
use rlhf_kernels::cuda::nvtx;
use tch::{Device, Kind, Tensor};

use super::{TowerAttention, TowerSource};
use crate::fault::{Code, Fault, Result, heartbeat};
use crate::io::checkpoint_tensor::{CheckpointTensor, INCOMPLETE};
use crate::lora::peft::PeftAdapter;
use crate::ops::{biased, times, wide};

/// A tower with its tensors, by name.
#[derive(Debug)]
pub(super) struct TowerWeights {
    tower: Arc<Tower>,
    tensors: HashMap<String, Tensor>,
    kind: Kind,
    device: Device,
}

/// The rows and columns of a tile's patches.
type Grid = [i64; 2];

impl TowerWeights {
    pub fn load(source: &TowerSource, tower: Arc<Tower>, peft: Option<&PeftAdapter>) -> Result<TowerWeights> {
        let kind = source.dtype.kind();
        let mut missing = BTreeMap::from_iter(tower.tensors());
        let mut tensors = HashMap::new();
        for stored in CheckpointTensor::list(&source.checkpoint)? {
            let name = full_name(&stored.name, "model.", |name| missing.contains_key(name));
            let Some((name, shape)) = name.and_then(|name| missing.remove_entry(&name)) else {
                continue;
            };
            let values = match peft {
                Some(peft) => peft.merged_in_tower(&stored, source.dtype)?,
                None => stored.whole()?,
            };
            let values = if values.dim() > 2 { values.flatten(1, -1) } else { values };
            stored.raw.expect_shape(&values.size(), &shape)?;
            tensors.insert(name, values.to_kind(kind).to_device(source.device));
            heartbeat();
        }

        if let Some(name) = missing.keys().next() {
            let message =
                format!("the model gets an image, and `{}` has no tensor `{name}`", source.checkpoint.display());
            return Err(Fault::code(Code::ImagesWithoutTower, message).help(INCOMPLETE));
        }
        Ok(TowerWeights { tower, tensors, kind, device: source.device })
    }

    /// The projectors' outputs `[projectors, tokens, hidden]` for a normalized tile `[height, width, 3]`.
    pub fn forward(&self, tile: &Tensor) -> Tensor {
        let _range = nvtx::range("vision tower");
        let tower = &*self.tower;
        let side = tower.patch as i64;
        let grid = [0, 1].map(|axis| tile.size()[axis] / side);
        let patches = tile.to_kind(self.kind).unfold(0, side, side).unfold(1, side, side).unsqueeze(3);
        let patches = patches.expand([-1, -1, -1, tower.frames as i64, -1, -1], false);
        let mut x = self.linear(&tower.patch_embedding, &self.in_token_order(&patches.flatten(2, -1)));
        if let Some(table) = &tower.positions {
            x += self.in_token_order(&self.learned_positions(table, grid));
        }

        let rope = tower.theta.map(|theta| self.rope(theta, grid));
        let mut attentions = HashMap::new();
        let mut outputs = BTreeMap::new();
        for (index, block) in tower.blocks.iter().enumerate() {
            heartbeat();
            let attention = attentions.entry(block.window).or_insert_with(|| {
                TowerAttention::new(
                    self.windows(block.window, grid),
                    tower.hidden / tower.heads,
                    self.kind,
                    self.device,
                )
            });
            x += self.attention(block, &x, rope.as_ref(), attention);
            x += self.mlp(block, &x);

            let projectors = tower.projectors.iter().enumerate().filter(|(_, projector)| projector.block == index);
            outputs.extend(projectors.map(|(position, projector)| (position, self.project(projector, &x))));
        }
        Tensor::stack(&Vec::from_iter(outputs.into_values()), 0)
    }

    /// Reorders `[rows, columns, features]` to `[patches, features]`.
    fn in_token_order(&self, by_place: &Tensor) -> Tensor {
        let merge = self.tower.merge as i64;
        by_place.unflatten(1, [-1, merge]).unflatten(0, [-1, merge]).transpose(1, 2).flatten(0, 3)
    }

    /// The table, interpolated to `[rows, columns, hidden]`.
    fn learned_positions(&self, table: &PositionTable, grid: Grid) -> Tensor {
        let side = table.side as i64;
        let square = self.weight(table.name).view([side, side, -1]);
        if self.tower.tile.is_none() {
            let planes = square.to_kind(wide(self.kind)).unsqueeze(0).permute([0, 3, 1, 2]);
            return planes.upsample_bilinear2d(grid, true, None, None).get(0).permute([1, 2, 0]).to_kind(self.kind);
        }

        // Tiles have a fixed size, so patch `i` should use entry `i`. But transformers finds the entry by bucketizing
        // `i / side` in f32, which for some sizes rounds to a neighbouring entry. This reproduces that.
        let on_host = (Kind::Float, Device::Cpu);
        let step = 1.0 / side as f64;
        let entries = (Tensor::arange(side, on_host) * step).bucketize(
            &Tensor::arange_start_step(step, 1.0, step, on_host),
            false,
            true,
        );
        let entries = entries.to_device(self.device);
        square.index_select(0, &entries).index_select(1, &entries)
    }

    /// Cosines and sines `[patches, 1, dim / 2]`. Half of the frequencies read the row, and half the column.
    fn rope(&self, theta: f64, grid: Grid) -> [Tensor; 2] {
        let count = self.tower.hidden / self.tower.heads / 4;
        let frequencies =
            Tensor::from_slice(&Vec::from_iter((0..count).map(|i| theta.powf(-(i as f64) / count as f64) as f32)));
        let [rows, columns] = grid.map(|side| Tensor::arange(side, (Kind::Float, Device::Cpu)).outer(&frequencies));
        let angles = Tensor::cat(&Tensor::broadcast_tensors(&[rows.unsqueeze(1), columns.unsqueeze(0)]), 2);
        let angles = self.in_token_order(&angles).unsqueeze(1);
        [angles.cos(), angles.sin()].map(|part| part.to_device(self.device))
    }

    /// The patches of each attention window. Without a `side`, in tokens, the tile is one window.
    fn windows(&self, side: Option<usize>, grid: Grid) -> Vec<Vec<i64>> {
        let side = side.unwrap_or(usize::MAX);
        let merge = self.tower.merge;
        let columns = grid[1] as usize / merge;

        let mut windows: BTreeMap<_, Vec<i64>> = BTreeMap::new();
        for patch in 0..grid[0] * grid[1] {
            let token = patch as usize / merge.pow(2);
            windows.entry([token / columns / side, token % columns / side]).or_default().push(patch);
        }
        windows.into_values().collect()
    }

    fn attention(
        &self,
        block: &TowerBlock,
        x: &Tensor,
        rope: Option<&[Tensor; 2]>,
        attention: &TowerAttention,
    ) -> Tensor {
        let normed = self.norm(&block.attention_norm, x);
        let parts = block.qkv.iter().flat_map(|linear| self.linear(linear, &normed).split(self.tower.hidden as i64, 1));
        let mut qkv = Vec::from_iter(parts.map(|part| part.unflatten(1, [self.tower.heads as i64, -1])));
        if let Some([cos, sin]) = rope {
            for heads in &mut qkv[..2] {
                let halves = heads.chunk(2, 2);
                *heads = Tensor::cat(&[&halves[0] * cos - &halves[1] * sin, &halves[1] * cos + &halves[0] * sin], 2)
                    .to_kind(self.kind);
            }
        }

        let qkv = qkv.try_into().expect("a block projects to queries, keys and values");
        self.linear(&block.out, &attention.forward(qkv))
    }

    fn mlp(&self, block: &TowerBlock, x: &Tensor) -> Tensor {
        let normed = self.norm(&block.mlp_norm, x);
        let mut up = self.linear(&block.up, &normed);
        let mut activated = match self.tower.activation {
            Activation::Silu => up.silu_(),
            Activation::Gelu => up.gelu_("none"),
            Activation::GeluTanh => up.gelu_("tanh"),
        };
        if let Some(multiplier) = &block.multiplier {
            activated *= self.linear(multiplier, &normed);
        }
        self.linear(&block.down, &activated)
    }

    fn project(&self, projector: &Projector, x: &Tensor) -> Tensor {
        let first = &projector.linears[0];
        let tokens = self.linear(first, &self.norm(&projector.norm, x).view([-1, first.inputs as i64]));
        projector.linears[1..].iter().fold(tokens, |x, linear| self.linear(linear, &x.gelu("none")))
    }

    fn linear(&self, linear: &Linear, x: &Tensor) -> Tensor {
        biased(times(x, &self.weight(&linear.name).tr()), self.bias(&linear.name).map(Tensor::shallow_clone))
    }

    fn norm(&self, norm: &NormLayer, x: &Tensor) -> Tensor {
        let width = norm.width as i64;
        let x = x.view([-1, width]);
        let weight = Some(self.weight(&norm.name));
        match self.tower.norm.kind {
            NormKind::Layer => x.layer_norm([width], weight, self.bias(&norm.name), self.tower.norm.eps, false),
            NormKind::Rms => x.rms_norm([width], weight, self.tower.norm.eps),
        }
    }

    fn weight(&self, module: &str) -> &Tensor {
        &self.tensors[&format!("{module}.weight")]
    }

    fn bias(&self, module: &str) -> Option<&Tensor> {
        self.tensors.get(&format!("{module}.bias"))
    }
}
