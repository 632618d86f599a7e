//! The rules of an episode: turns become requests to an environment, and what it says becomes tokens.

use std::time::Duration;

use rlhf_text::DENSEST;
use rlhf_text::tool_calls::{self, Attempt, Form};
use rlhf_text::{Conversation, Message, Tokens};
use rlhf_workers::episodes::{Environment, Failed, Outcome, Request};
use serde_json::{Value as Json, json};

use super::{End, Episode};
use crate::batch::EnvTokens;
use crate::fault::{Fault, Result};
use crate::generate::{EngineLoad, Observation, RESIZE, Turn};
use crate::model::Config;

/// How long an idle engine waits for news. The ranks that share its model hear from it this often.
const IDLE: Duration = Duration::from_millis(250);

/// What the episodes of one prompt begin with.
pub(crate) struct Start {
    pub chat: Conversation,
    pub arguments: Json,
    pub seed: u32,
    /// The row of the data, from 0.
    pub row: usize,
}

/// What is played.
pub(crate) struct Setup<'a> {
    pub starts: Vec<Start>,
    pub group: usize,
    pub tokens: &'a Tokens,
    pub config: &'a Config,
    /// Whether the program reads what episodes earn.
    pub is_scored: bool,
}

/// The episodes of a call.
pub(crate) struct Play<'a> {
    env: &'a mut Environment,
    setup: Setup<'a>,
    /// How tools are called, where there are some.
    form: Option<Form>,
    episodes: Vec<Episode>,
    waiting: Vec<Waiting>,
    heard: Vec<(usize, Observation)>,
    /// The first failure of each episode, with its place.
    failures: Vec<Option<(String, Failed)>>,
}

/// The request that an episode has made last.
#[derive(Clone, Default)]
enum Waiting {
    #[default]
    Reset,
    Turn(PendingTurn),
    Reward,
}

#[derive(Clone)]
struct PendingTurn {
    tokens: Vec<u32>,
    finished: bool,
    room: Option<usize>,
    attempts: Vec<Attempt>,
}

impl<'a> Play<'a> {
    /// D316 and D317 where the model's template cannot hold these episodes.
    pub fn new(env: &'a mut Environment, mut setup: Setup<'a>) -> Result<Self> {
        let mut form = None;
        if !env.tools.is_empty() {
            let may_be_factory = matches!(&env.tools[..], [only] if only["function"]["parameters"]["required"].is_null());
            form = Some(setup.tokens.call_form().map_err(|mut d| {
                if let Some(help) = d.help.as_mut().filter(|_| may_be_factory) {
                    *help += "; a function that returns an environment needs `args: {}`";
                }
                d
            })?);
            for start in &mut setup.starts {
                start.chat = start
                    .chat
                    .clone()
                    .also_given([("tools".into(), json!(env.tools))]);
            }
        } else if env.declared.turns > Some(1) {
            setup.tokens.check_reply(&Message::new("user", ""))?;
        }
        let count = setup.starts.len() * setup.group;
        Ok(Play {
            env,
            setup,
            form,
            episodes: vec![Episode::default(); count],
            waiting: vec![Waiting::Reset; count],
            heard: vec![],
            failures: vec![None; count],
        })
    }

    pub(super) fn reset(&mut self, e: usize) {
        let start = self.start(e);
        let request = Request::Reset {
            arguments: start.arguments.clone(),
            seed: start.seed,
        };
        self.env.ask(e, &request);
    }

    pub(super) fn step(
        &mut self,
        e: usize,
        Turn {
            tokens,
            finished,
            room,
        }: Turn,
    ) {
        let text = self.setup.tokens.decode(tokens);
        let episode = &self.episodes[e];
        let asked = episode
            .env_tokens
            .last()
            .map_or(&episode.prompt, |env_tokens| &env_tokens.tokens);
        let (message, attempts) = match self.form.filter(|_| finished) {
            Some(form) => self
                .setup
                .tokens
                .read_calls(form, asked, tokens, &self.env.schemas),
            None => (Message::new("assistant", &text), vec![]),
        };
        self.episodes[e].messages.push(message);
        self.episodes[e].rewards.push(0.0);
        if self.form.is_some() && attempts.is_empty() {
            return self.conclude(e, if finished { End::Done } else { End::Tokens });
        }
        let calls = attempts.iter().flatten().cloned().collect();
        self.env.ask(e, &Request::Turn { text, calls });
        self.waiting[e] = Waiting::Turn(PendingTurn {
            tokens: tokens.to_vec(),
            finished,
            room,
            attempts,
        });
    }

    pub(super) fn observations(&mut self, pace: EngineLoad) -> Result<Vec<(usize, Observation)>> {
        let waits = pace == EngineLoad::Idle && self.heard.is_empty();
        for (e, outcome) in self.env.news(if waits { IDLE } else { Duration::ZERO })? {
            match (std::mem::take(&mut self.waiting[e]), outcome) {
                (Waiting::Reset, Ok(outcome)) => self.open(e, outcome.said.concat())?,
                (Waiting::Turn(turn), Ok(outcome)) => self.reply(e, &turn, outcome)?,
                (Waiting::Reward, Ok(outcome)) => {
                    self.earn(e, outcome.reward);
                    self.close(e);
                }
                (waiting, Err(failed)) => self.fail(e, waiting, failed)?,
            }
        }
        Ok(std::mem::take(&mut self.heard))
    }

    /// The episodes, all of which have ended, and warnings about them.
    pub(super) fn finish(mut self) -> Result<(Vec<Episode>, Vec<Fault>)> {
        let failures: Vec<_> = self.failures.drain(..).flatten().collect();
        let judged = self.env.judge(&failures, self.episodes.len())?;
        let mut warnings = Vec::from_iter(judged.map(|d| Fault::from(Box::new(d))));
        warnings.extend(
            self.env
                .warnings
                .drain(..)
                .map(|d| Fault::from(Box::new(d))),
        );
        let name = &self.env.declared.name;
        if let Some(e) = self
            .episodes
            .iter()
            .position(|episode| episode.end == End::Context)
        {
            let message = format!(
                "what `{name}` said on {} does not fit into the model's {} positions",
                self.place(e),
                self.setup.config.positions
            );
            warnings.push(Fault::code("M119", message).help(
                "such episodes end unfinished; no reply is cut, so shorten it in the environment",
            ));
        }
        let is_cut_at_once =
            |episode: &Episode| episode.end == End::Tokens && episode.env_tokens.is_empty();
        if self.env.declared.turns > Some(1)
            && !self.episodes.is_empty()
            && self.episodes.iter().all(is_cut_at_once)
        {
            let message = format!(
                "no episode with `{name}` had a second turn: each used up its tokens in the first"
            );
            warnings.push(Fault::new(message).help("the limit of the response axis is for all turns together; raise it, or end turns with `stop:`"));
        }
        for (start, group) in self
            .setup
            .starts
            .iter()
            .zip(self.episodes.chunks_mut(self.setup.group))
        {
            let mut prompts = group
                .iter()
                .map(|episode| &episode.prompt)
                .filter(|prompt| !prompt.is_empty());
            let first = match prompts.next() {
                Some(prompt) => prompt.clone(),
                None => self.setup.tokens.chat(&start.chat)?,
            };
            if prompts.any(|prompt| *prompt != first) {
                let message = format!(
                    "`{name}` began the episodes of row {} differently",
                    start.row + 1
                );
                warnings.push(Fault::code("R407", message).help("their mean is no baseline; draw from `random` or from the `seed` that `reset` may take"));
            }
            // An episode that never began is an empty response to its group's prompt.
            for episode in group.iter_mut().filter(|episode| episode.prompt.is_empty()) {
                episode.prompt.clone_from(&first);
            }
        }
        Ok((self.episodes, warnings))
    }

    fn start(&self, e: usize) -> &Start {
        &self.setup.starts[e / self.setup.group]
    }

    fn place(&self, e: usize) -> String {
        let (row, response) = (self.start(e).row + 1, e % self.setup.group + 1);
        match self.episodes[e].rewards.len() {
            0 => format!("row {row}, response {response}, in `reset`"),
            turn => format!("row {row}, response {response}, turn {turn}"),
        }
    }

    fn open(&mut self, e: usize, opening: String) -> Result<()> {
        let positions = self.setup.config.positions;
        let encode = || {
            self.setup
                .tokens
                .chat(&self.start(e).chat.extended(&opening))
        };
        let Some(prompt) = self.fitting(opening.len(), positions - 1, encode)? else {
            let message = format!(
                "the prompt of row {} is longer than the model's {positions} positions",
                self.start(e).row + 1
            );
            return Err(Fault::code("M119", message)
                .help("it holds the tools' descriptions and what `reset` returns: shorten these"));
        };
        self.heard.push((e, Observation::Prompt(prompt.clone())));
        (self.episodes[e].prompt, self.episodes[e].opening) = (prompt, opening);
        Ok(())
    }

    fn reply(&mut self, e: usize, turn: &PendingTurn, outcome: Outcome) -> Result<()> {
        self.earn(e, outcome.reward);
        let bytes: usize = outcome.said.iter().map(String::len).sum();
        let messages = self.messages(turn, outcome.said);
        let next = match turn.room {
            _ if !turn.finished => Err(End::Tokens),
            _ if outcome.done => Err(End::Done),
            _ if outcome.truncated => Err(End::Truncated),
            _ if Some(self.episodes[e].rewards.len()) >= self.env.declared.turns => Err(End::Turns),
            None => Err(End::Tokens),
            Some(room) => {
                let encode = || {
                    self.setup
                        .tokens
                        .reply(&self.start(e).chat, &turn.tokens, &messages)
                };
                self.fitting(bytes, room, encode)?.ok_or(End::Context)
            }
        };
        let episode = &mut self.episodes[e];
        if next.is_ok() || (1..=DENSEST * self.setup.config.positions).contains(&bytes) {
            episode.messages.extend(messages);
        }
        match next {
            Ok(tokens) => {
                let before = episode
                    .env_tokens
                    .last()
                    .map_or(0, |env_tokens| env_tokens.before)
                    + turn.tokens.len();
                self.heard.push((e, Observation::Reply(tokens.clone())));
                episode.env_tokens.push(EnvTokens { before, tokens });
            }
            Err(end) => self.conclude(e, end),
        }
        Ok(())
    }

    /// What the user says; or a result for each call, with an error for one that did not parse.
    fn messages(&self, turn: &PendingTurn, said: Vec<String>) -> Vec<Message> {
        let mut said = said.into_iter();
        if self.form.is_none() {
            return said.map(|text| Message::new("user", text)).collect();
        }
        let result = |(number, attempt): (usize, &Attempt)| {
            let text = attempt
                .as_ref()
                .map_or_else(|why| error(why), |_| said.next().unwrap_or_default());
            tool_calls::result(attempt, number, &text)
        };
        turn.attempts.iter().enumerate().map(result).collect()
    }

    /// The tokens of a text of so many bytes, unless they are more than `room`.
    fn fitting(
        &self,
        bytes: usize,
        room: usize,
        encode: impl Fn() -> rlhf_base::Result<Vec<u32>>,
    ) -> Result<Option<Vec<u32>>> {
        if bytes > DENSEST * room {
            return Ok(None);
        }
        let (tokens, vocab) = match encode() {
            Err(too_long) if too_long.code == "M119" => return Ok(None),
            tokens => (tokens?, self.setup.config.vocab),
        };
        if let Some(token) = tokens.iter().find(|token| **token as usize >= vocab) {
            let name = &self.env.declared.name;
            return Err(Fault::new(format!(
                "what `{name}` says has token {token}; the model has {vocab}"
            ))
            .help(RESIZE));
        }
        Ok((tokens.len() <= room).then_some(tokens))
    }

    fn earn(&mut self, e: usize, reward: f64) {
        let episode = &mut self.episodes[e];
        episode.reward += reward;
        if let Some(last) = episode.rewards.last_mut() {
            *last += reward;
        }
    }

    fn conclude(&mut self, e: usize, end: End) {
        self.episodes[e].end = end;
        if !self.setup.is_scored {
            return self.close(e);
        }
        self.waiting[e] = Waiting::Reward;
        self.env.ask(e, &Request::Reward);
    }

    fn close(&mut self, e: usize) {
        self.env.leave(e);
        self.heard.push((e, Observation::Over));
    }

    fn fail(&mut self, e: usize, waiting: Waiting, failed: Failed) -> Result<()> {
        let place = self.place(e);
        self.episodes[e].has_failed = true;
        self.failures[e].get_or_insert((place.clone(), failed.clone()));
        match waiting {
            // Functions lose nothing with their worker.
            Waiting::Reset if !self.env.has_state => self.open(e, String::new()),
            Waiting::Turn(turn) if !self.env.has_state => {
                let said = vec![error(failed.what()); turn.attempts.len()];
                self.reply(
                    e,
                    &turn,
                    Outcome {
                        said,
                        ..Outcome::default()
                    },
                )
            }
            _ => {
                let episode = &mut self.episodes[e];
                episode.rewards.fill(0.0);
                (episode.reward, episode.end) = (0.0, End::Failed);
                self.earn(e, self.env.otherwise(&place, &failed)?);
                self.close(e);
                Ok(())
            }
        }
    }
}

fn error(why: &str) -> String {
    json!({ "error": why }).to_string()
}
