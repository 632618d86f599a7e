//! One batch of prompts: prefill, then decoding until every sample has ended.

use std::sync::Arc;

use rlhf_kernels::attention::{Cache, Prefix, TokenSlot};
use rlhf_kernels::panel::{LANES, Panels};
use rlhf_kernels::philox::Stream;
use rlhf_kernels::sample::{self, Draw, Rule};
use rlhf_plan::layout::part;

use super::decoder::Decoder;
use super::draws::Drawn;
use super::{Ending, Generated, Progress, Sampling};
use crate::fault::{Fault, Result};

/// Prompt tokens computed at a time: enough to use the processor fully, few enough for their activations to be small.
const PREFILL: usize = 512;
/// Rows whose logits exist at a time.
const HEAD: usize = 64;
/// Tokens decoded beyond a stop string's bytes when looking for it: a token's text can depend on its neighbours.
const MARGIN: usize = 8;

/// Prompts that are decoded together.
pub(super) struct Wave<'a> {
    pub(super) prompts: &'a [Arc<[u32]>],
    pub(super) rows: &'a [u64],
    pub(super) group: usize,
    pub(super) sampling: &'a Sampling,
    pub(super) rule: Rule,
    pub(super) stream: Stream,
    /// What may not be drawn as long as a response may not end.
    pub(super) early: &'a [u32],
    pub(super) ending: Ending<'a>,
    pub(super) grown: &'a dyn Fn(&[u32]),
}

/// A response so far.
#[derive(Clone, Default)]
pub(super) struct Sample {
    pub(super) tokens: Vec<u32>,
    pub(super) logp: Vec<f32>,
    pub(super) finished: bool,
}

/// Samples whose steps follow each other. There are as many lots as stages, so that each stage has one to work on
/// while the others are elsewhere.
struct Lot {
    /// The samples that still run.
    live: Vec<usize>,
    /// Their next tokens, where this stage has drawn them; the others are told.
    drawn: Vec<Drawn>,
}

impl Wave<'_> {
    /// The result of drawing nothing: every response empty.
    pub(super) fn empty(&self) -> Generated {
        let samples = vec![Sample::default(); self.prompts.len() * self.group];
        self.collect(samples, self.sampling.max_tokens == 0)
    }

    /// Decodes all samples; `max_tokens` is at least 1. All ranks that share the model do the same steps in the same
    /// order, and draw the same.
    pub(super) fn run(
        &self,
        decoder: &mut Decoder,
        poll: &mut dyn FnMut(Progress) -> bool,
    ) -> Result<Generated> {
        let count = self.prompts.len() * self.group;
        // The last token of a response is never computed, so its keys and values need no room.
        let own = self.sampling.max_tokens - 1;
        let capacities = self.prompts.iter().map(|p| p.len());
        let mut cache = decoder.cache(capacities.chain(std::iter::repeat_n(own, count)));
        let mut samples = vec![Sample::default(); count];
        let mut progress = Progress {
            rows: count,
            done: 0,
            tokens: 0,
        };

        let hidden = self.prefill(decoder, &mut cache)?;
        let stages = decoder.stages();
        let mut lots = Vec::with_capacity(stages);
        for place in 0..stages {
            let live: Vec<usize> = part(count, stages, place).collect();
            // A prompt's samples all follow its last token.
            let sources: Vec<usize> = live.iter().map(|s| s / self.group).collect();
            let drawn = self.draw(decoder, &hidden, &live, &sources, &samples)?;
            lots.push(Lot { live, drawn });
        }
        while lots.iter().any(|lot| !lot.live.is_empty()) {
            for at in 0..stages {
                let lot = &mut lots[at];
                if lot.live.is_empty() {
                    continue;
                }
                let draws = self.learn(decoder, lot)?;
                progress.tokens += lot.live.len();
                let taken = self.take(&lot.live, draws, &mut samples);
                lot.live.retain(|&s| {
                    !samples[s].finished && samples[s].tokens.len() < self.sampling.max_tokens
                });
                let left = lots.iter().map(|lot| lot.live.len()).sum::<usize>();
                progress.done = count - left;
                if taken.is_err() || !poll(progress) {
                    lots[at].live.clear();
                    self.leave(decoder, &mut lots)?;
                    return taken.map(|()| self.collect(samples, left == 0));
                }
                let lot = &mut lots[at];
                if !lot.live.is_empty() {
                    let (tokens, places) = self.step(&lot.live, &samples);
                    decoder.forward(&mut cache, &tokens, &places)?;
                    let rows: Vec<usize> = (0..lot.live.len()).collect();
                    let hidden = decoder.hidden(&rows);
                    lot.drawn = self.draw(decoder, &hidden, &lot.live, &rows, &samples)?;
                }
            }
        }
        Ok(self.collect(samples, true))
    }

    /// The next tokens of a lot, on every stage.
    fn learn(&self, decoder: &Decoder, lot: &mut Lot) -> Result<Vec<Drawn>> {
        if decoder.is_last() {
            Ok(std::mem::take(&mut lot.drawn))
        } else {
            decoder.told(lot.live.len())
        }
    }

    /// Adds a token to each live sample.
    fn take(&self, live: &[usize], draws: Vec<Drawn>, samples: &mut [Sample]) -> Result<()> {
        for (&s, draw) in live.iter().zip(draws) {
            let draw = draw.map_err(|fault| self.explain(fault, s, &samples[s]))?;
            self.push(&mut samples[s], draw);
        }
        Ok(())
    }

    /// Takes what the last stage has told of lots that nobody goes on with, so that the next call begins anew.
    fn leave(&self, decoder: &Decoder, lots: &mut [Lot]) -> Result<()> {
        let mut lots = lots.iter_mut().filter(|lot| !lot.live.is_empty());
        lots.try_for_each(|lot| self.learn(decoder, lot).map(drop))
    }

    /// Computes all prompts, packed one after another; returns the hidden state of each one's last token, which
    /// means something on the last stage.
    fn prefill(&self, decoder: &mut Decoder, cache: &mut Cache) -> Result<Panels> {
        let packed = self.prompts.iter().enumerate().flat_map(|(slot, prompt)| {
            prompt.iter().enumerate().map(move |(position, &token)| {
                let own = Prefix {
                    slot,
                    len: position + 1,
                };
                let place = TokenSlot {
                    position,
                    context: None,
                    own,
                };
                (token, place)
            })
        });
        let (tokens, places): (Vec<u32>, Vec<TokenSlot>) = packed.unzip();
        // Each stage has some to compute while the others are at theirs.
        let each = tokens.len().div_ceil(decoder.stages());
        let each = each.next_multiple_of(LANES).min(PREFILL);
        let mut last = Vec::with_capacity(self.prompts.len());
        for (tokens, places) in tokens.chunks(each).zip(places.chunks(each)) {
            decoder.forward(cache, tokens, places)?;
            let ends = places
                .iter()
                .enumerate()
                .filter(|(_, place)| place.own.len == self.prompts[place.own.slot].len());
            let ends: Vec<usize> = ends.map(|(r, _)| r).collect();
            last.extend(decoder.hidden(&ends).to_rows());
        }
        let features = last.len() / self.prompts.len();
        Ok(Panels::from_rows(&last, features))
    }

    /// The last token of each live sample and where it stands.
    fn step(&self, live: &[usize], samples: &[Sample]) -> (Vec<u32>, Vec<TokenSlot>) {
        let rows = live.iter().map(|&s| {
            let slot = s / self.group;
            let prompt = self.prompts[slot].len();
            let drawn = &samples[s].tokens;
            let place = TokenSlot {
                position: prompt + drawn.len() - 1,
                context: Some(Prefix { slot, len: prompt }),
                own: Prefix {
                    slot: self.prompts.len() + s,
                    len: drawn.len(),
                },
            };
            (drawn[drawn.len() - 1], place)
        });
        rows.unzip()
    }

    /// A token for each live sample, of which the last stage tells the others; `sources[i]` is the hidden row that
    /// sample `live[i]` follows.
    fn draw(
        &self,
        decoder: &mut Decoder,
        hidden: &Panels,
        live: &[usize],
        sources: &[usize],
        samples: &[Sample],
    ) -> Result<Vec<Drawn>> {
        let mut draws = Vec::with_capacity(live.len());
        if live.is_empty() || !decoder.is_last() {
            return Ok(draws);
        }
        let mut at = 0;
        while at < live.len() {
            // Sources ascend, so a chunk of them is a range of hidden rows.
            let first = sources[at];
            let end = at + sources[at..].partition_point(|&source| source < first + HEAD);
            let rows: Vec<usize> = (first..=sources[end - 1]).collect();
            let requests: Vec<sample::Request> = live[at..end]
                .iter()
                .zip(&sources[at..end])
                .map(|(&s, source)| self.request(source - first, s, samples))
                .collect();
            draws.extend(decoder.draw(&hidden.gather(&rows), &requests)?);
            at = end;
        }
        decoder.tell(&draws)?;
        Ok(draws)
    }

    /// What decides the next token of sample `s`, whose logits are in this row.
    pub(super) fn request(&self, row: usize, s: usize, samples: &[Sample]) -> sample::Request<'_> {
        let position = samples[s].tokens.len();
        let (key, sample) = (self.rows[s / self.group], (s % self.group) as u32);
        sample::Request {
            row,
            banned: self.banned(position),
            u: self.stream.uniform(key, sample, position as u32),
        }
    }

    /// Tokens that may not be drawn at this position of a response.
    pub(super) fn banned(&self, position: usize) -> &[u32] {
        if position < self.sampling.min_tokens && !self.sampling.ignore_eos {
            self.early
        } else {
            self.ending.vacant
        }
    }

    /// Adds a token and decides whether the response has ended.
    pub(super) fn push(&self, sample: &mut Sample, draw: Draw) {
        sample.tokens.push(draw.token);
        sample.logp.push(draw.logp);
        (self.grown)(&sample.tokens);
        let ended = !self.sampling.ignore_eos && self.ending.eos.contains(&draw.token);
        sample.finished =
            ended || sample.tokens.len() >= self.sampling.min_tokens && self.stops(&sample.tokens);
    }

    /// Whether a stop string is in the text of the last tokens, which hold at least its length in bytes.
    fn stops(&self, tokens: &[u32]) -> bool {
        let Some(longest) = self.sampling.stop.iter().map(String::len).max() else {
            return false;
        };
        let tail = &tokens[tokens.len().saturating_sub(longest + MARGIN)..];
        let text = (self.ending.decode)(tail);
        self.sampling
            .stop
            .iter()
            .any(|stop| text.contains(stop.as_str()))
    }

    pub(super) fn explain(&self, fault: sample::SampleError, s: usize, sample: &Sample) -> Fault {
        let place = format!(
            "at token {} of response {} to row {}",
            sample.tokens.len(),
            s % self.group,
            super::data_row(self.rows[s / self.group])
        );
        match fault {
            sample::SampleError::NotFinite { token } => Fault::code(
                "R401",
                format!("the logit of token {token} is not finite {place}"),
            ),
            sample::SampleError::NothingLeft => Fault::code(
                "R401",
                format!("no token has a probability above 0 {place}"),
            ),
        }
    }

    pub(super) fn collect(&self, samples: Vec<Sample>, complete: bool) -> Generated {
        let mut generated = Generated {
            complete,
            ..Generated::default()
        };
        for sample in samples {
            generated.responses.push(sample.tokens);
            generated.logp.extend(sample.logp);
            generated.finished.push(sample.finished);
        }
        generated
    }
}
