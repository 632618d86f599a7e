//! The KV cache scheduler: continuous batching with preemption by recomputation, as in vLLM.
//!
//! Responses join the batch as others end, and leave it while they wait for an environment. The KV cache has a bounded number of
//! pages. Responses are admitted oldest first while the cache has space for their expected lengths. When a running one needs a page
//! and none is free, idle prompts are evicted and then the youngest response is preempted: it frees its pages, and its tokens are
//! recomputed on readmission. Sampling is keyed by position, so the cache's size changes only the rounding, on GPUs.
//!
//! Long replies and recomputations are a chunked prefill, which alternates with the decoding steps of the other responses.
//!
//! All ranks of a model replica run the scheduler on the same draws and observations, so they form the same batches. A response's
//! cache slot is its index; the prompts' slots follow.
//!
//! A *draw* is the sampling of one token. A response's *slice* is the part of it that this call samples: all of it,
//! except in a partial rollout. Its *context* is all its tokens after the prompt, including an environment's replies.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use rlhf_image::tokens::{SequenceImages, is_image};
use rlhf_kernels::attention::Prefix;
use rlhf_kernels::sample::{Draw, SampleError};
use rlhf_plan::kv_cache::LayerGroups;

use super::backend::{Backend, BatchLimits, DecodeStep, DrawRequest};
use super::block_manager::{BlockManager, Candidate};
use super::environment::{EngineLoad, Environment, Observation, Turn, TurnLimits};
use super::routing_log::RoutingLog;
use super::sampling::{DrawResult, receive_draws, send_draws};
use super::{
    CacheUsage, Generated, GenerationProgress, GenerationRequest, NewToken, Sampling, Slice, TokenizerInfo, data_row,
};
use crate::Model;
use crate::executors::PrefillChunk;
use crate::fault::{Code, Fault, Result};

/// The constants of a generation call.
#[derive(Clone, Copy)]
pub(super) struct GenerationContext<'a> {
    pub model: &'a Model,
    pub request: &'a GenerationRequest<'a>,
    pub groups: LayerGroups,
    pub prompt_lifetime: PromptLifetime,
    pub tokenizer: TokenizerInfo<'a>,
    /// Tokens that are banned before `min_tokens`: EOS and padding ids.
    pub banned_early: &'a [u32],
    pub on_token: &'a dyn Fn(NewToken),
}

/// The time for which a prompt stays in the KV cache, unless it is evicted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PromptLifetime {
    /// Until the responses of its group have ended.
    Group,
    /// Beyond the call, until a later call on the same backend prefills its slot. Only for calls with one prompt.
    Backend,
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
    prompts_to_prefill: Vec<usize>,
    /// The number of responses started; they start in order.
    opened: usize,
    /// The waiting queue: new and preempted responses, which have tokens to compute and no pages.
    waiting: BTreeSet<usize>,
    /// Admitted responses that wait for their prompt's prefill.
    awaiting_prompt: Vec<usize>,
    /// Running responses that have tokens to compute, in a step or in a prefill chunk.
    ready: BTreeSet<usize>,
    /// Whether the last launch found no response with a page for its next token.
    is_stalled: bool,
    /// Whether the last batch was one of prefill chunks, so that a step comes first.
    is_step_due: bool,
    in_flight: VecDeque<(Batch, Vec<DrawResult>)>,
    /// Tokens of all environment replies so far.
    reply_tokens: usize,
    /// The most tokens that any slice samples.
    budget: usize,
    /// Responses so far whose slices had no token to sample.
    skipped: usize,
    routing: Option<RoutingLog>,
    progress: GenerationProgress,
}

/// The state of one response.
#[derive(Clone, Default)]
struct ResponseState {
    /// The index of its prompt in the scheduler's `prompts`.
    prompt: usize,
    /// The tokens that the model has sampled, in this call and in earlier ones.
    tokens: Vec<u32>,
    /// The log-probabilities of the tokens that this call has sampled.
    logp: Vec<f32>,
    finished: bool,
    /// The start of its current turn in `tokens`.
    turn_start: usize,
    limits: TurnLimits,
    /// All tokens after the prompt, environment replies included.
    context: Vec<u32>,
    /// The images of the prompt and the context.
    images: SequenceImages,
    /// The length of `context` at the start of the call.
    prefix: usize,
    /// The number of context tokens in the KV cache.
    cached: usize,
    /// The maximum of `cached` so far. Tokens below it count as recomputed after a preemption.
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
    first_draws: Vec<DrawResult>,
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
            prompts_to_prefill: vec![],
            opened: 0,
            waiting: BTreeSet::new(),
            awaiting_prompt: vec![],
            ready: BTreeSet::new(),
            is_stalled: false,
            is_step_due: false,
            in_flight: VecDeque::new(),
            reply_tokens: 0,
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
            self.start_prefilled()?;

            // Fill the pipeline before waiting for its oldest batch.
            let has_launched = self.launch()?;
            if has_launched && self.in_flight.len() < self.backend.limits().in_flight {
                continue;
            }
            if let Some((batch, draws)) = self.receive_batch()? {
                proceed = self.process_outputs(batch, &draws).map(|()| {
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
            // Return only the tokens of this call, which are those with a log-probability.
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

    fn open_count(&self) -> usize {
        self.opened - self.progress.done
    }

    /// Starts responses up to the limit of concurrent ones.
    fn open_responses(&mut self) {
        let request = self.call.request;
        let limit = self.environment.as_ref().and_then(|environment| environment.max_episodes());
        let limit = limit.unwrap_or(request.max_running());

        while self.opened < self.progress.rows && self.open_count() < limit {
            let response = self.opened;
            let slice = request.slice(response);
            self.sequences[response].tokens = slice.prefix.to_vec();
            self.sequences[response].turn_start = slice.given;
            match &mut self.environment {
                _ if slice.budget() == 0 => {
                    self.skipped += 1;
                    self.end(response);
                }
                Some(environment) => environment.reset(response),
                None => {
                    self.enqueue(response, request.prompts[response / request.group].clone(), slice.prefix.to_vec())
                }
            }
            self.opened += 1;
        }
    }

    /// Admits waiting responses, oldest first, while the cache has space for them.
    fn admit(&mut self) {
        let expected = self.expected_length();
        while let Some(&response) = self.waiting.first() {
            let prompt = self.sequences[response].prompt;
            let candidate = Candidate {
                response,
                tokens: self.sequences[response].context.len(),
                prefix: self.sequences[response].prefix,
                prompt,
                prompt_tokens: self.prompts[prompt].tokens.len(),
            };
            if !self.block_manager.admits(&candidate, expected) {
                return;
            }

            if !self.block_manager.has_prompt(prompt) {
                self.prompts_to_prefill.push(prompt);
                self.progress.cached.grow(0, candidate.prompt_tokens);
            }
            self.block_manager.admit(&candidate);
            while self.block_manager.is_overfull()
                && let Some(idle) = self.block_manager.idle_prompt()
            {
                self.release_prompt(idle);
            }

            let sequence = &mut self.sequences[response];
            sequence.chunks.clear();
            sequence.add_chunks(0, &self.backend.limits());
            sequence.is_pinned = true;
            self.waiting.remove(&response);
            self.awaiting_prompt.push(response);
        }
    }

    /// The estimated mean growth of a response; the limit until one has ended. The tokens of running responses count too,
    /// since short ones end first.
    fn expected_length(&self) -> usize {
        let limit = self.budget;
        match self.progress.done - self.skipped {
            0 => limit,
            done => (self.progress.tokens / done).min(limit) + self.reply_tokens / done,
        }
    }

    /// Allocates pages for a running response to hold `tokens`, by evicting idle prompts and then preempting younger responses.
    /// False if it has to wait.
    fn reserve(&mut self, response: usize, tokens: usize) -> bool {
        let positions = self.sequences[response].cached..tokens;
        while !self.block_manager.has_space(response, &positions) {
            if self.evict_prompt() {
                continue;
            }

            let victim = self.block_manager.younger_than(response).find(|young| !self.sequences[*young].is_pinned);
            match victim {
                Some(victim) => {
                    self.release(victim);
                    // A victim that waits for its environment is queued when the reply arrives.
                    let was_ready = self.ready.remove(&victim);
                    if was_ready {
                        self.waiting.insert(victim);
                    }
                }
                // A response that runs alone may exceed the capacity.
                None if self.block_manager.running() == 1 => break,
                None => return false,
            }
        }

        self.block_manager.grow(response, &positions);
        true
    }

    /// Evicts a prompt that no running response attends to; false if there is none.
    fn evict_prompt(&mut self) -> bool {
        let Some(prompt) = self.block_manager.idle_prompt() else { return false };
        self.release_prompt(prompt);
        true
    }

    fn release_prompt(&mut self, prompt: usize) {
        if self.block_manager.release_prompt(prompt) {
            let slot = self.prompt_slot(prompt);
            self.backend.release(slot);
            self.progress.cached.release(self.prompts[prompt].tokens.len());
            self.prompts[prompt].is_computed = false;
        }
    }

    fn release(&mut self, response: usize) {
        self.block_manager.release(response);
        self.backend.release(response);
        self.progress.cached.release(std::mem::take(&mut self.sequences[response].cached));
    }

    /// Queues a response to the prompt `tokens`. `context` holds the tokens that earlier calls have added after the prompt.
    fn enqueue(&mut self, response: usize, tokens: Arc<[u32]>, context: Vec<u32>) {
        let sequence = &mut self.sequences[response];
        sequence.computed = 0;
        sequence.images = SequenceImages::of(&tokens);
        sequence.images.extend(tokens.len(), &context);
        sequence.prefix = context.len();
        sequence.context = context;

        let group = response / self.call.request.group;
        let mut group_prompts = self.groups[group].prompts.iter().copied();
        let existing = group_prompts.find(|p| self.prompts[*p].tokens == tokens);
        self.sequences[response].prompt = existing.unwrap_or(self.prompts.len());
        if existing.is_none() {
            self.groups[group].prompts.push(self.prompts.len());
            self.prompts.push(PromptState { group, tokens, first_draws: vec![], is_computed: false });
        }

        self.waiting.insert(response);
    }

    fn poll_environment(&mut self) -> Result<()> {
        let Some(environment) = &mut self.environment else {
            return Ok(());
        };
        let is_idle = (self.ready.is_empty() || self.is_stalled)
            && self.awaiting_prompt.is_empty()
            && self.in_flight.is_empty()
            && self.progress.done < self.progress.rows;

        for (response, observation) in
            environment.observations(if is_idle { EngineLoad::Idle } else { EngineLoad::Busy })?
        {
            match observation {
                Observation::Prompt(tokens) => self.enqueue(response, tokens.into(), vec![]),
                Observation::Resumed { prompt, context, turn } => {
                    self.release(response);
                    self.sequences[response].turn_start = turn;
                    self.enqueue(response, prompt.into(), context);
                }
                Observation::Reply(tokens) => {
                    let sequence = &mut self.sequences[response];
                    self.reply_tokens += tokens.len();
                    let last_sampled = sequence.context.len() - 1;
                    sequence
                        .images
                        .extend(self.prompts[sequence.prompt].tokens.len() + sequence.context.len(), &tokens);
                    sequence.context.extend(tokens);
                    sequence.add_chunks(last_sampled, &self.backend.limits());
                    sequence.turn_start = sequence.tokens.len();

                    if self.block_manager.is_running(response) {
                        self.ready.insert(response);
                    } else {
                        self.waiting.insert(response);
                    }
                }
                Observation::Limits(limits) => self.sequences[response].limits = limits,
                Observation::Over => self.end(response),
            }
        }

        self.admit();
        Ok(())
    }

    /// Starts the responses whose prompt is prefilled: a new one with its first token, a preempted one from its context.
    fn start_prefilled(&mut self) -> Result<()> {
        for response in std::mem::take(&mut self.awaiting_prompt) {
            let sequence = &self.sequences[response];
            let group = self.call.request.group;
            let prompt = &self.prompts[sequence.prompt];
            if prompt.is_computed {
                let first = sequence.tokens.is_empty().then(|| prompt.first_draws[response % group]);
                self.extend(response, first)?;
            } else {
                self.awaiting_prompt.push(response);
            }
        }
        Ok(())
    }

    /// Launches a prefill of new prompts, or else prefill chunks and decoding steps in turn; false if there is none of these.
    fn launch(&mut self) -> Result<bool> {
        let steps_before = self.progress.steps;
        let mut launched = None;
        if !self.prompts_to_prefill.is_empty() {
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
        let Some((batch, draws)) = launched else {
            return Ok(false);
        };
        self.is_step_due = matches!(batch, Batch::Chunks);
        if !draws.is_empty() {
            send_draws(&*self.call.model.groups.stages, &draws)?;
        }
        self.in_flight.push_back((batch, draws));

        let steps = self.progress.steps - steps_before;
        crate::counts::add(|counts| counts.batches_in_flight += (steps * self.in_flight.len()) as u64);
        Ok(true)
    }

    fn prefill(&mut self) -> Result<(Batch, Vec<DrawResult>)> {
        let prompt_ids = std::mem::take(&mut self.prompts_to_prefill);
        let group_size = self.call.request.group;
        let mut prompts = vec![];
        let mut draws = vec![];
        for (row, id) in prompt_ids.iter().enumerate() {
            let prompt = &self.prompts[*id];
            if !prompt.first_draws.is_empty() {
                self.progress.recomputed += prompt.tokens.len();
            }
            prompts.push((self.prompt_slot(*id), prompt.tokens.clone()));
            let responses = prompt.group * group_size..(prompt.group + 1) * group_size;
            draws.extend(responses.map(|response| self.call.draw_request(row, response, 0)));
        }

        Ok((Batch::Prefill(prompt_ids), self.backend.prefill(&prompts, &draws)?))
    }

    /// Runs the next prefill chunks of responses together, oldest first, within the token budget. None if no response has one that can run.
    fn prefill_chunks(&mut self) -> Result<Option<(Batch, Vec<DrawResult>)>> {
        let budget = self.backend.limits().prefill_tokens;
        let mut tokens = 0;
        let mut scheduled = vec![];
        let mut next = 0;
        while let Some((response, range)) =
            self.ready.range(next..).find_map(|response| Some((*response, self.sequences[*response].due_chunk()?)))
        {
            if tokens + range.len() > budget || !self.reserve(response, range.end) {
                break;
            }
            tokens += range.len();
            scheduled.push((response, range.len()));
            next = response + 1;
        }
        if scheduled.is_empty() {
            return Ok(None);
        }

        let sequences = &self.sequences;
        let chunks = Vec::from_iter(
            scheduled
                .iter()
                .map(|&(response, count)| sequences[response].next_tokens(response, self.prompt_of(response), count)),
        );
        self.backend.prefill_chunks(&chunks)?;

        self.progress.steps += scheduled.len();
        for (response, count) in scheduled {
            self.sequences[response].mark_cached(count, &mut self.progress);
        }
        Ok(Some((Batch::Chunks, vec![])))
    }

    /// Schedules and runs a decoding step: one row per uncached token outside prefill chunks, oldest response first, within the
    /// token budget. None if no response can run.
    fn step(&mut self) -> Result<Option<(Batch, Vec<DrawResult>)>> {
        let request = self.call.request;
        let limits = self.backend.limits();
        let max_responses = self.decoding_count().min(request.max_running()).div_ceil(limits.in_flight);

        let mut step = DecodeStep { repeats: limits.repeats, ..DecodeStep::default() };
        let mut drawing = vec![];
        let mut next = 0;
        while drawing.len() < max_responses
            && step.tokens.len() < limits.tokens
            && let Some(&response) = self.ready.range(next..).next()
        {
            next = response + 1;
            let left = self.left_in_slice(response);
            let cached = self.sequences[response].cached;
            let count = self.sequences[response].due_rows().min(limits.tokens - step.tokens.len());
            if count == 0 {
                continue;
            }

            let repeats = if count > 1 { 1 } else { step.repeats.min(left) };
            if !self.reserve(response, cached + count + repeats - 1) {
                break;
            }

            let prompt = self.prompt_of(response);
            let sequence = &mut self.sequences[response];
            let rows = sequence.next_tokens(response, prompt, count);
            step.tokens.extend(rows.tokens);
            step.places.extend(rows.places());
            sequence.mark_cached(count, &mut self.progress);

            if sequence.cached == sequence.context.len() {
                sequence.is_pinned = true;
                let drawn = sequence.tokens.len();
                step.draws.push(self.call.draw_request(step.tokens.len() - 1, response, drawn));
                // All repetitions ban the same tokens, so they must stop at `min_tokens`, where EOS becomes allowed.
                let until_min_tokens =
                    request.slice(response).sampling.min_tokens.checked_sub(drawn).filter(|n| *n > 0);
                step.repeats = step.repeats.min(left).min(until_min_tokens.unwrap_or(left));
                drawing.extend(self.ready.take(&response));
            }
        }

        if step.tokens.is_empty() {
            return Ok(None);
        }
        // A step can be repeated only if every row samples its own next input.
        if step.draws.len() < step.tokens.len() {
            step.repeats = 1;
        }

        let repeats = step.repeats;
        let log = if drawing.is_empty() { None } else { self.routing.as_mut() };
        let mut selected = vec![];
        let draws = self.backend.step(&step, log.is_some().then_some(&mut selected))?;
        if let Some(log) = log {
            log.add(&selected, drawing.iter().map(|response| (*response, self.sequences[*response].logp.len())))?;
        }
        self.progress.steps += repeats;
        Ok(Some((Batch::Step { drawing, repeats }, draws)))
    }

    /// The number of responses that are ready or in a step, which `step` divides evenly over the pipeline's batches.
    /// Episodes that wait for a reply are left out. Counting them would make the batches too large and too few to keep
    /// every stage busy.
    fn decoding_count(&self) -> usize {
        let in_steps = self.in_flight.iter().map(|(batch, _)| match batch {
            Batch::Step { drawing, .. } => drawing.len(),
            Batch::Prefill(_) | Batch::Chunks => 0,
        });
        self.ready.len() + in_steps.sum::<usize>()
    }

    /// The cache slot of a prompt. The prompts' slots follow those of all responses.
    fn prompt_slot(&self, prompt: usize) -> usize {
        self.progress.rows + prompt
    }

    /// The prompt of a response in the KV cache.
    fn prompt_of(&self, response: usize) -> Prefix {
        let prompt = self.sequences[response].prompt;
        Prefix { slot: self.prompt_slot(prompt), len: self.prompts[prompt].tokens.len() }
    }

    /// Waits for the oldest batch in flight; returns it with its draws on every stage.
    fn receive_batch(&mut self) -> Result<Option<(Batch, Vec<DrawResult>)>> {
        let Some((batch, mut draws)) = self.in_flight.pop_front() else {
            return Ok(None);
        };
        let count = match &batch {
            Batch::Prefill(prompts) => prompts.len() * self.call.request.group,
            Batch::Chunks => 0,
            Batch::Step { drawing, repeats } => drawing.len() * repeats,
        };

        let stages = &*self.call.model.groups.stages;
        if count > 0 && !self.call.model.shard.is_last() {
            draws = receive_draws(stages, count)?;
            if stages.is_fake()
                && let Batch::Step { drawing, .. } = &batch
            {
                let responses = drawing.iter().cycle().take(count);
                draws = responses.map(|response| Ok(self.fake_draw(*response))).collect();
            }
        }
        Ok(Some((batch, draws)))
    }

    /// Sampling for a fake last stage. It picks tokens of the prompt, up to a uniformly distributed length.
    fn fake_draw(&self, response: usize) -> Draw {
        let request = self.call.request;
        let sequence = &self.sequences[response];
        let Sampling { min_tokens, max_tokens, .. } = *request.slice(response).sampling;
        let spread =
            max_tokens.saturating_sub(min_tokens) as f64 * request.stream(response).uniform(response as u64, 0, 0);
        let ends = sequence.tokens.len() - sequence.turn_start >= min_tokens + spread as usize;

        let eos = self.call.tokenizer.eos;
        let prompt = &self.prompts[sequence.prompt].tokens;
        let u = request.stream(response).uniform(response as u64, 1, sequence.tokens.len() as u32);
        let mut picks = prompt.iter().skip((u * prompt.len() as f64) as usize);
        let token = eos.first().filter(|_| ends).or(picks.find(|token| !eos.contains(token) && !is_image(**token)));
        Draw { token: token.copied().unwrap_or(0), logp: 0.0 }
    }

    fn process_outputs(&mut self, batch: Batch, draws: &[DrawResult]) -> Result<()> {
        self.is_stalled = false;
        match batch {
            Batch::Prefill(prompts) => {
                let groups = draws.chunks(self.call.request.group);
                for (p, first_draws) in prompts.into_iter().zip(groups) {
                    self.prompts[p].first_draws = first_draws.to_vec();
                    self.prompts[p].is_computed = true;
                }
                self.start_prefilled()
            }
            Batch::Chunks => Ok(()),
            Batch::Step { drawing, .. } => {
                // The draws are `[repeats, responses]`.
                for (column, response) in drawing.iter().enumerate() {
                    self.extend(*response, draws[column..].iter().step_by(drawing.len()).copied())?;
                }
                Ok(())
            }
        }
    }

    /// Appends sampled tokens to a response until its turn ends; later ones are dropped.
    fn extend(&mut self, response: usize, draws: impl IntoIterator<Item = DrawResult>) -> Result<()> {
        self.sequences[response].is_pinned = false;
        for draw in draws {
            let sequence = &mut self.sequences[response];
            let draw = draw.map_err(|fault| self.call.explain(fault, response, sequence))?;

            // A repetition has cached the previous token.
            if sequence.cached < sequence.context.len() {
                sequence.mark_cached(1, &mut self.progress);
            }
            sequence.context.push(draw.token);
            sequence.tokens.push(draw.token);
            sequence.logp.push(draw.logp);
            self.progress.tokens += 1;

            let tokenizer = self.call.tokenizer;
            let Slice { sampling, given, .. } = self.call.request.slice(response);
            sequence.finished =
                tokenizer.ends_turn((sampling, &sequence.limits), &sequence.tokens, sequence.turn_start, given);
            let is_last = sequence.finished || self.left_in_turn(response) == 0;
            (self.call.on_token)(NewToken { response, tokens: &self.sequences[response].tokens, is_last });

            if is_last {
                self.end_turn(response);
                return Ok(());
            }
            if self.left_in_slice(response) == 0 {
                match &mut self.environment {
                    Some(environment) => environment.pause(response),
                    None => self.end(response),
                }
                return Ok(());
            }
        }

        self.ready.insert(response);
        Ok(())
    }

    /// Positions of the model that a response has not used.
    fn free_positions(&self, response: usize) -> usize {
        let sequence = &self.sequences[response];
        let used = self.prompts[sequence.prompt].tokens.len() + sequence.context.len();
        self.call.model.config.positions.saturating_sub(used)
    }

    /// Tokens that a response may still sample in this turn.
    fn left_in_turn(&self, response: usize) -> usize {
        let ResponseState { tokens, turn_start, limits, .. } = &self.sequences[response];
        let allowed = self.call.request.slice(response).sampling.max_tokens - tokens.len();
        allowed.min(self.free_positions(response)).min(limits.left(tokens.len() - turn_start))
    }

    fn left_in_slice(&self, response: usize) -> usize {
        self.left_in_turn(response).min(self.call.request.slice(response).end - self.sequences[response].tokens.len())
    }

    fn end_turn(&mut self, response: usize) {
        let room = (self.left_in_turn(response) > 0).then(|| self.free_positions(response) - 1);
        let Some(environment) = &mut self.environment else {
            return self.end(response);
        };
        let sequence = &self.sequences[response];
        let turn = Turn { tokens: &sequence.tokens[sequence.turn_start..], finished: sequence.finished, room };
        environment.step(response, turn);
    }

    fn end(&mut self, response: usize) {
        self.progress.done += 1;
        self.release(response);
        self.sequences[response].context = vec![];

        let group_size = self.call.request.group;
        let group = &mut self.groups[response / group_size];
        group.ended += 1;
        if group.ended == group_size && self.call.prompt_lifetime == PromptLifetime::Group {
            for prompt in std::mem::take(&mut group.prompts) {
                self.release_prompt(prompt);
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
        if before == 0 {
            self.sequences += 1;
        }
        self.tokens += more;
    }

    fn release(&mut self, tokens: usize) {
        let was_cached = tokens > 0;
        if was_cached {
            self.sequences -= 1;
        }
        self.tokens -= tokens;
    }
}

impl<'a> GenerationContext<'a> {
    /// The draw at a position of a response, whose logits are in `logits_row`.
    fn draw_request(&self, logits_row: usize, response: usize, position: usize) -> DrawRequest<'a> {
        let (row, sample) = self.request.key_of(response);
        let sampling = self.request.slice(response).sampling;
        let is_early = position < sampling.min_tokens && !sampling.ignore_eos;
        DrawRequest {
            logits_row,
            stream: self.request.stream(response),
            row,
            sample: sample as u32,
            position: position as u32,
            banned: if is_early { self.banned_early } else { self.tokenizer.padding_ids },
            until: u32::MAX,
        }
    }

    fn explain(&self, error: SampleError, response: usize, sequence: &ResponseState) -> Fault {
        let (row, sample) = self.request.key_of(response);
        let problem = match error {
            SampleError::NotFinite { token } => format!("the logit of token {token} is not finite"),
            SampleError::NothingLeft => "no token has a probability above 0".into(),
        };
        let token = sequence.tokens.len();
        let row = data_row(row);
        Fault::code(Code::NotFinite, format!("{problem} at token {token} of response {sample} to row {row}"))
    }
}
