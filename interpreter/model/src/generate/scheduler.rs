//! The KV cache scheduler: continuous batching with preemption by recomputation, as in vLLM.
//!
//! Responses join the batch as others end, and leave it while they wait for an environment. The KV cache has a bounded number of
//! pages. Responses are admitted oldest first while the cache has space for their expected lengths. When a running one needs a page
//! and none is free, idle prompts are evicted and then the youngest response is preempted: it frees its pages, and its tokens are
//! recomputed on readmission. Sampling is keyed by position, so the cache's size changes only the rounding, on GPUs.
//!
//! Long replies and recomputations are a chunked prefill, which alternates with the decoding steps of the other responses.
//!
//! All ranks of a model replica run the scheduler on the same draws and observations, so they form the same batches. Response `s`
//! has cache slot `s`; the prompts' slots follow.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use rlhf_graph::diag::Code;
use rlhf_image::tokens::{SequenceImages, is_image};
use rlhf_kernels::attention::Prefix;
use rlhf_kernels::sample::{Draw, SampleError};
use rlhf_plan::kv_cache::LayerGroups;

use super::backend::{Backend, BatchLimits, DecodeStep, DrawRequest};
use super::block_manager::{BlockManager, Candidate};
use super::environment::{EngineLoad, Environment, Observation, Turn, TurnLimits};
use super::routing_log::RoutingLog;
use super::sampling::{DrawResult, receive_draws, send_draws};
use super::{CacheUsage, Generated, GenerationProgress, GenerationRequest, NewToken, TokenizerInfo, data_row};
use crate::Model;
use crate::executors::PrefillChunk;
use crate::fault::{Fault, Result};

/// The constants of a generation call.
#[derive(Clone, Copy)]
pub(super) struct GenerationContext<'a> {
    pub model: &'a Model,
    pub request: &'a GenerationRequest<'a>,
    pub groups: LayerGroups,
    pub ending: TokenizerInfo<'a>,
    /// Tokens that are banned before `min_tokens`: EOS and padding ids.
    pub banned_early: &'a [u32],
    pub on_token: &'a dyn Fn(NewToken),
}

/// The queues and sequences of a generation call.
pub(super) struct Scheduler<'a, 'p> {
    call: GenerationContext<'a>,
    backend: &'a mut dyn Backend,
    environment: Option<&'p mut dyn Environment>,
    sequences: Vec<ResponseState>,
    groups: Vec<GroupState>,
    prompts: Vec<PromptState>,
    block_manager: BlockManager,
    /// Admitted prompts that wait for their prefill.
    uncomputed: Vec<usize>,
    /// The number of responses started; they start in order.
    entered: usize,
    /// The waiting queue: new and preempted responses, which have tokens to compute and no pages.
    waiting: BTreeSet<usize>,
    /// Admitted responses that wait for their prompt's prefill.
    entering: Vec<usize>,
    /// Running responses that have tokens to compute, in a step or in a prefill chunk.
    ready: BTreeSet<usize>,
    /// Whether the last launch found no response with a page for its next token.
    is_stalled: bool,
    /// Whether the last batch was one of prefill chunks, so that a step comes first.
    is_step_due: bool,
    in_flight: VecDeque<(Batch, Vec<DrawResult>)>,
    /// Tokens of all environment replies so far.
    replied: usize,
    /// The largest budget of a slice, and the responses so far that had none.
    budget: usize,
    skipped: usize,
    routing: Option<RoutingLog>,
    progress: GenerationProgress,
}

/// The state of one response.
#[derive(Clone, Default)]
struct ResponseState {
    /// The index of its prompt in the scheduler's `prompts`.
    prompt: usize,
    /// The model's tokens, and the log-probabilities of those that this call has sampled.
    tokens: Vec<u32>,
    logp: Vec<f32>,
    finished: bool,
    /// The start of its current turn in `tokens`.
    turn: usize,
    limits: TurnLimits,
    /// All tokens after the prompt, environment replies included.
    context: Vec<u32>,
    /// The images of the prompt and the context.
    images: SequenceImages,
    /// The length of `context` at the start of the call.
    prefix: usize,
    /// The context tokens in the KV cache, and the most that ever were.
    cached: usize,
    computed: usize,
    /// The parts of `context` that are prefilled, ascending. Other tokens are rows of decoding steps.
    chunks: Vec<Range<usize>>,
    /// Whether a prefill or a step will give it a token; it cannot be preempted until then.
    is_pinned: bool,
}

/// The responses to one prompt of the request.
#[derive(Clone, Default)]
struct GroupState {
    ended: usize,
    /// The group's distinct prompts: one, unless an environment begins its episodes differently.
    prompts: Vec<usize>,
}

struct PromptState {
    group: usize,
    tokens: Arc<[u32]>,
    /// The first token of each response of the group, sampled from the prefill's logits; empty before the prefill.
    firsts: Vec<DrawResult>,
    /// Whether it has been prefilled since it last got pages.
    is_computed: bool,
}

/// A batch in flight, with the prompts or responses that its draws belong to.
enum Batch {
    Prefill(Vec<usize>),
    Chunks,
    Step { drawing: Vec<usize>, repeats: usize },
}

impl<'a, 'p> Scheduler<'a, 'p> {
    pub(super) fn new(
        call: GenerationContext<'a>,
        backend: &'a mut dyn Backend,
        environment: Option<&'p mut dyn Environment>,
    ) -> Self {
        let request = call.request;
        let rows = request.prompts.len() * request.group;
        let block_manager = BlockManager::new(request.cache, call.groups, backend.limits().chunk_tokens);
        Scheduler {
            call,
            backend,
            environment,
            sequences: vec![ResponseState::default(); rows],
            groups: vec![GroupState::default(); request.prompts.len()],
            prompts: vec![],
            block_manager,
            uncomputed: vec![],
            entered: 0,
            waiting: BTreeSet::new(),
            entering: vec![],
            ready: BTreeSet::new(),
            is_stalled: false,
            is_step_due: false,
            in_flight: VecDeque::new(),
            replied: 0,
            budget: request.active_slices().map(|slice| slice.budget()).max().unwrap_or(0),
            skipped: 0,
            routing: RoutingLog::new(call.model, request),
            progress: GenerationProgress { rows, ..GenerationProgress::default() },
        }
    }

    /// Runs the scheduling loop until every response has ended or `poll` returns false.
    pub(super) fn run(mut self, poll: &mut dyn FnMut(GenerationProgress) -> bool) -> Result<Generated> {
        if self.budget == 0 {
            self.progress.done = self.progress.rows;
        }
        let mut proceed = Ok(true);
        while matches!(proceed, Ok(true)) && self.progress.done < self.progress.rows {
            self.open_responses();
            self.admit();
            self.poll_environment()?;
            self.start_entering()?;
            if self.launch()? && self.in_flight.len() < self.backend.limits().in_flight {
                continue;
            }
            if let Some((work, draws)) = self.receive_batch()? {
                proceed = self.process_outputs(work, &draws).map(|()| {
                    self.progress.cached.capacity = self.backend.allocated_tokens();
                    poll(self.progress)
                });
            }
        }
        // Drain the last stage's messages, which must not reach the next call.
        while self.receive_batch()?.is_some() {}
        proceed?;
        crate::counts::add(|counts| counts.decode_steps += self.progress.steps as u64);
        let mut generated = Generated { complete: self.progress.done == self.progress.rows, ..Generated::default() };
        for mut sequence in self.sequences {
            sequence.tokens.drain(..sequence.tokens.len() - sequence.logp.len());
            generated.responses.push(sequence.tokens);
            generated.logp.extend(sequence.logp);
            generated.finished.push(sequence.finished);
        }
        if let Some(log) = self.routing {
            generated.routing = log.finish(&generated.responses, &*self.call.model.groups.stages)?;
        }
        Ok(generated)
    }

    fn open(&self) -> usize {
        self.entered - self.progress.done
    }

    /// Starts responses up to the limit of concurrent ones.
    fn open_responses(&mut self) {
        let request = self.call.request;
        let limit = self.environment.as_ref().and_then(|environment| environment.max_episodes());
        let limit = limit.unwrap_or(request.max_running());
        while self.entered < self.progress.rows && self.open() < limit {
            let s = self.entered;
            let slice = request.slice(s);
            self.sequences[s].tokens = slice.prefix.to_vec();
            self.sequences[s].turn = slice.given;
            match &mut self.environment {
                _ if slice.budget() == 0 => {
                    self.skipped += 1;
                    self.end(s);
                }
                Some(environment) => environment.reset(s),
                None => self.enqueue(s, request.prompts[s / request.group].clone(), slice.prefix.to_vec()),
            }
            self.entered += 1;
        }
    }

    /// Admits waiting responses, oldest first, while the cache has space for them.
    fn admit(&mut self) {
        let expected = self.expected_length();
        while let Some(&s) = self.waiting.first() {
            let prompt = self.sequences[s].prompt;
            let candidate = Candidate {
                response: s,
                tokens: self.sequences[s].context.len(),
                prefix: self.sequences[s].prefix,
                prompt,
                prompt_tokens: self.prompts[prompt].tokens.len(),
            };
            if !self.block_manager.admits(&candidate, expected) {
                return;
            }
            if !self.block_manager.has_prompt(prompt) {
                self.uncomputed.push(prompt);
                self.progress.cached.grow(0, candidate.prompt_tokens);
            }
            self.block_manager.admit(&candidate);
            while self.block_manager.is_overfull() && self.evict_prompt() {}
            let sequence = &mut self.sequences[s];
            sequence.chunks.clear();
            sequence.add_chunks(0, &self.backend.limits());
            sequence.is_pinned = true;
            self.entering.extend(self.waiting.pop_first());
        }
    }

    /// The estimated mean growth of a response; the limit until one has ended. The tokens of running responses count too,
    /// since short ones end first.
    fn expected_length(&self) -> usize {
        let limit = self.budget;
        match self.progress.done - self.skipped {
            0 => limit,
            done => (self.progress.tokens / done).min(limit) + self.replied / done,
        }
    }

    /// Allocates pages for a running response to hold `tokens`, by evicting idle prompts and then preempting younger responses.
    /// False if it has to wait.
    fn reserve(&mut self, s: usize, tokens: usize) -> bool {
        let positions = self.sequences[s].cached..tokens;
        while !self.block_manager.has_space(s, &positions) {
            if self.evict_prompt() {
                continue;
            }
            let victim = self.block_manager.younger_than(s).find(|young| !self.sequences[*young].is_pinned);
            match victim {
                Some(victim) => {
                    self.release(victim);
                    // One that waits for a reply has no work until that comes.
                    self.waiting.extend(self.ready.take(&victim));
                }
                None if self.block_manager.running() == 1 => break,
                None => return false,
            }
        }
        self.block_manager.grow(s, &positions);
        true
    }

    /// Evicts a prompt that no running response attends to; false if there is none.
    fn evict_prompt(&mut self) -> bool {
        let idle = self.block_manager.idle_prompt();
        idle.inspect(|p| self.release_prompt(*p)).is_some()
    }

    fn release_prompt(&mut self, p: usize) {
        if self.block_manager.release_prompt(p) {
            self.backend.release(self.progress.rows + p);
            self.progress.cached.release(self.prompts[p].tokens.len());
            self.prompts[p].is_computed = false;
        }
    }

    fn release(&mut self, s: usize) {
        self.block_manager.release(s);
        self.backend.release(s);
        self.progress.cached.release(std::mem::take(&mut self.sequences[s].cached));
    }

    /// Queues a response to the prompt `tokens`, after which earlier calls have left `context`.
    fn enqueue(&mut self, s: usize, tokens: Arc<[u32]>, context: Vec<u32>) {
        let sequence = &mut self.sequences[s];
        sequence.computed = 0;
        sequence.images = SequenceImages::of(&tokens);
        sequence.images.extend(tokens.len(), &context);
        (sequence.prefix, sequence.context) = (context.len(), context);
        let group = s / self.call.request.group;
        let mut own = self.groups[group].prompts.iter().copied();
        let known = own.find(|p| self.prompts[*p].tokens == tokens);
        self.sequences[s].prompt = known.unwrap_or(self.prompts.len());
        if known.is_none() {
            self.groups[group].prompts.push(self.prompts.len());
            self.prompts.push(PromptState { group, tokens, firsts: vec![], is_computed: false });
        }
        self.waiting.insert(s);
    }

    fn poll_environment(&mut self) -> Result<()> {
        let Some(environment) = &mut self.environment else {
            return Ok(());
        };
        let is_idle = (self.ready.is_empty() || self.is_stalled)
            && self.entering.is_empty()
            && self.in_flight.is_empty()
            && self.progress.done < self.progress.rows;
        for (s, observation) in environment.observations(if is_idle { EngineLoad::Idle } else { EngineLoad::Busy })? {
            match observation {
                Observation::Prompt(tokens) => self.enqueue(s, tokens.into(), vec![]),
                Observation::Resumed { prompt, context, turn } => {
                    self.release(s);
                    self.sequences[s].turn = turn;
                    self.enqueue(s, prompt.into(), context);
                }
                Observation::Reply(tokens) => {
                    let sequence = &mut self.sequences[s];
                    self.replied += tokens.len();
                    let last_sampled = sequence.context.len() - 1;
                    sequence
                        .images
                        .extend(self.prompts[sequence.prompt].tokens.len() + sequence.context.len(), &tokens);
                    sequence.context.extend(tokens);
                    sequence.add_chunks(last_sampled, &self.backend.limits());
                    sequence.turn = sequence.tokens.len();
                    if self.block_manager.is_running(s) {
                        self.ready.insert(s);
                    } else {
                        self.waiting.insert(s);
                    }
                }
                Observation::Limits(limits) => self.sequences[s].limits = limits,
                Observation::Over => self.end(s),
            }
        }
        self.admit();
        Ok(())
    }

    /// Starts the responses whose prompt is prefilled: a new one with its first token, a preempted one from its context.
    fn start_entering(&mut self) -> Result<()> {
        for s in std::mem::take(&mut self.entering) {
            let sequence = &self.sequences[s];
            let group = self.call.request.group;
            let prompt = &self.prompts[sequence.prompt];
            if prompt.is_computed {
                let first = sequence.tokens.is_empty().then(|| prompt.firsts[s % group]);
                self.extend(s, first)?;
            } else {
                self.entering.push(s);
            }
        }
        Ok(())
    }

    /// Launches a prefill of new prompts, or else prefill chunks and decoding steps in turn; false if there is none of these.
    fn launch(&mut self) -> Result<bool> {
        let steps_before = self.progress.steps;
        let mut launched = None;
        if !self.uncomputed.is_empty() {
            launched = Some(self.prefill()?);
        } else if self.is_step_due {
            launched = self.step()?;
        }
        if launched.is_none() {
            launched = self.prefill_chunks()?;
        }
        if launched.is_none() && !self.is_step_due {
            launched = self.step()?;
        }
        self.is_stalled = launched.is_none() && !self.ready.is_empty();
        let Some((work, draws)) = launched else {
            return Ok(false);
        };
        self.is_step_due = matches!(work, Batch::Chunks);
        if !draws.is_empty() {
            send_draws(&*self.call.model.groups.stages, &draws)?;
        }
        self.in_flight.push_back((work, draws));

        let steps = self.progress.steps - steps_before;
        crate::counts::add(|counts| counts.batches_in_flight += (steps * self.in_flight.len()) as u64);
        Ok(true)
    }

    fn prefill(&mut self) -> Result<(Batch, Vec<DrawResult>)> {
        let new = std::mem::take(&mut self.uncomputed);
        let size = self.call.request.group;
        let mut prompts = vec![];
        let mut draws = vec![];
        for (row, p) in new.iter().enumerate() {
            let prompt = &self.prompts[*p];
            if !prompt.firsts.is_empty() {
                self.progress.recomputed += prompt.tokens.len();
            }
            prompts.push((self.progress.rows + p, prompt.tokens.clone()));
            let responses = prompt.group * size..(prompt.group + 1) * size;
            draws.extend(responses.map(|s| self.call.draw_request(row, s, 0)));
        }
        Ok((Batch::Prefill(new), self.backend.prefill(&prompts, &draws)?))
    }

    /// Runs the next prefill chunks of responses together, oldest first, within the token budget. None if no response has one that can run.
    fn prefill_chunks(&mut self) -> Result<Option<(Batch, Vec<DrawResult>)>> {
        let budget = self.backend.limits().prefill_tokens;
        let mut tokens = 0;
        let mut scheduled = vec![];
        let mut next = 0;
        while let Some((s, range)) = self.ready.range(next..).find_map(|s| Some((*s, self.sequences[*s].due_chunk()?)))
        {
            if tokens + range.len() > budget || !self.reserve(s, range.end) {
                break;
            }
            tokens += range.len();
            scheduled.push((s, range.len()));
            next = s + 1;
        }
        if scheduled.is_empty() {
            return Ok(None);
        }
        let sequences = &self.sequences;
        let chunks =
            Vec::from_iter(scheduled.iter().map(|&(s, count)| sequences[s].next_tokens(s, self.prompt_of(s), count)));
        self.backend.prefill_chunks(&chunks)?;
        self.progress.steps += scheduled.len();
        for (s, count) in scheduled {
            self.sequences[s].mark_cached(count, &mut self.progress);
        }
        Ok(Some((Batch::Chunks, vec![])))
    }

    /// Schedules and runs a decoding step: one row per uncached token outside prefill chunks, oldest response first, within the
    /// token budget. None if no response can run.
    fn step(&mut self) -> Result<Option<(Batch, Vec<DrawResult>)>> {
        let request = self.call.request;
        let limits = self.backend.limits();
        let share = self.decoding_count().min(request.max_running()).div_ceil(limits.in_flight);
        let mut step = DecodeStep { repeats: limits.repeats, ..DecodeStep::default() };
        let mut drawing = vec![];
        let mut next = 0;
        while drawing.len() < share
            && step.tokens.len() < limits.tokens
            && let Some(&s) = self.ready.range(next..).next()
        {
            next = s + 1;
            let left = self.left_in_slice(s);
            let cached = self.sequences[s].cached;
            let count = self.sequences[s].due_rows().min(limits.tokens - step.tokens.len());
            if count == 0 {
                continue;
            }
            let repeats = if count > 1 { 1 } else { step.repeats.min(left) };
            if !self.reserve(s, cached + count + repeats - 1) {
                break;
            }
            let prompt = self.prompt_of(s);
            let sequence = &mut self.sequences[s];
            let rows = sequence.next_tokens(s, prompt, count);
            step.tokens.extend(rows.tokens);
            step.places.extend(rows.places());
            sequence.mark_cached(count, &mut self.progress);
            if sequence.cached == sequence.context.len() {
                sequence.is_pinned = true;
                let drawn = sequence.tokens.len();
                step.draws.push(self.call.draw_request(step.tokens.len() - 1, s, drawn));
                // All repetitions ban the same tokens.
                let banning = request.sampling.min_tokens.checked_sub(drawn).filter(|n| *n > 0);
                step.repeats = step.repeats.min(left).min(banning.unwrap_or(left));
                drawing.extend(self.ready.take(&s));
            }
        }
        if step.tokens.is_empty() {
            return Ok(None);
        }
        if step.draws.len() < step.tokens.len() {
            step.repeats = 1;
        }
        let repeats = step.repeats;
        let log = self.routing.as_mut().filter(|_| !drawing.is_empty());
        let mut selected = vec![];
        let draws = self.backend.step(&step, log.is_some().then_some(&mut selected))?;
        if let Some(log) = log {
            log.add(&selected, drawing.iter().map(|s| (*s, self.sequences[*s].logp.len())))?;
        }
        self.progress.steps += repeats;
        Ok(Some((Batch::Step { drawing, repeats }, draws)))
    }

    /// The number of responses that the batches in flight divide among them. Episodes that wait for a reply do not count: the
    /// others would fit into fewer batches than a pipeline has stages.
    fn decoding_count(&self) -> usize {
        let in_steps = self.in_flight.iter().map(|(batch, _)| match batch {
            Batch::Step { drawing, .. } => drawing.len(),
            Batch::Prefill(_) | Batch::Chunks => 0,
        });
        self.ready.len() + in_steps.sum::<usize>()
    }

    /// The prompt of a response in the KV cache.
    fn prompt_of(&self, s: usize) -> Prefix {
        let prompt = self.sequences[s].prompt;
        Prefix { slot: self.progress.rows + prompt, len: self.prompts[prompt].tokens.len() }
    }

    /// Waits for the oldest batch in flight; returns it with its draws on every stage.
    fn receive_batch(&mut self) -> Result<Option<(Batch, Vec<DrawResult>)>> {
        let Some((work, mut draws)) = self.in_flight.pop_front() else {
            return Ok(None);
        };
        let count = match &work {
            Batch::Prefill(prompts) => prompts.len() * self.call.request.group,
            Batch::Chunks => 0,
            Batch::Step { drawing, repeats } => drawing.len() * repeats,
        };
        let stages = &*self.call.model.groups.stages;
        if count > 0 && !self.call.model.shard.is_last() {
            draws = receive_draws(stages, count)?;
            if let (Batch::Step { drawing, .. }, true) = (&work, stages.is_fake()) {
                let responses = drawing.iter().cycle().take(count);
                draws = responses.map(|s| Ok(self.made_up_draw(*s))).collect();
            }
        }
        Ok(Some((work, draws)))
    }

    /// Sampling for a fake last stage. It picks tokens of the prompt, up to a uniformly distributed length.
    fn made_up_draw(&self, s: usize) -> Draw {
        let request = self.call.request;
        let response = &self.sequences[s];
        let least = request.sampling.min_tokens;
        let most = request.sampling.max_tokens;
        let spread = most.saturating_sub(least) as f64 * request.stream(s).uniform(s as u64, 0, 0);
        let ends = response.tokens.len() - response.turn >= least + spread as usize;
        let eos = self.call.ending.eos;
        let prompt = &self.prompts[response.prompt].tokens;
        let u = request.stream(s).uniform(s as u64, 1, response.tokens.len() as u32);
        let mut picks = prompt.iter().skip((u * prompt.len() as f64) as usize);
        let token = eos.first().filter(|_| ends).or(picks.find(|token| !eos.contains(token) && !is_image(**token)));
        Draw { token: token.copied().unwrap_or(0), logp: 0.0 }
    }

    fn process_outputs(&mut self, work: Batch, draws: &[DrawResult]) -> Result<()> {
        self.is_stalled = false;
        match work {
            Batch::Prefill(prompts) => {
                let groups = draws.chunks(self.call.request.group);
                for (p, firsts) in prompts.into_iter().zip(groups) {
                    self.prompts[p].firsts = firsts.to_vec();
                    self.prompts[p].is_computed = true;
                }
                self.start_entering()
            }
            Batch::Chunks => Ok(()),
            Batch::Step { drawing, .. } => drawing
                .iter()
                .enumerate()
                .try_for_each(|(i, s)| self.extend(*s, draws[i..].iter().step_by(drawing.len()).copied())),
        }
    }

    /// Appends sampled tokens to a response until its turn ends; later ones are dropped.
    fn extend(&mut self, s: usize, draws: impl IntoIterator<Item = DrawResult>) -> Result<()> {
        self.sequences[s].is_pinned = false;
        for draw in draws {
            let sequence = &mut self.sequences[s];
            let draw = draw.map_err(|fault| self.call.explain(fault, s, sequence))?;
            // A repetition has cached the previous token.
            if sequence.cached < sequence.context.len() {
                sequence.mark_cached(1, &mut self.progress);
            }
            sequence.context.push(draw.token);
            sequence.tokens.push(draw.token);
            sequence.logp.push(draw.logp);
            self.progress.tokens += 1;
            let ending = self.call.ending;
            let sampling = self.call.request.sampling;
            let given = self.call.request.slice(s).given;
            sequence.finished = ending.ends_turn((sampling, &sequence.limits), &sequence.tokens, sequence.turn, given);
            let is_last = sequence.finished || self.left(s) == 0;
            (self.call.on_token)(NewToken { response: s, tokens: &self.sequences[s].tokens, is_last });
            if is_last {
                self.end_turn(s);
                return Ok(());
            }
            if self.left_in_slice(s) == 0 {
                match &mut self.environment {
                    Some(environment) => environment.pause(s),
                    None => self.end(s),
                }
                return Ok(());
            }
        }
        self.ready.insert(s);
        Ok(())
    }

    /// Positions of the model that a response has not used.
    fn free_positions(&self, s: usize) -> usize {
        let sequence = &self.sequences[s];
        let used = self.prompts[sequence.prompt].tokens.len() + sequence.context.len();
        self.call.model.config.positions.saturating_sub(used)
    }

    /// Tokens that a response may still sample in this turn.
    fn left(&self, s: usize) -> usize {
        let ResponseState { tokens, turn, limits, .. } = &self.sequences[s];
        let allowed = self.call.request.sampling.max_tokens - tokens.len();
        allowed.min(self.free_positions(s)).min(limits.left(tokens.len() - turn))
    }

    fn left_in_slice(&self, s: usize) -> usize {
        self.left(s).min(self.call.request.slice(s).end - self.sequences[s].tokens.len())
    }

    fn end_turn(&mut self, s: usize) {
        let room = (self.left(s) > 0).then(|| self.free_positions(s) - 1);
        let Some(environment) = &mut self.environment else {
            return self.end(s);
        };
        let sequence = &self.sequences[s];
        let turn = Turn { tokens: &sequence.tokens[sequence.turn..], finished: sequence.finished, room };
        environment.step(s, turn);
    }

    fn end(&mut self, s: usize) {
        self.progress.done += 1;
        self.release(s);
        self.sequences[s].context = vec![];
        let size = self.call.request.group;
        let group = &mut self.groups[s / size];
        group.ended += 1;
        if group.ended == size {
            for p in std::mem::take(&mut group.prompts) {
                self.release_prompt(p);
            }
        }
    }
}

impl ResponseState {
    /// Divides the context from `start` on into equal prefill chunks, unless it is so short that rows of a step cost
    /// less. The last token is left to a step, which samples after it.
    fn add_chunks(&mut self, start: usize, limits: &BatchLimits) {
        let len = self.context.len().saturating_sub(start + 1);
        // A step has no images.
        if len > limits.rows_per_response || self.context[start..].iter().any(|id| is_image(*id)) {
            let count = len.div_ceil(limits.chunk_tokens);
            let boundary = |i: usize| start + i * len / count;
            self.chunks.extend((0..count).map(|i| boundary(i)..boundary(i + 1)));
        }
    }

    /// The first prefill chunk that is not cached.
    fn next_chunk(&self) -> Option<&Range<usize>> {
        self.chunks.iter().find(|chunk| chunk.start >= self.cached)
    }

    /// The prefill chunk that begins at the first uncached token.
    fn due_chunk(&self) -> Option<Range<usize>> {
        self.next_chunk().filter(|chunk| chunk.start == self.cached).cloned()
    }

    /// The number of uncached tokens before the next prefill chunk.
    fn due_rows(&self) -> usize {
        let end = self.next_chunk().map(|chunk| chunk.start);
        end.unwrap_or(self.context.len()) - self.cached
    }

    /// The first `count` uncached tokens of the response in `slot`.
    fn next_tokens(&self, slot: usize, prompt: Prefix, count: usize) -> PrefillChunk<'_> {
        PrefillChunk {
            tokens: &self.context[self.cached..][..count],
            images: self.images.clone(),
            context: Some(prompt),
            slot,
            start: self.cached,
            source: None,
        }
    }

    /// Counts the next tokens of the context as cached.
    fn mark_cached(&mut self, count: usize, progress: &mut GenerationProgress) {
        progress.cached.grow(self.cached, count);
        progress.recomputed += count.min(self.computed - self.cached);
        self.cached += count;
        self.computed = self.computed.max(self.cached);
    }
}

impl CacheUsage {
    fn grow(&mut self, before: usize, more: usize) {
        self.sequences += usize::from(before == 0);
        self.tokens += more;
    }

    fn release(&mut self, tokens: usize) {
        self.sequences -= usize::from(tokens > 0);
        self.tokens -= tokens;
    }
}

impl<'a> GenerationContext<'a> {
    /// The draw at a position of response `s`, whose logits are in `logits_row`.
    fn draw_request(&self, logits_row: usize, s: usize, position: usize) -> DrawRequest<'a> {
        let (row, sample) = self.request.key_of(s);
        let sampling = self.request.sampling;
        let is_early = position < sampling.min_tokens && !sampling.ignore_eos;
        DrawRequest {
            logits_row,
            stream: self.request.stream(s),
            row,
            sample: sample as u32,
            position: position as u32,
            banned: if is_early { self.banned_early } else { self.ending.padding_ids },
            until: u32::MAX,
        }
    }

    fn explain(&self, fault: SampleError, s: usize, sequence: &ResponseState) -> Fault {
        let (row, sample) = self.request.key_of(s);
        let what = match fault {
            SampleError::NotFinite { token } => format!("the logit of token {token} is not finite"),
            SampleError::NothingLeft => "no token has a probability above 0".into(),
        };
        let token = sequence.tokens.len();
        let response = sample;
        let row = data_row(row);
        Fault::code(Code::NotFinite, format!("{what} at token {token} of response {response} to row {row}"))
    }
}
