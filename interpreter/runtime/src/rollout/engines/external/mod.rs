//! Sampling by inference servers (vLLM or SGLang): every turn of every response is one request, unless a server ends it early.
//!
//! A request has its prompt as token ids, has its own seed, and asks for no sampling penalties. Tokens beyond the point
//! at which the built-in decoder would stop are dropped. If the servers have different context lengths, the shortest
//! one applies to all.

mod routing;

use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use rlhf_kernels::philox;
use rlhf_workers::engine::{Candidate, MAX_BANNED, SampleRequest, SampledResponse, Server, WeightVersion};

use crate::fault::Result;
use crate::generate::{
    EngineLoad, Environment, Generated, GenerationProgress, GenerationRequest, Observation, SampleKey, Sampling,
    TokenizerInfo, Turn, TurnLimits, check,
};
use crate::model::Model;
use routing::Router;

/// Time to wait for the servers before the environment is polled again.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Restarts of its server that one request survives. The request itself may be their cause.
const RESTARTS: usize = 5;

/// The servers of a call, which have its weights.
pub trait SyncedServers {
    fn all(&self) -> &[Server];

    /// The version that a server has, and its [failures](Server::failures) before that was confirmed.
    fn version(&self, server: usize) -> (WeightVersion, u64);

    /// Loads the weights into a server again if it has lost them.
    fn restore(&mut self, server: usize) -> Result<()>;
}

/// A generation call that servers answer.
pub struct External<'a> {
    pub servers: &'a mut dyn SyncedServers,
    /// This rank's shard of the model.
    pub model: &'a Model,
    /// The context length that the model and all servers have.
    pub positions: usize,
    pub ending: TokenizerInfo<'a>,
    /// The call. Its `max_rows` applies to each server.
    pub request: &'a GenerationRequest<'a>,
    /// The number of likeliest tokens to keep at each position.
    pub top_logprobs: usize,
}

/// A response so far.
#[derive(Clone, Default)]
struct RemoteSequence {
    server: usize,
    /// The prompt and all that followed it.
    context: Vec<u32>,
    /// The model's tokens, and the log-probabilities of those that this call has sampled.
    tokens: Vec<u32>,
    logp: Vec<f32>,
    likeliest: Vec<Candidate>,
    /// The length at which it pauses.
    end: usize,
    /// The index in `tokens` at which the current turn begins.
    turn: usize,
    /// The number of leading tokens that come from `prefix:`.
    given: usize,
    sampling: Sampling,
    limits: TurnLimits,
    finished: bool,
    /// Padding ids that the server has sampled, and that were discarded. A padding id is a row of the LM head for which
    /// the tokenizer has no token.
    rejected: Vec<u32>,
    /// Restarts of the server during the current request.
    restarts: usize,
}

/// The responses of a call.
#[derive(Default)]
pub struct Answered {
    pub generated: Generated,
    /// The likeliest tokens at each new token.
    pub likeliest: Vec<Candidate>,
    /// The responses in which tokens were banned, so that their log-probabilities are not those of the full distribution.
    pub with_bans: Vec<usize>,
}

type Answers = Sender<(usize, rlhf_base::Result<Option<SampledResponse>>)>;

impl External<'_> {
    /// Samples as [`super::generate`] does, or with an environment as [`super::generate_episodes`] does.
    pub fn generate(
        &mut self,
        mut environment: Option<&mut dyn Environment>,
        poll: &mut dyn FnMut(GenerationProgress) -> bool,
    ) -> Result<Answered> {
        let request = self.request;
        check(self.model, request)?;

        let mut progress =
            GenerationProgress { rows: request.prompts.len() * request.group, ..GenerationProgress::default() };
        let mut sequences = vec![RemoteSequence::default(); progress.rows];
        let max_episodes = environment.as_ref().and_then(|environment| environment.max_episodes());
        let mut router =
            Router::new(request.prompts.len(), request.group, self.servers.all().len(), request.max_rows, max_episodes);
        let (answers, arrived) = channel();
        let mut in_flight = 0;

        while progress.done < progress.rows && poll(progress) {
            // Admit new responses while the servers have room.
            let mut observations = vec![];
            let mut ended = vec![];
            while let Some((index, server)) = router.admit() {
                let slice = request.slice(index);
                sequences[index] = RemoteSequence {
                    server,
                    tokens: slice.prefix.to_vec(),
                    end: slice.end,
                    given: slice.given,
                    sampling: slice.sampling.clone(),
                    ..RemoteSequence::default()
                };
                match &mut environment {
                    _ if slice.budget() == 0 => ended.push(index),
                    Some(environment) => environment.reset(index),
                    None => observations.push((index, request.beginning(index))),
                }
            }

            // Send a request for each response that has its next input.
            if let Some(environment) = &mut environment {
                let load = if in_flight == 0 && ended.is_empty() { EngineLoad::Idle } else { EngineLoad::Busy };
                observations.extend(environment.observations(load)?);
            }
            for (index, observation) in observations {
                if !observation.images().is_empty() {
                    return Err(rlhf_image::unsupported_by_engine().into());
                }
                match observation {
                    Observation::Prompt(tokens) | Observation::Reply(tokens) => {
                        sequences[index].context.extend(tokens);
                        sequences[index].turn = sequences[index].tokens.len();
                    }
                    Observation::Resumed { prompt, context, turn } => {
                        sequences[index].context = [prompt, context].concat();
                        sequences[index].turn = turn;
                    }
                    Observation::Limits(limits) => {
                        sequences[index].limits = limits;
                        continue;
                    }
                    Observation::Over => {
                        ended.push(index);
                        continue;
                    }
                }
                self.send(index, &sequences[index], &answers);
                in_flight += 1;
            }

            // Collect the answers. Block only if nothing else can advance.
            let must_wait = in_flight > 0 && ended.is_empty();
            let first = if must_wait { arrived.recv_timeout(POLL_INTERVAL).ok() } else { None };
            for (index, answer) in first.into_iter().chain(arrived.try_iter()) {
                let sequence = &mut sequences[index];
                let is_turn_over = self.receive(sequence, answer?)?;
                if !is_turn_over {
                    self.send(index, sequence, &answers);
                    continue;
                }
                in_flight -= 1;
                let turn = Turn {
                    tokens: &sequence.tokens[sequence.turn..],
                    finished: sequence.finished,
                    room: (self.tokens_left(sequence) > 0).then(|| self.free_positions(sequence) - 1),
                };
                progress.tokens += turn.tokens.len().min(sequence.logp.len());
                match &mut environment {
                    Some(environment) if !turn.finished && turn.room.is_some() => environment.pause(index),
                    Some(environment) => environment.step(index, turn),
                    None => ended.push(index),
                }
            }

            for index in ended {
                progress.done += 1;
                router.release(sequences[index].server);
                sequences[index].context = vec![];
            }
        }

        let with_bans = (0..progress.rows).filter(|index| !sequences[*index].rejected.is_empty()).collect();
        let likeliest = sequences.iter_mut().flat_map(|sequence| std::mem::take(&mut sequence.likeliest)).collect();
        let new_tokens =
            |mut sequence: RemoteSequence| sequence.tokens.split_off(sequence.tokens.len() - sequence.logp.len());
        let generated = Generated {
            logp: sequences.iter().flat_map(|sequence| sequence.logp.iter().copied()).collect(),
            finished: sequences.iter().map(|sequence| sequence.finished).collect(),
            responses: sequences.into_iter().map(new_tokens).collect(),
            routing: vec![],
            complete: progress.done == progress.rows,
        };
        Ok(Answered { generated, likeliest, with_bans })
    }

    fn free_positions(&self, sequence: &RemoteSequence) -> usize {
        self.positions.saturating_sub(sequence.context.len())
    }

    /// The tokens that a sequence may still sample in its turn.
    fn tokens_left(&self, sequence: &RemoteSequence) -> usize {
        (sequence.sampling.max_tokens - sequence.tokens.len())
            .min(self.free_positions(sequence))
            .min(sequence.limits.left(sequence.tokens.len() - sequence.turn))
    }

    /// Requests the rest of the current turn of response `index`, without waiting for it.
    fn send(&self, index: usize, sequence: &RemoteSequence, answers: &Answers) {
        let request = self.request;
        let sampling = &sequence.sampling;
        let sampled = sequence.tokens.len();
        let max_tokens = self.tokens_left(sequence).min(sequence.end - sampled);

        let (row, sample) = request.key_of(index);
        let SampleKey { seed, call, iteration } = request.slice(index).key;
        let mut seed_key = format!("{seed} {call} {iteration} {row} {sample} {sampled}");

        // A ban changes the log-probabilities that servers report, so padding ids are banned only once a response has drawn one.
        // With a new seed this is rejection sampling.
        let mut banned = vec![];
        if !sequence.rejected.is_empty() {
            seed_key += &format!(" {}", sequence.rejected.len());
            banned.extend(sequence.rejected.iter().rev().chain(self.ending.padding_ids).take(MAX_BANNED));
        }

        let sample_request = SampleRequest {
            prompt: sequence.context.clone(),
            max_tokens,
            min_tokens: sampling.min_tokens.saturating_sub(sampled).min(max_tokens),
            temperature: sampling.temperature,
            top_p: sampling.top_p,
            min_p: sampling.min_p,
            top_k: sampling.top_k,
            stop: [&sampling.stop[..], &sequence.limits.stop].concat(),
            eos: self.ending.eos.to_vec(),
            banned,
            // Seeds have 31 bits, so that every random number generator accepts them.
            seed: (philox::hash(&seed_key) >> 33) as u32,
            top_logprobs: self.top_logprobs,
        };

        let server = self.servers.all()[sequence.server].clone();
        let (version, failures) = self.servers.version(sequence.server);
        let answers = answers.clone();
        // The thread is detached, so that a failed call need not wait for the other requests.
        std::thread::spawn(move || drop(answers.send((index, server.sample(&sample_request, &version, failures)))));
    }

    /// Appends a server's answer to a sequence, up to the token at which local decoding would have ended the turn. An
    /// answer of `None` means that the server has lost its weights, which are then loaded again.
    ///
    /// Returns true if the turn has ended or paused, and false if the rest must be requested. A server may stop too
    /// early: at a stop string before `min_tokens`, or at a token that only the server treats as EOS.
    fn receive(&mut self, sequence: &mut RemoteSequence, answer: Option<SampledResponse>) -> Result<bool> {
        let server = &self.servers.all()[sequence.server];
        let Some(answer) = answer else {
            sequence.restarts += 1;
            if sequence.restarts > RESTARTS {
                return Err(server
                    .fault(&format!("lost its weights {} times during one request", sequence.restarts), "check its log")
                    .into());
            }
            return self.servers.restore(sequence.server).map(|()| false);
        };
        sequence.restarts = 0;

        let mut likeliest = answer.likeliest.into_iter();
        for (token, logp) in answer.tokens.into_iter().zip(answer.logp) {
            let is_padding = self.ending.padding_ids.binary_search(&token).is_ok();
            if is_padding && sequence.rejected.len() < MAX_BANNED {
                sequence.rejected.push(token);
                break;
            }
            if is_padding || token as usize >= self.model.config.vocab {
                let help = "start it with the checkpoint that the program names";
                return Err(server
                    .fault(&format!("returned token {token}, which the tokenizer does not have"), help)
                    .into());
            }

            sequence.context.push(token);
            sequence.tokens.push(token);
            sequence.logp.push(logp);
            sequence.likeliest.extend(likeliest.by_ref().take(self.top_logprobs));
            sequence.finished = self.ending.ends_turn(
                (&sequence.sampling, &sequence.limits),
                &sequence.tokens,
                sequence.turn,
                sequence.given,
            );
            if sequence.finished || self.tokens_left(sequence) == 0 || sequence.tokens.len() == sequence.end {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
