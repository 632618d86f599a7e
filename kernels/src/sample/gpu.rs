//! Launcher of the CUDA kernel for top-k/top-p sampling.

use tch::Device;

use super::{Draw, Rule, SampleError};
use crate::KernelError;
use crate::cuda::{Floats, IndexTable, Kernel, Machine, Out, Real, Span, StepCounter, launch, sources};
use crate::philox::Stream;

const SAMPLE: Kernel = sources::SAMPLE.kernel("sample_rows", 512);

/// Fields of `struct Request` in the kernel.
const REQUEST_FIELDS: usize = 8;

/// The draws of one sequence, one token per step, at the uniform numbers of [`Stream::uniform`].
#[derive(Clone, Copy, Debug)]
pub struct StepRequest<'a> {
    /// Row of the logits, or [`StepRequest::SKIPPED`].
    pub logits_row: usize,
    /// The random stream of its call and iteration.
    pub stream: Stream,
    /// Row of the data, which keys the draw.
    pub row: u64,
    /// Index among the row's samples.
    pub sample: u32,
    /// Position in the sample at the first step.
    pub position: u32,
    /// Tokens that may not be drawn.
    pub banned: &'a [u32],
    /// Position at which the ban ends.
    pub until: u32,
}

impl StepRequest<'_> {
    /// The `logits_row` of a request that another rank samples: its token and log-probability are 0. The kernel reads it as -1.
    pub const SKIPPED: usize = usize::MAX;

    pub(super) fn is_sampled(&self) -> bool {
        self.logits_row != Self::SKIPPED
    }
}

/// A batch's requests in device memory, valid for several decoding steps.
#[derive(Debug)]
pub struct Requests {
    /// The number of steps, the requests, then the ranges of all banned tokens.
    table: IndexTable,
    steps: usize,
    count: usize,
    rows: usize,
}

/// A step's logits with their sampling parameters.
#[derive(Clone, Copy, Debug)]
pub struct Logits<'a> {
    /// `[rows, vocabulary]`.
    pub logits: Span<'a, Real>,
    /// Vocabulary size, at most 2³⁰.
    pub vocabulary: usize,
    /// Sampling parameters.
    pub rule: Rule,
}

/// The draws of all steps, each `[steps, requests]`, which the host reads later and decodes with [`drawn`].
#[derive(Debug)]
pub struct History<'a> {
    /// Token ids or error codes.
    pub tokens: Out<'a, i64>,
    /// Log-probabilities of tokens.
    pub logps: Out<'a, f32>,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct SampleArguments {
    logits: Floats,
    vocabulary: i64,
    requests: u64,
    bans: u64,
    tokens: u64,
    all_tokens: u64,
    all_logps: u64,
    step: StepCounter,
    temperature: f64,
    top_k: i64,
    top_p: f64,
    min_p: f64,
}

impl Requests {
    /// Prepares the draws of `steps` steps on `device`.
    pub fn new(requests: &[StepRequest], steps: usize, device: Device) -> Result<Self, KernelError> {
        let mut entries = Vec::with_capacity(1 + requests.len() * REQUEST_FIELDS);
        entries.push(steps as i64);
        let mut bans: Vec<[i64; 2]> = Vec::new();
        let mut first_ban = 0;
        let mut last_banned: &[u32] = &[];

        for request in requests {
            // Banned tokens are stored as ranges of ids: 3, 4, 5, 9 becomes [3, 6], [9, 10]. Most requests ban the same
            // tokens as the previous one, and share its ranges.
            if request.banned != last_banned {
                first_ban = bans.len();
                last_banned = request.banned;
                let mut tokens: Vec<i64> = last_banned.iter().copied().map(i64::from).collect();
                tokens.sort_unstable();
                let runs = tokens.chunk_by(|a, b| b - a <= 1);
                bans.extend(runs.map(|run| [run[0], run[run.len() - 1] + 1]));
            }

            let [low, high] = request.stream.key().map(i64::from);
            let request: [i64; REQUEST_FIELDS] = [
                request.logits_row as i64,
                request.row as i64,
                i64::from(request.sample),
                i64::from(request.position),
                first_ban as i64,
                bans.len() as i64,
                i64::from(request.until),
                high << 32 | low,
            ];
            entries.extend(request);
        }

        entries.extend(bans.as_flattened());
        Ok(Requests {
            table: IndexTable::new(&entries, device)?,
            steps,
            count: requests.len(),
            rows: requests.iter().filter(|r| r.is_sampled()).map(|r| r.logits_row + 1).max().unwrap_or(0),
        })
    }

    /// Samples a token per request into `tokens`, `[requests]`, the next step's input, and into row `step` of the history.
    /// `step`, `[1]`, counts the completed steps.
    pub fn sample(
        &self,
        machine: &impl Machine,
        step: Span<i64>,
        input: &Logits,
        tokens: Out<i64>,
        history: History,
    ) -> Result<(), KernelError> {
        tokens.expect_len(self.count, "output tokens")?;
        let history_len = self.steps * self.count;
        history.tokens.expect_len(history_len, "tokens in the history")?;
        history.logps.expect_len(history_len, "log-probabilities in the history")?;
        if input.vocabulary > 1 << 30 || input.logits.len() < self.rows * input.vocabulary {
            return Err(KernelError::invalid(format!(
                "{} logits are not {} rows of {}",
                input.logits.len(),
                self.rows,
                input.vocabulary
            )));
        }

        let top_k = input.rule.top_k.filter(|k| *k < input.vocabulary);
        let arguments = SampleArguments {
            logits: input.logits.floats(),
            vocabulary: input.vocabulary as i64,
            requests: self.table.start(1),
            bans: self.table.start(1 + self.count * REQUEST_FIELDS),
            tokens: tokens.start(),
            all_tokens: history.tokens.start(),
            all_logps: history.logps.start(),
            step: StepCounter::new(step, &self.table)?,
            temperature: input.rule.temperature,
            top_k: top_k.map_or(0, |k| k.max(1) as i64),
            top_p: input.rule.top_p.unwrap_or(1.0),
            min_p: input.rule.min_p.unwrap_or(0.0),
        };
        // SAFETY: the struct mirrors the kernel's, and the sizes fit.
        unsafe { launch(machine, &SAMPLE, [self.count, 1, 1], &arguments) }
    }
}

/// Decodes one entry of a [`History`]. A negative token is an error code: −1 if no token was left, and `−2 − id` if the
/// logit of token `id` was NaN or +∞.
pub fn drawn(token: i64, logp: f32) -> Result<Draw, SampleError> {
    match u32::try_from(token) {
        Ok(token) => Ok(Draw { token, logp }),
        Err(_) if token == -1 => Err(SampleError::NothingLeft),
        Err(_) => Err(SampleError::NotFinite { token: (-2 - token) as u32 }),
    }
}
