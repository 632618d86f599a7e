//! Drawing tokens on a GPU.

use tch::Device;

use super::{Draw, Rule, SampleError};
use crate::cuda::{Floats, Kernel, Machine, Numbers, Out, Real, Span, Step, launch, sources};
use crate::philox::Stream;

const SAMPLE: Kernel = sources::SAMPLE.kernel("sample_rows", 512);

/// Numbers that describe a request.
const REQUEST: usize = 7;

/// Draws of one sample, a token a step: the uniform numbers are those of [`Stream::uniform`].
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// Line of the logits.
    pub line: usize,
    /// Row of the data, which keys the draw.
    pub row: u64,
    /// Which of the row's samples.
    pub sample: u32,
    /// Position in the sample at the first step.
    pub position: u32,
    /// Tokens that may not be drawn.
    pub banned: &'a [u32],
    /// The position from which on they may.
    pub until: u32,
}

/// What is drawn in each step as long as the same rows go on.
#[derive(Debug)]
pub struct Requests {
    /// The number of steps, the requests, then all banned tokens.
    table: Numbers,
    steps: usize,
    count: usize,
    lines: usize,
}

/// What a step draws from.
#[derive(Clone, Copy, Debug)]
pub struct Logits<'a> {
    /// `[lines, vocabulary]`.
    pub logits: Span<'a, Real>,
    /// Tokens, at most 2³⁰.
    pub vocabulary: usize,
    /// How a token is chosen.
    pub rule: Rule,
    /// The draws of this call.
    pub stream: Stream,
}

/// The draws of all steps, each `[steps, requests]`: pairs for [`drawn`], which the host reads when it likes.
#[derive(Debug)]
pub struct History<'a> {
    /// Tokens or faults.
    pub tokens: Out<'a, i64>,
    /// Log-probabilities of tokens.
    pub logps: Out<'a, f32>,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct Arguments {
    logits: Floats,
    vocabulary: i64,
    requests: u64,
    banned: u64,
    tokens: u64,
    all_tokens: u64,
    all_logps: u64,
    step: Step,
    temperature: f64,
    top_k: i64,
    top_p: f64,
    min_p: f64,
    key: [u32; 2],
}

impl Requests {
    /// Prepares the draws of `steps` steps on `device`.
    pub fn new(requests: &[Request], steps: usize, device: Device) -> Result<Self, String> {
        let mut numbers = Vec::with_capacity(1 + requests.len() * REQUEST);
        numbers.push(steps as i64);
        let mut banned: Vec<i64> = Vec::new();
        let (mut first, mut latest): (usize, &[u32]) = (0, &[]);
        for request in requests {
            // Most requests ban what the one before them does.
            if request.banned != latest {
                (first, latest) = (banned.len(), request.banned);
                banned.extend(request.banned.iter().map(|token| i64::from(*token)));
                banned[first..].sort_unstable();
            }
            let request: [i64; REQUEST] = [
                request.line as i64,
                request.row as i64,
                i64::from(request.sample),
                i64::from(request.position),
                first as i64,
                banned.len() as i64,
                i64::from(request.until),
            ];
            numbers.extend(request);
        }
        numbers.extend(banned);
        Ok(Requests {
            table: Numbers::new(&numbers, device)?,
            steps,
            count: requests.len(),
            lines: requests.iter().map(|r| r.line + 1).max().unwrap_or(0),
        })
    }

    /// Draws a token for each request into `tokens`, `[requests]`, where the next step finds it, and into line `step` of
    /// the history. `step`, `[1]`, counts the steps that have been done.
    pub fn sample(
        &self,
        machine: &impl Machine,
        step: Span<i64>,
        from: &Logits,
        tokens: Out<i64>,
        history: History,
    ) -> Result<(), String> {
        tokens.holds(self.count, "places for tokens")?;
        let all = self.steps * self.count;
        history
            .tokens
            .holds(all, "places for the tokens of all steps")?;
        history.logps.holds(all, "places for log-probabilities")?;
        if from.vocabulary > 1 << 30 || from.logits.len() < self.lines * from.vocabulary {
            return Err(format!(
                "{} logits are not {} lines of {}",
                from.logits.len(),
                self.lines,
                from.vocabulary
            ));
        }
        let top_k = from.rule.top_k.filter(|k| *k < from.vocabulary);
        let arguments = Arguments {
            logits: from.logits.floats(),
            vocabulary: from.vocabulary as i64,
            requests: self.table.start(1),
            banned: self.table.start(1 + self.count * REQUEST),
            tokens: tokens.start(),
            all_tokens: history.tokens.start(),
            all_logps: history.logps.start(),
            step: Step::new(step, &self.table)?,
            temperature: from.rule.temperature,
            top_k: top_k.map_or(0, |k| k.max(1) as i64),
            top_p: from.rule.top_p.unwrap_or(1.0),
            min_p: from.rule.min_p.unwrap_or(0.0),
            key: from.stream.key(),
        };
        // SAFETY: the struct mirrors the kernel's, and the sizes fit.
        unsafe { launch(machine, &SAMPLE, [self.count, 1, 1], &arguments) }
    }
}

/// What the two numbers of a request say.
pub fn drawn(token: i64, logp: f32) -> Result<Draw, SampleError> {
    match u32::try_from(token) {
        Ok(token) => Ok(Draw { token, logp }),
        Err(_) if token == -1 => Err(SampleError::NothingLeft),
        Err(_) => Err(SampleError::NotFinite {
            token: (-2 - token) as u32,
        }),
    }
}
