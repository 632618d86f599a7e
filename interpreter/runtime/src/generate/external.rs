//! Sampling by a server: every turn of every response is one request.

use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use rlhf_kernels::philox;
use rlhf_workers::engine::{Ask, Server, Written};

use super::{
    EngineLoad, Environment, Generated, GenerationProgress, GenerationRequest, Observation,
    TokenizerInfo, Turn, check,
};
use crate::fault::Result;
use crate::model::Model;

/// How long answers are waited for before the partner is asked again.
const PULSE: Duration = Duration::from_millis(10);

/// A server that has the weights of `model`.
#[derive(Clone, Copy)]
pub struct External<'a> {
    pub server: &'a Server,
    /// What it calls them.
    pub version: &'a str,
    pub model: &'a Model,
    pub ending: TokenizerInfo<'a>,
    pub request: &'a GenerationRequest<'a>,
}

/// A response so far.
#[derive(Clone, Default)]
struct Sequence {
    /// The prompt and all that followed it.
    context: Vec<u32>,
    tokens: Vec<u32>,
    logp: Vec<f32>,
    finished: bool,
}

type Answers = Sender<(usize, rlhf_base::Result<Written>)>;

impl External<'_> {
    /// What [`super::generate`] gives, or with a partner [`super::generate_episodes`].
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
        let mut sequences = vec![Sequence::default(); progress.rows];
        let seats = environment
            .as_ref()
            .and_then(|environment| environment.max_episodes())
            .unwrap_or(usize::MAX)
            .min(request.max_rows);
        let (answers, arrived) = channel();
        let (mut entered, mut in_flight) = (0, 0);
        while progress.done < progress.rows && poll(progress) {
            let mut news = vec![];
            while entered < progress.rows.min(progress.done + seats) {
                match &mut environment {
                    Some(environment) => environment.reset(entered),
                    None => news.push((
                        entered,
                        Observation::Prompt(request.prompts[entered / request.group].to_vec()),
                    )),
                }
                entered += 1;
            }
            if let Some(environment) = &mut environment {
                news.extend(environment.observations(if in_flight == 0 {
                    EngineLoad::Idle
                } else {
                    EngineLoad::Busy
                })?);
            }
            for (s, heard) in news {
                match heard {
                    Observation::Prompt(tokens) | Observation::Reply(tokens) => {
                        sequences[s].context.extend(tokens);
                        self.send(s, &sequences[s], &answers);
                        in_flight += 1;
                    }
                    Observation::Over => progress.done += 1,
                }
            }
            let first = (in_flight > 0)
                .then(|| arrived.recv_timeout(PULSE).ok())
                .flatten();
            for (s, written) in first.into_iter().chain(arrived.try_iter()) {
                in_flight -= 1;
                let (turn, sequence) = (sequences[s].tokens.len(), &mut sequences[s]);
                self.extend(sequence, written?)?;
                progress.tokens += sequence.tokens.len() - turn;
                let room = (self.left(sequence) > 0).then(|| self.free_positions(sequence) - 1);
                match &mut environment {
                    Some(environment) => environment.step(
                        s,
                        Turn {
                            tokens: &sequence.tokens[turn..],
                            finished: sequence.finished,
                            room,
                        },
                    ),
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

    fn free_positions(&self, sequence: &Sequence) -> usize {
        self.model
            .config
            .positions
            .saturating_sub(sequence.context.len())
    }

    fn left(&self, sequence: &Sequence) -> usize {
        (self.request.sampling.max_tokens - sequence.tokens.len())
            .min(self.free_positions(sequence))
    }

    /// Asks for the next turn of response `s`, without waiting for it.
    fn send(&self, s: usize, sequence: &Sequence, answers: &Answers) {
        let GenerationRequest {
            rows,
            group,
            sampling,
            key,
            ..
        } = *self.request;
        let (drawn, max_tokens) = (sequence.tokens.len(), self.left(sequence));
        let place = format!(
            "{} {} {} {} {} {drawn}",
            key.seed,
            key.call,
            key.iteration,
            rows[s / group],
            s % group
        );
        let ask = Ask {
            prompt: sequence.context.clone(),
            max_tokens,
            min_tokens: sampling.min_tokens.saturating_sub(drawn).min(max_tokens),
            temperature: sampling.temperature,
            top_p: sampling.top_p,
            min_p: sampling.min_p,
            top_k: sampling.top_k,
            stop: sampling.stop.clone(),
            eos: self.ending.eos.to_vec(),
            // 31 bits, which every generator takes.
            seed: (philox::hash(&place) >> 33) as u32,
        };
        let (server, version, answers) = (
            self.server.clone(),
            self.version.to_string(),
            answers.clone(),
        );
        // After a failure nobody waits for the others.
        std::thread::spawn(move || drop(answers.send((s, server.sample(&ask, &version)))));
    }

    /// Adds a turn, which ends where it would if it were sampled here.
    fn extend(&self, sequence: &mut Sequence, written: Written) -> Result<()> {
        let (turn, vocab) = (sequence.tokens.len(), self.model.config.vocab);
        let help = "start it with the checkpoint that the program names, so that it has the same tokenizer";
        for (token, logp) in written.tokens.into_iter().zip(written.logp) {
            if token as usize >= vocab {
                return Err(self
                    .server
                    .fault(
                        &format!("wrote token {token}, and the model has {vocab}"),
                        help,
                    )
                    .into());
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
        Err(self
            .server
            .fault(
                &does,
                &format!("it may have aborted the request or have a shorter context; else {help}"),
            )
            .into())
    }
}
