//! The inputs of a check: a model's shapes on a device, random tensors, and the [`Case`] built from them.

use std::cell::Cell;

use rlhf_checkpoint::layers::{AttentionOp, Block, Layer, Op};
use rlhf_graph as graph;
use rlhf_kernels::cuda::{self, Gpu};
use tch::{Device, Kind, Tensor};

use crate::fault::Result;
use crate::model::{Config, Dtype};

/// Period of the random inputs: a prime, so that rows of any width differ.
const PERIOD: i64 = 65_521;

/// The unsharded shapes of a model, in a dtype and on a device.
pub(super) struct Subject {
    pub config: Config,
    pub dtype: Dtype,
    pub kind: Kind,
    pub device: Device,
    /// Tokens of a pass: enough to fill a GPU, and few where one is emulated. Checks derive their batch sizes from it.
    pub tokens: i64,
    pub declared_dtype: graph::Dtype,
    /// The size of the heads whose attention is checked.
    head_dim: usize,
    layers: Vec<(Layer, usize)>,
    draws: Cell<u32>,
}

/// An op on fixed inputs, called as a run calls it. It is built twice: with its fast path disabled, and with it enabled.
pub(super) struct Case<'s> {
    /// Runs the op and returns its results. Those of the first call are compared; later calls are only timed.
    pub run: Box<dyn FnMut() -> Result<Vec<Tensor>> + 's>,
    /// Largest error of a result, relative to its largest magnitude. Integers must be equal.
    pub tolerance: f64,
    pub bytes: Option<usize>,
    pub flops: Option<usize>,
}

impl Subject {
    /// A model as one subject, or as two if its heads have two sizes, for which attention takes different kernels.
    pub fn by_head_size(config: Config, declared_dtype: graph::Dtype, device: Device) -> Vec<Subject> {
        let mut dims = Vec::from_iter((0..config.layers).map(|layer| config.kv_heads_of(layer).dim));
        dims.sort_unstable();
        dims.dedup();
        let subject = |head_dim| Subject { head_dim, ..Subject::new(config.clone(), declared_dtype, device) };
        dims.into_iter().map(subject).collect()
    }

    fn new(config: Config, declared_dtype: graph::Dtype, device: Device) -> Subject {
        let dtype = Dtype::from(declared_dtype);
        Subject {
            layers: Layer::distinct(&config),
            head_dim: config.head_dim,
            config,
            dtype,
            kind: dtype.kind(),
            device,
            tokens: match device {
                Device::Cpu => 256,
                _ if is_emulated(device) => 24,
                _ => 4096,
            },
            declared_dtype,
            draws: Cell::new(0),
        }
    }

    pub fn label(&self) -> String {
        let label = format!("{} {}", self.config.family.model_type, self.declared_dtype.name());
        if self.head_dim == self.config.head_dim { label } else { format!("{label}, heads of {}", self.head_dim) }
    }

    /// The GPU; none on a CPU.
    pub fn gpu(&self) -> Option<Gpu> {
        match self.device {
            Device::Cuda(ordinal) => cuda::gpu(ordinal).ok(),
            _ => None,
        }
    }

    /// The residual blocks of one layer of each kind.
    pub fn blocks(&self) -> impl Iterator<Item = &Block> {
        self.layers.iter().flat_map(|(layer, _)| &layer.blocks)
    }

    /// The ops of one layer of each kind, without the blocks' outputs.
    pub fn ops(&self) -> impl Iterator<Item = &Op> {
        self.layers.iter().flat_map(|(layer, _)| layer.ops())
    }

    /// The model's attention. If any layer has a sliding window, it has one that the checks' sequences exceed.
    pub fn attention(&self) -> Option<AttentionOp> {
        let mut op = self.ops().find_map(|op| match op {
            Op::Attention(op) if op.shape.dim == self.head_dim && op.kv_source.is_none() => Some(*op),
            _ => None,
        })?;
        let window = self.config.windows.iter().flatten().min();
        op.shape.window = window.map(|window| (self.tokens as usize / 4).min(*window));
        Some(op)
    }

    /// Pseudo-random values within ±2 in the model's dtype. Both builds of a case get the same ones.
    pub fn random(&self, shape: &[i64]) -> Tensor {
        self.random_as(self.kind, shape)
    }

    /// [`Subject::random`] in another dtype.
    pub fn random_as(&self, kind: Kind, shape: &[i64]) -> Tensor {
        let len = shape.iter().product::<i64>();
        let seed = self.draws.replace(self.draws.get() + 1);
        let indices = Tensor::arange(len.min(PERIOD), tch::kind::DOUBLE_CPU);
        let period = ((indices * 12.9898 + f64::from(seed) + 0.5).sin() * 43_758.545_3).frac() * 2.0;
        let repeated = period.to_kind(kind).to_device(self.device).repeat([len / PERIOD + 1]);
        repeated.narrow(0, 0, len).view(shape)
    }

    pub fn restart_random(&self) {
        self.draws.set(0);
    }

    /// A case whose results may differ by the rounding of the model's dtype.
    pub fn case<'s>(&self, run: impl FnMut() -> Result<Vec<Tensor>> + 's) -> Case<'s> {
        Case {
            run: Box::new(run),
            tolerance: match self.dtype {
                Dtype::Bf16 => 3e-2,
                _ => Case::F32_TOLERANCE,
            },
            bytes: None,
            flops: None,
        }
    }
}

impl Case<'_> {
    /// The tolerance of long sums in f32.
    pub const F32_TOLERANCE: f64 = 2e-4;

    /// This case with another tolerance.
    pub fn within(self, tolerance: f64) -> Self {
        Case { tolerance, ..self }
    }

    /// This case for an op that is bound by memory bandwidth, and has to read and write `bytes` in total.
    pub fn moving(self, bytes: usize) -> Self {
        Case { bytes: Some(bytes), ..self }
    }

    /// This case for an op that is bound by its matrix products, which take `flops` in the model's dtype.
    pub fn computing(self, flops: usize) -> Self {
        Case { flops: Some(flops), ..self }
    }
}

/// Bytes of a tensor's elements.
pub(super) fn bytes(tensor: &Tensor) -> usize {
    tensor.numel() * tensor.kind().elt_size_in_bytes()
}

/// Whether a GPU has so few SMs that it is emulated, or too small to train on. Its checks are small and are not timed.
pub(super) fn is_emulated(device: Device) -> bool {
    matches!(device, Device::Cuda(ordinal) if cuda::card(ordinal).is_ok_and(|card| card.sm_count <= 4))
}
