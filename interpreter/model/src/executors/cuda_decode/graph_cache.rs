//! Keeps a model's CUDA graphs between generation calls, so that a step is captured once per run.
//!
//! A graph holds addresses. Its tables and buffers keep theirs, and training updates the weights in place. If the weights
//! have moved, as they may after offloading or after a resharded copy was released, the graphs are captured anew. The KV cache is
//! too large to keep while the model trains, so the kernels look its address up in a table.

use rlhf_kernels::attention::gpu::{CacheContents, KvTensors};
use rlhf_kernels::rotary::Rotary;
use tch::Tensor;

use super::{CudaExecutor, CudaGraphStep};
use crate::Model;
use crate::executors::cache_layout::CacheLayout;
use crate::fault::Result;
use crate::ops::attention::cache_contents;
use crate::ops::rope::decoding_tables;
use crate::parallel::vote;

/// Batch sizes that are kept at most. A call uses its full batch, half of it, and so on.
const MAX_BATCH_SIZES: usize = 16;

/// The captured steps of a model, and the tensors that all of them read.
#[derive(Debug)]
pub(crate) struct GraphCache {
    /// Address of the flat parameter buffer.
    weights: usize,
    /// Positions that the RoPE tables cover.
    positions: usize,
    /// RoPE tables, each with the number of elements of a head that it rotates.
    pub rope: Vec<(Tensor, usize)>,
    pub kv_cache: KvTensors,
    pub steps: GraphSteps,
}

/// Steps by batch size, the most recently used last.
#[derive(Debug, Default)]
pub(crate) struct GraphSteps(Vec<CudaGraphStep>);

impl GraphCache {
    /// Takes the cache that the model's last call has left, or creates an empty one. The old cache is reused only if,
    /// on all tensor-parallel ranks, the weights have not moved and the RoPE tables cover `positions` tokens.
    pub fn take(model: &Model, layout: &CacheLayout, positions: usize) -> Result<GraphCache> {
        let config = &model.config;
        let device = model.device();
        let weights = model.flat.data_ptr() as usize;

        let cache = model.decoding.replace(None).and_then(|cache| cache.downcast::<GraphCache>().ok());
        let valid = cache.filter(|cache| cache.weights == weights && cache.positions >= positions);
        if let Some(cache) = vote::if_all_have(&*model.groups.tensor, valid)? {
            return Ok(*cache);
        }

        // Doubling keeps recaptures rare as sequences grow.
        let positions = positions.next_power_of_two().min(config.positions);
        let on_device = |rope: &Rotary| {
            let table = Tensor::from_slice(rope.table()).to_device(device);
            (table, rope.dim())
        };
        let rope = decoding_tables(config, positions);
        let contents = model.attention_ops().next().map_or(CacheContents::KeysAndValues, cache_contents);

        Ok(GraphCache {
            weights,
            positions,
            rope: rope.iter().map(on_device).collect(),
            kv_cache: KvTensors::new(layout.shape.layers, contents, model.flat.kind(), device)?,
            steps: GraphSteps::default(),
        })
    }

    /// Frees the KV cache and leaves the rest to the model's next call.
    pub fn keep(mut self, model: &Model) -> Result<()> {
        self.kv_cache.hold(vec![])?;
        model.decoding.replace(Some(Box::new(self)));
        Ok(())
    }
}

impl GraphSteps {
    /// The step of this batch size. Creating one may evict the least recently used.
    pub fn of(&mut self, rows: usize, executor: &CudaExecutor) -> Result<&mut CudaGraphStep> {
        let step = match self.0.iter().position(|step| step.rows() == rows) {
            Some(index) => self.0.remove(index),
            None => CudaGraphStep::new(executor, rows)?,
        };
        if self.0.len() == MAX_BATCH_SIZES {
            self.0.remove(0);
        }
        self.0.push(step);
        let last = self.0.len() - 1;
        Ok(&mut self.0[last])
    }
}
