//! Log-probabilities and entropies on a GPU.

use super::Logits;
use crate::cuda::{Floats, Kernel, Machine, Out, Real, Span, launch, sources};

const THREADS: u32 = 256;

const FOLD: Kernel = sources::LOGP.kernel("logp_fold", THREADS);
const RESCALE: Kernel = sources::LOGP.kernel("logp_rescale", THREADS);
const SCORES: Kernel = sources::LOGP.kernel("logp_scores", THREADS);
const GRADIENT: Kernel = sources::LOGP.kernel("logp_gradient", THREADS);

/// Logits of some tokens of the vocabulary.
#[derive(Clone, Copy, Debug)]
pub struct Chunk<'a> {
    /// `[lines, width]`.
    pub logits: Span<'a, Real>,
    /// Tokens.
    pub width: usize,
    /// The first of them.
    pub first: usize,
    /// The token of each line that is scored, `[lines]`, whether it is here or not.
    pub targets: Span<'a, i64>,
    /// What is done with the logits.
    pub rule: Logits,
}

/// What is known of each line's distribution after some chunks.
///
/// Where ranks have parts of the vocabulary: all take the maximum of `tops`, each calls [`rescale`](Self::rescale)
/// with it, and then they add up `sums`.
#[derive(Debug)]
pub struct Sums<'a> {
    /// The largest logit of each line, `[lines]`.
    pub tops: Out<'a, f64>,
    /// What is added up, `[3, lines]`.
    pub sums: Out<'a, f64>,
}

/// Which chunk of a line is folded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    /// The first: what the sums held is forgotten.
    First,
    /// A later one.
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
    lines: i64,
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
    fn arguments(&self, lines: usize) -> Result<ChunkArguments, String> {
        self.logits.holds(lines * self.width, "logits")?;
        self.targets.holds(lines, "targets")?;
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
    fn lines(&self) -> usize {
        self.tops.len()
    }

    fn arguments(&self) -> Result<SumsArguments, String> {
        self.sums.holds(3 * self.lines(), "sums")?;
        Ok(SumsArguments {
            tops: self.tops.start(),
            sums: self.sums.start(),
            lines: self.lines() as i64,
        })
    }

    fn blocks(&self) -> [usize; 3] {
        [self.lines().div_ceil(THREADS as usize), 1, 1]
    }

    /// Adds a chunk.
    pub fn fold(
        &mut self,
        machine: &impl Machine,
        chunk: &Chunk,
        turn: Turn,
    ) -> Result<(), String> {
        let arguments = FoldArguments {
            chunk: chunk.arguments(self.lines())?,
            all: self.arguments()?,
            more: i64::from(turn == Turn::Later),
        };
        // SAFETY: the struct mirrors the kernel's, and the sizes fit.
        unsafe { launch(machine, &FOLD, [self.lines(), 1, 1], &arguments) }
    }

    /// Makes the sums relative to `tops`, `[lines]`, the largest logits of whole lines.
    pub fn rescale(&mut self, machine: &impl Machine, tops: Span<f64>) -> Result<(), String> {
        tops.holds(self.lines(), "largest logits")?;
        let arguments = RescaleArguments {
            all: self.arguments()?,
            tops: tops.start(),
        };
        // SAFETY: the struct mirrors the kernel's, and the sizes fit.
        unsafe { launch(machine, &RESCALE, self.blocks(), &arguments) }
    }

    /// Log-probabilities of the targets and, where asked for, entropies in nats, `[lines]`, after all chunks.
    pub fn scores(
        &self,
        machine: &impl Machine,
        logp: Out<f32>,
        entropy: Option<Out<f32>>,
    ) -> Result<(), String> {
        logp.holds(self.lines(), "log-probabilities")?;
        if let Some(entropy) = &entropy {
            entropy.holds(self.lines(), "entropies")?;
        }
        let arguments = ScoresArguments {
            all: self.arguments()?,
            logp: logp.start(),
            entropy: entropy.map_or(0, |entropy| entropy.start()),
        };
        // SAFETY: the struct mirrors the kernel's, and the sizes fit.
        unsafe { launch(machine, &SCORES, self.blocks(), &arguments) }
    }

    /// The gradient of a chunk's logits into `d_logits`, `[lines, width]`, given those of the scores, `[lines]`.
    pub fn gradient(
        &self,
        machine: &impl Machine,
        chunk: &Chunk,
        d_logp: Span<f32>,
        d_entropy: Option<Span<f32>>,
        d_logits: Out<Real>,
    ) -> Result<(), String> {
        d_logp.holds(self.lines(), "gradients of log-probabilities")?;
        if let Some(d_entropy) = &d_entropy {
            d_entropy.holds(self.lines(), "gradients of entropies")?;
        }
        d_logits.holds(self.lines() * chunk.width, "gradients of logits")?;
        let arguments = GradientArguments {
            chunk: chunk.arguments(self.lines())?,
            all: self.arguments()?,
            d_logp: d_logp.start(),
            d_entropy: d_entropy.map_or(0, |d_entropy| d_entropy.start()),
            d_logits: d_logits.floats(),
        };
        // A block takes 16 numbers a thread.
        let shares = chunk.width.div_ceil(16 * THREADS as usize);
        // SAFETY: the struct mirrors the kernel's, and the sizes fit.
        unsafe { launch(machine, &GRADIENT, [self.lines(), shares, 1], &arguments) }
    }
}
