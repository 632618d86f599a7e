//! Launchers of the CUDA kernels for log-probabilities and entropies.

use super::LogitTransform;
use crate::KernelError;
use crate::cuda::{Floats, Kernel, Machine, Out, Real, Span, launch, sources};

const THREADS: u32 = 256;

const FOLD: Kernel = sources::LOGP.kernel("logp_fold", THREADS);
const RESCALE: Kernel = sources::LOGP.kernel("logp_rescale", THREADS);
const SCORES: Kernel = sources::LOGP.kernel("logp_scores", THREADS);
const GRADIENT: Kernel = sources::LOGP.kernel("logp_gradient", THREADS);

/// A vocabulary chunk of logits.
#[derive(Clone, Copy, Debug)]
pub struct Chunk<'a> {
    /// `[rows, width]`.
    pub logits: Span<'a, Real>,
    /// Number of tokens.
    pub width: usize,
    /// The first token id.
    pub first: usize,
    /// Each row's target token, `[rows]`, inside this chunk or not.
    pub targets: Span<'a, i64>,
    /// Soft cap and temperature.
    pub rule: LogitTransform,
}

/// Online softmax statistics per row, after some chunks.
///
/// With a sharded vocabulary, ranks all-reduce the maximum of `tops`, call [`rescale`](Self::rescale) with it, and then
/// all-reduce `sums`.
#[derive(Debug)]
pub struct Sums<'a> {
    /// The largest logit of each row, `[rows]`.
    pub tops: Out<'a, f64>,
    /// The additive statistics, `[3, rows]`.
    pub sums: Out<'a, f64>,
}

/// Whether a chunk is the first of its rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FoldMode {
    /// The first chunk, which overwrites the statistics.
    First,
    /// A later chunk, which is accumulated.
    Later,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct ChunkArguments {
    logits: Floats,
    width: i64,
    first: i64,
    targets: u64,
    cap: f32,
    scale: f32,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct SumsArguments {
    tops: u64,
    sums: u64,
    rows: i64,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct FoldArguments {
    chunk: ChunkArguments,
    all: SumsArguments,
    more: i64,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct RescaleArguments {
    all: SumsArguments,
    tops: u64,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct ScoresArguments {
    all: SumsArguments,
    logp: u64,
    entropy: u64,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct GradientArguments {
    chunk: ChunkArguments,
    all: SumsArguments,
    d_logp: u64,
    d_entropy: u64,
    d_logits: Floats,
}

impl Chunk<'_> {
    fn arguments(&self, rows: usize) -> Result<ChunkArguments, KernelError> {
        self.logits.expect_len(rows * self.width, "logits")?;
        self.targets.expect_len(rows, "targets")?;
        Ok(ChunkArguments {
            logits: self.logits.floats(),
            width: self.width as i64,
            first: self.first as i64,
            targets: self.targets.start(),
            cap: self.rule.cap.map_or(f32::INFINITY, |cap| cap as f32),
            scale: (1.0 / self.rule.temperature) as f32,
        })
    }
}

impl Sums<'_> {
    fn rows(&self) -> usize {
        self.tops.len()
    }

    fn arguments(&self) -> Result<SumsArguments, KernelError> {
        self.sums.expect_len(3 * self.rows(), "sums")?;
        Ok(SumsArguments { tops: self.tops.start(), sums: self.sums.start(), rows: self.rows() as i64 })
    }

    fn blocks(&self) -> [usize; 3] {
        [self.rows().div_ceil(THREADS as usize), 1, 1]
    }

    /// Accumulates a chunk.
    pub fn fold(&mut self, machine: &impl Machine, chunk: &Chunk, mode: FoldMode) -> Result<(), KernelError> {
        let arguments = FoldArguments {
            chunk: chunk.arguments(self.rows())?,
            all: self.arguments()?,
            more: i64::from(mode == FoldMode::Later),
        };
        // SAFETY: the struct mirrors the kernel's, and the sizes fit.
        unsafe { launch(machine, &FOLD, [self.rows(), 1, 1], &arguments) }
    }

    /// Rescales the sums to `tops`, `[rows]`, the largest logits of whole rows.
    pub fn rescale(&mut self, machine: &impl Machine, tops: Span<f64>) -> Result<(), KernelError> {
        tops.expect_len(self.rows(), "largest logits")?;
        let arguments = RescaleArguments { all: self.arguments()?, tops: tops.start() };
        // SAFETY: the struct mirrors the kernel's, and the sizes fit.
        unsafe { launch(machine, &RESCALE, self.blocks(), &arguments) }
    }

    /// Log-probabilities of the targets and, optionally, entropies in nats, `[rows]`, after all chunks.
    pub fn scores(&self, machine: &impl Machine, logp: Out<f32>, entropy: Option<Out<f32>>) -> Result<(), KernelError> {
        logp.expect_len(self.rows(), "log-probabilities")?;
        if let Some(entropy) = &entropy {
            entropy.expect_len(self.rows(), "entropies")?;
        }

        let arguments = ScoresArguments {
            all: self.arguments()?,
            logp: logp.start(),
            entropy: entropy.map_or(0, |entropy| entropy.start()),
        };
        // SAFETY: the struct mirrors the kernel's, and the sizes fit.
        unsafe { launch(machine, &SCORES, self.blocks(), &arguments) }
    }

    /// Writes the gradient of a chunk's logits to `d_logits`, `[rows, width]`, given the scores' gradients, `[rows]`.
    pub fn gradient(
        &self,
        machine: &impl Machine,
        chunk: &Chunk,
        d_logp: Span<f32>,
        d_entropy: Option<Span<f32>>,
        d_logits: Out<Real>,
    ) -> Result<(), KernelError> {
        d_logp.expect_len(self.rows(), "gradients of log-probabilities")?;
        if let Some(d_entropy) = &d_entropy {
            d_entropy.expect_len(self.rows(), "gradients of entropies")?;
        }
        d_logits.expect_len(self.rows() * chunk.width, "gradients of logits")?;

        let arguments = GradientArguments {
            chunk: chunk.arguments(self.rows())?,
            all: self.arguments()?,
            d_logp: d_logp.start(),
            d_entropy: d_entropy.map_or(0, |d_entropy| d_entropy.start()),
            d_logits: d_logits.floats(),
        };
        // A block takes 16 elements per thread.
        let blocks_per_row = chunk.width.div_ceil(16 * THREADS as usize);
        // SAFETY: the struct mirrors the kernel's, and the sizes fit.
        unsafe { launch(machine, &GRADIENT, [self.rows(), blocks_per_row, 1], &arguments) }
    }
}
