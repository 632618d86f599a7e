//! Continuous batching: responses enter as others end, and leave the batch while they wait for a partner.
//!
//! All ranks that share a model run this with the same draws and the same news, so they form the same steps. Response `s` has
//! slot `s` of the cache; the slots of prompts follow.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use rlhf_kernels::attention::{Prefix, TokenSlot};
use rlhf_kernels::sample::SampleError;

use super::backend::{Backend, Next, Step};
use super::draws::{Drawn, tell, told};
use super::partner::{Heard, Pace, Partner, Spoken};
use super::{Cached, Ending, Generated, Progress, Request, data_row};
use crate::fault::{Fault, Result};
use crate::model::Model;

/// What stays the same during a call.
#[derive(Clone, Copy)]
pub(super) struct Call<'a> {
    pub model: &'a Model,
    pub request: &'a Request<'a>,
    pub ending: Ending<'a>,
    /// What may not be drawn as long as a response may not end.
    pub early: &'a [u32],
    pub grown: &'a dyn Fn(&[u32]),
}

/// The state of a call.
pub(super) struct Engine<'a, 'p> {
    call: Call<'a>,
    backend: &'a mut dyn Backend,
    partner: Option<&'p mut dyn Partner>,
    sequences: Vec<Sequence>,
    groups: Vec<Group>,
    prompts: Vec<Prompt>,
    /// Prompts that were given to the backend.
    computed: usize,
    /// Responses that have entered; they do so in their order.
    entered: usize,
    /// Those whose prompt is still computed.
    entering: Vec<usize>,
    /// Those that can be in the next step.
    ready: BTreeSet<usize>,
    underway: VecDeque<(Work, Vec<Drawn>)>,
    /// Tokens of the prompts that are kept, and how many [`Request::at_a_time`] responses in whole groups have at most.
    prompt_tokens: usize,
    planned_prompt_tokens: usize,
    progress: Progress,
}

/// A response so far.
#[derive(Clone, Default)]
struct Sequence {
    /// Its place among the engine's prompts.
    prompt: usize,
    tokens: Vec<u32>,
    logp: Vec<f32>,
    finished: bool,
    /// Where its present turn begins in `tokens`.
    turn: usize,
    /// Positions behind the prompt that are in the cache, and the tokens that are to follow them.
    cached: usize,
    unread: VecDeque<u32>,
}

/// The responses to one prompt of the request.
#[derive(Clone, Default)]
struct Group {
    ended: usize,
    /// One, unless a partner begins their episodes differently.
    prompts: Vec<usize>,
}

struct Prompt {
    group: usize,
    tokens: Arc<[u32]>,
    /// The first token of each response of the group, drawn while the logits are there; empty before that.
    firsts: Vec<Drawn>,
}

/// What the draws that are under way belong to.
enum Work {
    Prefill(std::ops::Range<usize>),
    Step { drawing: Vec<usize>, repeats: usize },
}

impl<'a, 'p> Engine<'a, 'p> {
    pub(super) fn new(
        call: Call<'a>,
        backend: &'a mut dyn Backend,
        partner: Option<&'p mut dyn Partner>,
    ) -> Self {
        let request = call.request;
        let rows = request.prompts.len() * request.group;
        Engine {
            call,
            backend,
            partner,
            sequences: vec![Sequence::default(); rows],
            groups: vec![Group::default(); request.prompts.len()],
            prompts: vec![],
            computed: 0,
            entered: 0,
            entering: vec![],
            ready: BTreeSet::new(),
            underway: VecDeque::new(),
            prompt_tokens: 0,
            planned_prompt_tokens: request.at_a_time() / request.group * request.longest_prompt(),
            progress: Progress {
                rows,
                ..Progress::default()
            },
        }
    }

    /// Decodes until every response has ended, or `poll` says no.
    pub(super) fn run(mut self, poll: &mut dyn FnMut(Progress) -> bool) -> Result<Generated> {
        if self.call.request.sampling.max_tokens == 0 {
            self.progress.done = self.progress.rows;
        }
        let mut going = Ok(true);
        while matches!(going, Ok(true)) && self.progress.done < self.progress.rows {
            self.admit();
            self.listen()?;
            self.start_entering()?;
            if self.launch()? && self.underway.len() < self.backend.limits().underway {
                continue;
            }
            if let Some((work, draws)) = self.land()? {
                going = self.take(work, &draws).map(|()| {
                    self.progress.cached.room = self.backend.held();
                    poll(self.progress)
                });
            }
        }
        // What the last stage has told must not reach the next call.
        while self.land()?.is_some() {}
        going?;
        let mut generated = Generated {
            complete: self.progress.done == self.progress.rows,
            ..Generated::default()
        };
        for sequence in self.sequences {
            generated.responses.push(sequence.tokens);
            generated.logp.extend(sequence.logp);
            generated.finished.push(sequence.finished);
        }
        Ok(generated)
    }

    fn open(&self) -> usize {
        self.entered - self.progress.done
    }

    /// Lets responses enter while there is room.
    fn admit(&mut self) {
        let request = self.call.request;
        let seats = self.partner.as_ref().and_then(|partner| partner.seats());
        let seats = seats.unwrap_or(request.at_a_time());
        while self.entered < self.progress.rows && self.open() < seats {
            let s = self.entered;
            if let Some(partner) = &mut self.partner {
                partner.begin(s);
            } else {
                // Stragglers keep more prompts than whole groups would. Rows stay empty for them, so that the cache
                // never outgrows what the plan has counted.
                let prompt = &request.prompts[s / request.group];
                let more = if s.is_multiple_of(request.group) {
                    prompt.len()
                } else {
                    0
                };
                let spare = (seats - self.open() - 1) * request.sampling.max_tokens;
                if self.prompt_tokens + more > self.planned_prompt_tokens + spare {
                    break;
                }
                self.enter(s, prompt.clone());
            }
            self.entered += 1;
        }
    }

    fn enter(&mut self, s: usize, tokens: Arc<[u32]>) {
        let group = s / self.call.request.group;
        let mut own = self.groups[group].prompts.iter().copied();
        let known = own.find(|p| self.prompts[*p].tokens == tokens);
        self.sequences[s].prompt = known.unwrap_or(self.prompts.len());
        if known.is_none() {
            self.prompt_tokens += tokens.len();
            self.progress.cached.grow(0, tokens.len());
            self.groups[group].prompts.push(self.prompts.len());
            self.prompts.push(Prompt {
                group,
                tokens,
                firsts: vec![],
            });
        }
        self.entering.push(s);
    }

    fn listen(&mut self) -> Result<()> {
        let Some(partner) = &mut self.partner else {
            return Ok(());
        };
        let is_idle = self.ready.is_empty() && self.entering.is_empty() && self.underway.is_empty();
        for (s, heard) in partner.heard(if is_idle { Pace::Idle } else { Pace::Busy })? {
            match heard {
                Heard::Prompt(tokens) => self.enter(s, tokens.into()),
                Heard::Reply(tokens) => {
                    let sequence = &mut self.sequences[s];
                    sequence.unread.extend(tokens);
                    sequence.turn = sequence.tokens.len();
                    self.ready.insert(s);
                }
                Heard::Over => self.end(s),
            }
        }
        Ok(())
    }

    /// Gives responses whose prompt is computed their first token.
    fn start_entering(&mut self) -> Result<()> {
        for s in std::mem::take(&mut self.entering) {
            let firsts = &self.prompts[self.sequences[s].prompt].firsts;
            match firsts.get(s % self.call.request.group) {
                Some(first) => self.extend(s, [*first])?,
                None => self.entering.push(s),
            }
        }
        Ok(())
    }

    /// Gives the backend new prompts, else a step; false where there is neither.
    fn launch(&mut self) -> Result<bool> {
        let (work, draws) = if self.computed < self.prompts.len() {
            self.prefill()?
        } else if !self.ready.is_empty() {
            self.step()?
        } else {
            return Ok(false);
        };
        if !draws.is_empty() {
            tell(&*self.call.model.peers.stages, &draws)?;
        }
        self.underway.push_back((work, draws));
        Ok(true)
    }

    fn prefill(&mut self) -> Result<(Work, Vec<Drawn>)> {
        let (new, size) = (self.computed..self.prompts.len(), self.call.request.group);
        self.computed = new.end;
        let (mut prompts, mut draws) = (vec![], vec![]);
        for (line, p) in new.clone().enumerate() {
            let Prompt { group, tokens, .. } = &self.prompts[p];
            prompts.push((self.progress.rows + p, tokens.clone()));
            draws.extend((0..size).map(|i| self.call.next(line, group * size + i, 0)));
        }
        Ok((Work::Prefill(new), self.backend.prefill(&prompts, &draws)?))
    }

    /// Each token that a response has not read takes a row, the oldest response first.
    fn step(&mut self) -> Result<(Work, Vec<Drawn>)> {
        let (request, limits) = (self.call.request, self.backend.limits());
        let share = self
            .open()
            .min(request.at_a_time())
            .div_ceil(limits.underway);
        let mut step = Step {
            repeats: limits.repeats,
            ..Step::default()
        };
        let mut drawing = vec![];
        while drawing.len() < share
            && step.tokens.len() < limits.tokens
            && let Some(&s) = self.ready.first()
        {
            let left = self.left(s);
            let sequence = &mut self.sequences[s];
            let context = Prefix {
                slot: self.progress.rows + sequence.prompt,
                len: self.prompts[sequence.prompt].tokens.len(),
            };
            let count = sequence.unread.len().min(limits.tokens - step.tokens.len());
            step.tokens.extend(sequence.unread.drain(..count));
            step.places
                .extend(
                    (sequence.cached..sequence.cached + count).map(|before| TokenSlot {
                        position: context.len + before,
                        context: Some(context),
                        own: Prefix {
                            slot: s,
                            len: before + 1,
                        },
                    }),
                );
            self.progress.cached.grow(sequence.cached, count);
            sequence.cached += count;
            if sequence.unread.is_empty() {
                let drawn = sequence.tokens.len();
                step.draws
                    .push(self.call.next(step.tokens.len() - 1, s, drawn));
                // What may not be drawn is the same in all repetitions.
                let banning = request
                    .sampling
                    .min_tokens
                    .checked_sub(drawn)
                    .filter(|n| *n > 0);
                step.repeats = step.repeats.min(left).min(banning.unwrap_or(left));
                drawing.extend(self.ready.pop_first());
            }
        }
        if step.draws.len() < step.tokens.len() {
            step.repeats = 1;
        }
        let repeats = step.repeats;
        Ok((Work::Step { drawing, repeats }, self.backend.step(&step)?))
    }

    /// The oldest work under way with its draws, on every stage.
    fn land(&mut self) -> Result<Option<(Work, Vec<Drawn>)>> {
        let Some((work, mut draws)) = self.underway.pop_front() else {
            return Ok(None);
        };
        let count = match &work {
            Work::Prefill(prompts) => prompts.len() * self.call.request.group,
            Work::Step { drawing, repeats } => drawing.len() * repeats,
        };
        if count > 0 && !self.call.model.cut.is_last() {
            draws = told(&*self.call.model.peers.stages, count)?;
        }
        Ok(Some((work, draws)))
    }

    fn take(&mut self, work: Work, draws: &[Drawn]) -> Result<()> {
        match work {
            Work::Prefill(prompts) => {
                for (p, firsts) in prompts.zip(draws.chunks(self.call.request.group)) {
                    self.prompts[p].firsts = firsts.to_vec();
                }
                self.start_entering()
            }
            Work::Step { drawing, .. } => drawing.iter().enumerate().try_for_each(|(i, s)| {
                self.extend(*s, draws[i..].iter().step_by(drawing.len()).copied())
            }),
        }
    }

    /// Adds tokens to a response until its turn ends; later ones are dropped.
    fn extend(&mut self, s: usize, draws: impl IntoIterator<Item = Drawn>) -> Result<()> {
        for draw in draws {
            let sequence = &mut self.sequences[s];
            let draw = draw.map_err(|fault| self.call.explain(fault, s, sequence))?;
            // A repetition has read the token before.
            if sequence.unread.pop_front().is_some() {
                self.progress.cached.grow(sequence.cached, 1);
                sequence.cached += 1;
            }
            sequence.unread.push_back(draw.token);
            sequence.tokens.push(draw.token);
            sequence.logp.push(draw.logp);
            self.progress.tokens += 1;
            (self.call.grown)(&sequence.tokens);
            sequence.finished = self.call.ending.ends_turn(
                self.call.request.sampling,
                &sequence.tokens,
                sequence.turn,
            );
            if sequence.finished || self.left(s) == 0 {
                self.end_turn(s);
                return Ok(());
            }
        }
        self.ready.insert(s);
        Ok(())
    }

    /// Positions of the model that a response has not used.
    fn free_positions(&self, s: usize) -> usize {
        let sequence = &self.sequences[s];
        let used =
            self.prompts[sequence.prompt].tokens.len() + sequence.cached + sequence.unread.len();
        self.call.model.config.positions.saturating_sub(used)
    }

    /// Tokens that may still be drawn for a response.
    fn left(&self, s: usize) -> usize {
        let allowed = self.call.request.sampling.max_tokens - self.sequences[s].tokens.len();
        allowed.min(self.free_positions(s))
    }

    fn end_turn(&mut self, s: usize) {
        let room = (self.left(s) > 0).then(|| self.free_positions(s) - 1);
        let Some(partner) = &mut self.partner else {
            return self.end(s);
        };
        let sequence = &self.sequences[s];
        partner.answer(
            s,
            Spoken {
                tokens: &sequence.tokens[sequence.turn..],
                finished: sequence.finished,
                room,
            },
        )
    }

    fn end(&mut self, s: usize) {
        self.progress.done += 1;
        self.backend.release(s);
        self.progress.cached.release(self.sequences[s].cached);
        let size = self.call.request.group;
        let group = &mut self.groups[s / size];
        group.ended += 1;
        if group.ended == size {
            for &p in &group.prompts {
                self.backend.release(self.progress.rows + p);
                self.prompt_tokens -= self.prompts[p].tokens.len();
                self.progress.cached.release(self.prompts[p].tokens.len());
            }
        }
    }
}

impl Cached {
    fn grow(&mut self, before: usize, more: usize) {
        self.sequences += usize::from(before == 0);
        self.tokens += more;
    }

    fn release(&mut self, tokens: usize) {
        self.sequences -= usize::from(tokens > 0);
        self.tokens -= tokens;
    }
}

impl<'a> Call<'a> {
    /// What decides the token at a position of response `s`, whose logits are in this line.
    fn next(&self, line: usize, s: usize, position: usize) -> Next<'a> {
        let Request {
            rows,
            group,
            sampling,
            ..
        } = *self.request;
        let is_early = position < sampling.min_tokens && !sampling.ignore_eos;
        Next {
            line,
            row: rows[s / group],
            sample: (s % group) as u32,
            position: position as u32,
            banned: if is_early {
                self.early
            } else {
                self.ending.vacant
            },
            until: u32::MAX,
        }
    }

    fn explain(&self, fault: SampleError, s: usize, sequence: &Sequence) -> Fault {
        let Request { rows, group, .. } = *self.request;
        let what = match fault {
            SampleError::NotFinite { token } => format!("the logit of token {token} is not finite"),
            SampleError::NothingLeft => "no token has a probability above 0".into(),
        };
        let (token, response, row) = (sequence.tokens.len(), s % group, data_row(rows[s / group]));
        Fault::code(
            "R401",
            format!("{what} at token {token} of response {response} to row {row}"),
        )
    }
}
