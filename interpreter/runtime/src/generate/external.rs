//! Sampling by an inference server (vLLM or SGLang): every turn of every response is one request.

use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use rlhf_kernels::philox;
use rlhf_workers::engine::{SampleRequest, SampledResponse, Server};

use super::{
    EngineLoad, Environment, Generated, GenerationProgress, GenerationRequest, Observation,
    TokenizerInfo, Turn, check,
};
use crate::fault::Result;
use crate::model::Model;

/// Time to wait for the server before the environment is polled again.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A server that has the weights of `model`.
#[derive(Clone, Copy)]
pub struct External<'a> {
    pub server: &'a Server,
    /// The name under which the server has loaded them.
    pub version: &'a str,
    pub model: &'a Model,
    pub ending: TokenizerInfo<'a>,
    pub request: &'a GenerationRequest<'a>,
}

/// A response so far.
#[derive(Clone, Default)]
struct RemoteSequence {
    /// The prompt and all that followed it.
    context: Vec<u32>,
    tokens: Vec<u32>,
    logp: Vec<f32>,
    finished: bool,
}

type Answers = Sender<(usize, rlhf_base::Result<SampledResponse>)>;

impl External<'_> {
    /// Samples as [`super::generate`] does, or with an environment as [`super::generate_episodes`] does.
    pub fn generate(
        &self,
        mut environment: Option<&mut dyn Environment>,
        poll: &mut dyn FnMut(GenerationProgress) -> bool,
    ) -> Result<Generated> {
        let request = self.request;
        check(self.model, request)?;
        let mut progress = GenerationProgress {
            rows: request.prompts.len() * request.group,
            ..GenerationProgress::default()
        };
        let mut sequences = vec![RemoteSequence::default(); progress.rows];
        let max_open = environment
            .as_ref()
            .and_then(|environment| environment.max_episodes())
            .unwrap_or(usize::MAX)
            .min(request.max_rows);
        let (answers, arrived) = channel();
        let (mut entered, mut in_flight) = (0, 0);
        while progress.done < progress.rows && poll(progress) {
            let mut observations = vec![];
            while entered < progress.rows.min(progress.done + max_open) {
                match &mut environment {
                    Some(environment) => environment.reset(entered),
                    None => {
                        let prompt = request.prompts[entered / request.group].to_vec();
                        observations.push((entered, Observation::Prompt(prompt)));
                    }
                }
                entered += 1;
            }
            if let Some(environment) = &mut environment {
                observations.extend(environment.observations(if in_flight == 0 {
                    EngineLoad::Idle
                } else {
                    EngineLoad::Busy
                })?);
            }
            for (s, observation) in observations {
                match observation {
                    Observation::Prompt(tokens) | Observation::Reply(tokens) => {
                        sequences[s].context.extend(tokens);
                        self.send(s, &sequences[s], &answers);
                        in_flight += 1;
                    }
                    Observation::Over => progress.done += 1,
                }
            }
            let first = (in_flight > 0)
                .then(|| arrived.recv_timeout(POLL_INTERVAL).ok())
                .flatten();
            for (s, written) in first.into_iter().chain(arrived.try_iter()) {
                in_flight -= 1;
                let (turn, sequence) = (sequences[s].tokens.len(), &mut sequences[s]);
                self.extend(sequence, written?)?;
                progress.tokens += sequence.tokens.len() - turn;
                let room = (self.left(sequence) > 0).then(|| self.free_positions(sequence) - 1);
                let turn = Turn {
                    tokens: &sequence.tokens[turn..],
                    finished: sequence.finished,
                    room,
                };
                match &mut environment {
                    Some(environment) => environment.step(s, turn),
                    None => progress.done += 1,
                }
            }
        }
        Ok(Generated {
            logp: sequences
                .iter()
                .flat_map(|s| s.logp.iter().copied())
                .collect(),
            finished: sequences.iter().map(|s| s.finished).collect(),
            responses: sequences.into_iter().map(|s| s.tokens).collect(),
            complete: progress.done == progress.rows,
        })
    }

    fn free_positions(&self, sequence: &RemoteSequence) -> usize {
        self.model
            .config
            .positions
            .saturating_sub(sequence.context.len())
    }

    fn left(&self, sequence: &RemoteSequence) -> usize {
        (self.request.sampling.max_tokens - sequence.tokens.len())
            .min(self.free_positions(sequence))
    }

    /// Requests the next turn of response `s`, without waiting for it.
    fn send(&self, s: usize, sequence: &RemoteSequence, answers: &Answers) {
        let request = self.request;
        let (sampling, key) = (request.sampling, request.key);
        let (sampled, max_tokens) = (sequence.tokens.len(), self.left(sequence));
        let (row, sample) = request.key_of(s);
        let (seed, call, iteration) = (key.seed, key.call, key.iteration);
        let place = format!("{seed} {call} {iteration} {row} {sample} {sampled}");
        let ask = SampleRequest {
            prompt: sequence.context.clone(),
            max_tokens,
            min_tokens: sampling.min_tokens.saturating_sub(sampled).min(max_tokens),
            temperature: sampling.temperature,
            top_p: sampling.top_p,
            min_p: sampling.min_p,
            top_k: sampling.top_k,
            stop: sampling.stop.clone(),
            eos: self.ending.eos.to_vec(),
            // 31 bits, which every generator takes.
            seed: (philox::hash(&place) >> 33) as u32,
        };
        let server = self.server.clone();
        let version = self.version.to_string();
        let answers = answers.clone();
        // After a failure nobody waits for the others.
        std::thread::spawn(move || drop(answers.send((s, server.sample(&ask, &version)))));
    }

    /// Appends a turn, truncated where local decoding would have ended it.
    fn extend(&self, sequence: &mut RemoteSequence, written: SampledResponse) -> Result<()> {
        let (turn, vocab) = (sequence.tokens.len(), self.model.config.vocab);
        let help = "start it with the checkpoint that the program names, so that it has the same tokenizer";
        for (token, logp) in written.tokens.into_iter().zip(written.logp) {
            if token as usize >= vocab {
                let does = format!("returned token {token}, and the model has {vocab}");
                return Err(self.server.fault(&does, help).into());
            }
            sequence.context.push(token);
            sequence.tokens.push(token);
            sequence.logp.push(logp);
            sequence.finished =
                self.ending
                    .ends_turn(self.request.sampling, &sequence.tokens, turn);
            if sequence.finished || self.left(sequence) == 0 {
                return Ok(());
            }
        }
        let does = format!(
            "stopped after {} tokens, with neither an end token nor a stop string",
            sequence.tokens.len() - turn
        );
        let help =
            format!("it may have aborted the request or have a shorter context; otherwise {help}");
        Err(self.server.fault(&does, &help).into())
    }
}
