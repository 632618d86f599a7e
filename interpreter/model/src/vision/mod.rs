//! A model's frozen vision tower, with a cache of its outputs.
//!
//! The tower is outside the flat buffer and never sharded. A rank loads it when a pass first needs an image, and all copies of a
//! checkpoint share it. It runs on one image at a time, so its outputs depend on no batch and no plan.
//!
//! A *span* is the consecutive tokens of one image, or of one tile if the processor splits images into tiles.

mod attention;
mod cache;
mod forward;
mod pixels;

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use rlhf_checkpoint::vision::processor::Processor;
use rlhf_image::tokens::{ImageSpan, ImageToken, View};
use tch::{Device, Tensor};

use crate::fault::{Fault, Result};
use crate::lora::peft::PeftAdapter;
use crate::{Config, Dtype, Model};
pub use attention::TowerAttention;
use cache::FeatureCache;
use forward::TowerWeights;

/// The image tokens of a pass, each with its row, ascending.
pub type ImageRows = [(usize, ImageToken)];

/// The files and the number format of a tower.
#[derive(Clone, Debug, PartialEq)]
pub struct TowerSource {
    pub checkpoint: PathBuf,
    /// A PEFT adapter on the checkpoint. Its changes of the tower are merged.
    pub adapter: Option<PathBuf>,
    /// The folder in which the processor is looked for first.
    pub text_folder: PathBuf,
    pub dtype: Dtype,
    pub device: Device,
}

/// A tower that is loaded on first use.
#[derive(Debug)]
pub struct VisionTower {
    pub source: TowerSource,
    loaded: Mutex<Option<LoadedTower>>,
}

#[derive(Debug)]
struct LoadedTower {
    weights: TowerWeights,
    processor: Processor,
    cache: FeatureCache,
}

impl VisionTower {
    pub fn new(source: TowerSource) -> Arc<VisionTower> {
        Arc::new(VisionTower { source, loaded: Mutex::default() })
    }

    /// The outputs for a span on the host, `[projectors, tokens, hidden]`.
    fn features(&self, config: &Config, span: ImageSpan) -> Result<Tensor> {
        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        let LoadedTower { weights, processor, cache } = match &mut *loaded {
            Some(loaded) => loaded,
            none => none.insert(LoadedTower::load(&self.source, config)?),
        };

        // All tiles of an image are computed together, and cached under the first.
        let (first, tile) = match span.view {
            View::Tile { max_tiles, index } => (ImageSpan { view: View::Tile { max_tiles, index: 0 }, ..span }, index),
            View::Grid { .. } => (span, 0),
        };
        let tiles = cache.get_or_compute(first, || {
            crate::counts::add(|counts| counts.tower_passes += 1);
            let encode = |tile: Tensor| {
                weights
                    .forward(&pixels::normalized(&tile.to_device(self.source.device), processor))
                    .to_device(Device::Cpu)
            };
            Ok(pixels::tiles(first, processor)?.into_iter().map(encode).collect())
        })?;
        tiles.get(tile).map(Tensor::shallow_clone).ok_or_else(pixels::processor_mismatch)
    }
}

impl LoadedTower {
    fn load(source: &TowerSource, config: &Config) -> Result<LoadedTower> {
        let tower = config.tower.as_ref().map_err(rlhf_image::unsupported)?;
        let processor = Processor::load(&[&source.text_folder, &source.checkpoint], tower);
        let peft = source.adapter.as_ref().map(|dir| PeftAdapter::open(dir, config)).transpose()?;
        Ok(LoadedTower {
            processor: processor.map_err(|why| rlhf_image::unsupported(&why))?,
            weights: TowerWeights::load(source, tower.clone(), peft.as_ref())?,
            cache: FeatureCache::from_env()?,
        })
    }
}

impl Model {
    /// The tower's outputs for these image tokens, as far as this pipeline stage needs them; each `[tokens, hidden]`, on
    /// the host. Output 0 holds the tokens' embeddings, and output `i + 1` is added after local layer `i`.
    pub(crate) fn image_features(&self, rows: &ImageRows) -> Result<Vec<Tensor>> {
        if rows.is_empty() {
            return Ok(vec![]);
        }
        let projectors = self.config.tower.as_ref().map_err(rlhf_image::unsupported)?.projectors.len();
        let first_layer = self.shard.layers(&self.config).start;
        // Projector 0 gives the embeddings, and projector `i + 1` the features that follow layer `i` of the model.
        let adds_layer_features = first_layer + 1 < projectors;
        if !self.shard.is_first() && !adds_layer_features {
            return Ok(vec![]);
        }

        let tower = self
            .tower
            .as_ref()
            .ok_or_else(|| Fault::internal("the prompt has an image, but the model has no vision tower"))?;
        let runs = rows.chunk_by(|(_, a), (_, b)| a.span == b.span && a.index + 1 == b.index).map(|run| {
            let ImageToken { span, index } = run[0].1;
            Ok(tower.features(&self.config, span)?.narrow(1, index as i64, run.len() as i64))
        });
        Ok(Tensor::cat(&runs.collect::<Result<Vec<_>>>()?, 1).unbind(0).split_off(first_layer))
    }
}
