//! The rules of an episode: turns become requests to an environment, and its replies become tokens.

mod agent;
mod agent_end;
mod warnings;

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use rlhf_graph::diag::Code;
use rlhf_graph::{ModelId, Thoughts};
use rlhf_image::store;
use rlhf_image::tokens::{images, text_ids};
use rlhf_text::tool_calls::{self, CallFormat, ParsedCall};
use rlhf_text::{Conversation, MAX_BYTES_PER_TOKEN, Message, ThoughtMarks, Tokenizer, Tools};
use rlhf_workers::episodes::{ChatRequest, Environment, EpisodeFailure, EpisodeLog, Request, StepResult};
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};

use crate::batch::{self, EnvTokens};
use crate::fault::{Fault, Result};
use crate::frame::{Episode, EpisodeEnd};
use crate::generate::{EngineLoad, Observation, RESIZE, Sampling, Slice, Turn};
use crate::model::Config;

/// Time that an idle engine waits for an observation. The ranks that share its model get a broadcast this often.
const IDLE: Duration = Duration::from_millis(250);

/// The initial state of the episodes of one prompt.
#[derive(Clone)]
pub struct EpisodeStart {
    pub chat: Conversation,
    pub arguments: Json,
    pub seed: u32,
    /// The row of the data, from 0.
    pub row: usize,
    /// The workers' id of the group's first episode. It is the same in every call that continues the group.
    pub first_id: usize,
    /// The number of turns after which this call pauses an episode.
    pub pause_after: usize,
}

/// The state of an episode between two calls, beside its record.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct EpisodeProgress {
    /// Present while it is paused: its requests so far, if the environment has a state.
    pub paused: Option<EpisodeLog>,
    /// The episode's first failure, with its location.
    failure: Option<(String, EpisodeFailure)>,
    /// The agent's request that is being answered, without its messages.
    request: Option<ChatRequest>,
    /// The agent's turns that a token limit has truncated.
    #[serde(default)]
    truncated: Vec<usize>,
    /// Whether it must start again.
    #[serde(default)]
    pub is_lost: bool,
}

impl EpisodeProgress {
    /// The role of the request that a paused episode of an agent has to answer.
    pub fn pending_role(&self) -> Option<&str> {
        self.paused.as_ref().and(self.request.as_ref()).map(|request| &*request.role)
    }
}

/// An episode that may have begun.
pub type OpenEpisode = (Episode, EpisodeProgress);

/// The episodes that one call runs.
pub struct EpisodeConfig<'a> {
    pub starts: Vec<EpisodeStart>,
    pub group: usize,
    /// Each episode as earlier calls have left it, and its slice.
    pub open: Vec<OpenEpisode>,
    pub slices: &'a [Slice<'a>],
    /// The number of episodes, from the first, that must end in this call.
    pub due: usize,
    pub sampling: &'a Sampling,
    pub tokens: &'a Tokenizer,
    /// Whether the program reads the episodes' rewards.
    pub is_scored: bool,
    pub reads_roles: bool,
    /// The model of each role, if the call names them, and the one that samples now. A request to another pauses its episode.
    pub roles: &'a BTreeMap<String, ModelId>,
    pub model: ModelId,
    /// Whether some episodes wait for another model, so that the sampling round goes on after this call.
    pub has_waiting: bool,
    /// The times that this sampling round has started lost episodes again.
    pub restarts: u32,
}

/// Runs the episodes of a call against the environment's workers.
pub struct EpisodeRunner<'a> {
    env: &'a mut Environment,
    config: EpisodeConfig<'a>,
    model: &'a Config,
    /// The format of tool calls, if there are tools.
    form: Option<CallFormat>,
    thoughts: Thoughts,
    episodes: Vec<Episode>,
    waiting: Vec<Waiting>,
    observations: Vec<(usize, Observation)>,
    progress: Vec<EpisodeProgress>,
    /// The index of each episode, by its workers' id.
    indices: HashMap<usize, usize>,
    /// The model's tokens in each episode so far.
    sampled: Vec<Vec<u32>>,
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
    attempts: Vec<ParsedCall>,
}

impl<'a> EpisodeRunner<'a> {
    /// D316 and D317 where the model's template cannot hold these episodes.
    pub fn new(env: &'a mut Environment, mut config: EpisodeConfig<'a>, model: &'a Config) -> Result<Self> {
        let mut form = None;
        if !env.tools.is_empty() {
            let may_be_factory =
                matches!(&env.tools[..], [only] if only["function"]["parameters"]["required"].is_null());
            form = Some(config.tokens.call_format().map_err(|mut d| {
                if let Some(help) = d.help.as_mut().filter(|_| may_be_factory) {
                    *help += "; a function that returns an environment needs `args: {}`";
                }
                d
            })?);
            env.warnings.extend(config.tokens.unlisted_tools());
            for start in &mut config.starts {
                let tools = [("tools".into(), json!(env.tools))];
                start.chat = start.chat.clone().add_variables(tools);
            }
        } else if env.declared.turns > Some(1) {
            config.tokens.check_reply(&Message::new("user", ""))?;
        }
        // Code that TRL scores gets what TRL would pass.
        let follows_trl = env.declared.has_reward_functions();
        if follows_trl {
            env.schemas = tool_calls::unchecked(&env.schemas);
            for start in config.starts.iter_mut().filter(|start| start.arguments.get("prompt").is_none()) {
                start.arguments["prompt"] = json!(start.chat);
            }
        }
        let count = config.starts.len() * config.group;
        let (episodes, progress) = std::mem::take(&mut config.open).into_iter().unzip();
        let thoughts = env.declared.options.thoughts.unwrap_or_else(|| match config.tokens.thought_marks() {
            _ if follows_trl => Thoughts::Separate,
            ThoughtMarks::Hidden => Thoughts::Separate,
            ThoughtMarks::Visible | ThoughtMarks::Unknown => Thoughts::Inline,
        });
        Ok(EpisodeRunner {
            sampled: config.slices.iter().map(|slice| slice.prefix.to_vec()).collect(),
            env,
            config,
            model,
            form,
            thoughts,
            episodes,
            waiting: vec![Waiting::Reset; count],
            observations: vec![],
            progress,
            indices: HashMap::new(),
        })
    }

    pub(super) fn reset(&mut self, e: usize) {
        self.indices.insert(self.id(e), e);
        if let Some(log) = self.progress[e].paused.take().filter(|_| self.env.has_state) {
            self.env.restore(self.id(e), log);
            return self.resume(e);
        }
        // Stateless tools get a new worker after a pause, with a new seed.
        let start = self.start(e);
        let request = Request::Reset {
            arguments: start.arguments.clone(),
            seed: start.seed ^ self.config.slices[e].prefix.len() as u32,
        };
        self.env.submit(self.id(e), &request);
    }

    pub(super) fn step(&mut self, e: usize, Turn { tokens, finished, room }: Turn) {
        let episode = &self.episodes[e];
        self.sampled[e].splice(episode.env_tokens.last().map_or(0, |reply| reply.before).., tokens.iter().copied());
        if let Some(request) = self.progress[e].request.take() {
            return self.complete(e, &request, Turn { tokens, finished, room });
        }
        let asked = episode.env_tokens.last().map_or(&episode.prompt, |reply| &reply.tokens);
        let tools = self.form.filter(|_| finished).map(|format| Tools { format, schemas: &self.env.schemas });
        let split = self.config.tokens.split(asked, tokens, tools);
        let message = split.message(self.thoughts);
        let text = if self.env.declared.reads_answers() { split.answer } else { message.text().into() };
        let attempts = split.calls;
        self.episodes[e].messages.push(message);
        self.episodes[e].rewards.push(0.0);
        let is_text = self.env.declared.has_reward_functions() && attempts.iter().any(ParsedCall::is_err);
        if self.form.is_some() && (attempts.is_empty() || is_text) {
            return self.conclude(e, if finished { EpisodeEnd::Done } else { EpisodeEnd::Tokens });
        }
        let calls = attempts.iter().flatten().cloned().collect();
        self.env.submit(self.id(e), &Request::Turn { text, calls });
        self.waiting[e] = Waiting::Turn(PendingTurn { tokens: tokens.to_vec(), finished, room, attempts });
    }

    /// Pauses an episode. It keeps its worker if the environment has a state.
    pub(super) fn pause(&mut self, e: usize) {
        if !self.env.has_state {
            self.env.release(self.id(e));
        }
        self.env.suspend(self.id(e));
        self.progress[e].paused = Some(self.env.log(self.id(e)));
        self.observations.push((e, Observation::Over));
    }

    pub(super) fn observations(&mut self, load: EngineLoad) -> Result<Vec<(usize, Observation)>> {
        let waits = load == EngineLoad::Idle && self.observations.is_empty();
        for (id, outcome) in self.env.poll(if waits { IDLE } else { Duration::ZERO })? {
            let e = self.indices[&id];
            self.episodes[e].retried.extend(self.env.take_retried(id));
            match (std::mem::take(&mut self.waiting[e]), outcome) {
                (_, Ok(outcome)) if self.env.declared.options.agent.is_some() => self.serve(e, outcome)?,
                (Waiting::Reset, Ok(outcome)) => self.open(e, outcome.observations.concat())?,
                (Waiting::Turn(turn), Ok(outcome)) => self.reply(e, &turn, outcome)?,
                (Waiting::Reward, Ok(outcome)) => {
                    self.add_reward(e, outcome.reward);
                    self.episodes[e].metrics = outcome.metrics;
                    self.close(e);
                }
                (waiting, Err(failed)) => self.fail(e, waiting, failed)?,
            }
        }
        Ok(std::mem::take(&mut self.observations))
    }

    /// The episodes, all of which have ended or paused, and warnings about them. Failures count when their batch is due.
    pub(super) fn finish(mut self) -> Result<(Vec<OpenEpisode>, Vec<Fault>)> {
        if self.config.has_waiting || self.progress.iter().any(|own| own.is_lost) {
            return Ok((self.episodes.into_iter().zip(self.progress).collect(), vec![]));
        }
        let failures = Vec::from_iter(self.progress[..self.config.due].iter().filter_map(|own| own.failure.clone()));
        let judged = self.env.check_failures(&failures, self.due().count())?;
        let mut warnings = Vec::from_iter(judged.map(|d| Fault::from(Box::new(d))));
        let others = self.env.warnings.drain(..);
        warnings.extend(others.map(|d| Fault::from(Box::new(d))));
        warnings.extend(self.warnings_of_ends());
        let name = &self.env.declared.name;
        let groups = self.episodes.chunks_mut(self.config.group);
        for (start, group) in self.config.starts.iter().zip(groups) {
            let mut prompts = group.iter().map(|episode| &episode.prompt).filter(|prompt| !prompt.is_empty());
            let first = match prompts.next() {
                Some(prompt) => prompt.clone(),
                None => self.config.tokens.chat(&start.chat)?,
            };
            if prompts.any(|prompt| *prompt != first) {
                let message = format!("`{name}` began the episodes of row {} differently", start.row + 1);
                warnings.push(Fault::code(Code::UnlikeGames, message).help(
                    "their mean reward is not a valid baseline; take \
                    randomness from `random` or from the `seed` that its code may take",
                ));
            }
            // An episode that never began is an empty response to its group's prompt.
            for episode in group.iter_mut().filter(|episode| episode.prompt.is_empty()) {
                episode.prompt.clone_from(&first);
            }
        }
        Ok((self.episodes.into_iter().zip(self.progress).collect(), warnings))
    }

    /// The episodes that must end in this call, without those that `where:` has left out.
    fn due(&self) -> impl Iterator<Item = &Episode> {
        self.episodes[..self.config.due].iter().filter(|episode| episode.end != EpisodeEnd::Skipped)
    }

    fn id(&self, e: usize) -> usize {
        self.start(e).first_id.wrapping_add(e % self.config.group)
    }

    /// Gives the sampler all tokens of an episode's current thread.
    fn resume(&mut self, e: usize) {
        self.send_limits(e);
        let episode = &self.episodes[e];
        let mut prompt = batch::context(&episode.prompt, &self.sampled[e], &episode.env_tokens);
        // A thread that is passed as a prompt stays in the prefix cache while others run. A decode step reads its last token.
        let has_threads = episode.env_tokens.iter().any(|reply| reply.thread > 0);
        let context = prompt.split_off(if has_threads { prompt.len() - 1 } else { episode.prompt.len() });
        let turn = episode.env_tokens.last().map_or(0, |reply| reply.before);
        self.observations.push((e, Observation::Resumed { prompt, context, turn }));
    }

    /// Adds the tokens before the next turn, and pauses the episode if its slice has ended.
    fn next_turn(&mut self, e: usize, tokens: Vec<u32>, thread: usize) {
        let (episode, before) = (&mut self.episodes[e], self.sampled[e].len());
        let (turns, previous) = (episode.rewards.len(), batch::last_thread(&episode.env_tokens));
        episode.env_tokens.push(EnvTokens { before, tokens: tokens.clone(), thread });
        if before >= self.config.slices[e].end || turns >= self.start(e).pause_after {
            self.pause(e);
        } else if self.asks_other_model(e) {
            self.hand_over(e);
        } else if thread != previous {
            self.resume(e);
        } else {
            self.send_limits(e);
            self.observations.push((e, Observation::Reply(tokens)));
        }
    }

    fn start(&self, e: usize) -> &EpisodeStart {
        &self.config.starts[e / self.config.group]
    }

    fn location(&self, e: usize) -> String {
        let (row, response) = (self.start(e).row + 1, e % self.config.group + 1);
        match self.episodes[e].rewards.len() {
            0 if self.env.declared.options.agent.is_some() => {
                format!("row {row}, response {response}, before its first turn")
            }
            0 => format!("row {row}, response {response}, in `reset`"),
            turn => format!("row {row}, response {response}, turn {turn}"),
        }
    }

    /// Prefixes a fault with the row, the response and the turn.
    fn located(&self, e: usize, mut fault: Fault) -> Fault {
        fault.diagnostic.message = format!("{}: {}", self.location(e), fault.diagnostic.message);
        fault
    }

    fn open(&mut self, e: usize, opening: String) -> Result<()> {
        if !self.episodes[e].prompt.is_empty() {
            self.resume(e);
            return Ok(());
        }
        let positions = self.model.positions;
        let encode = || self.config.tokens.chat(&self.start(e).chat.with_opening(&opening));
        let Some(prompt) =
            self.encode_within(opening.len(), positions - 1, encode).map_err(|fault| self.located(e, fault))?
        else {
            let message =
                format!("the prompt of row {} is longer than the model's {positions} positions", self.start(e).row + 1);
            return Err(Fault::code(Code::ContextOverflow, message)
                .help("it includes the tool descriptions and what `reset` returns: shorten these"));
        };
        self.observations.push((e, Observation::Prompt(prompt.clone())));
        (self.episodes[e].prompt, self.episodes[e].opening) = (prompt, opening);
        Ok(())
    }

    fn reply(&mut self, e: usize, turn: &PendingTurn, outcome: StepResult) -> Result<()> {
        self.add_reward(e, outcome.reward);
        let bytes: usize = outcome.observations.iter().map(String::len).sum();
        let messages = self.messages(turn, outcome.observations, outcome.lists);
        let next = match turn.room {
            _ if !turn.finished => Err(EpisodeEnd::Tokens),
            _ if outcome.done => Err(EpisodeEnd::Done),
            _ if outcome.truncated => Err(EpisodeEnd::Truncated),
            _ if Some(self.episodes[e].rewards.len()) >= self.env.declared.turns => Err(EpisodeEnd::Turns),
            None => Err(EpisodeEnd::Tokens),
            Some(room) => {
                let episode = &self.episodes[e];
                let history = self.start(e).chat.with_opening(&episode.opening).followed_by(&episode.messages);
                let encode = || self.config.tokens.reply(&history, &turn.tokens, &messages, rlhf_text::Turn::Open);
                self.encode_within(bytes, room, encode)
                    .map_err(|fault| self.located(e, fault))?
                    .ok_or(EpisodeEnd::Context)
            }
        };
        let episode = &mut self.episodes[e];
        if next.is_ok() || (1..=MAX_BYTES_PER_TOKEN * self.model.positions).contains(&bytes) {
            episode.messages.extend(messages);
        }
        match next {
            Ok(tokens) => self.next_turn(e, tokens, 0),
            Err(end) => self.conclude(e, end),
        }
        Ok(())
    }

    /// The reply as messages: the user's, or a result for each tool call, with an error for one that did not parse.
    fn messages(&self, turn: &PendingTurn, said: Vec<String>, lists: Vec<Option<Json>>) -> Vec<Message> {
        let mut said = said.into_iter();
        if self.form.is_none() {
            return said.map(|text| Message::new("user", text)).collect();
        }
        let mut lists = lists.into_iter();
        let result = |(number, attempt): (usize, &ParsedCall)| {
            let text = attempt.as_ref().map_or_else(|why| error(why), |_| said.next().unwrap_or_default());
            let result = tool_calls::result(attempt, number, &text);
            match attempt.as_ref().ok().and_then(|_| lists.next()?) {
                Some(list) => tool_calls::with_list(&result, list),
                None => result,
            }
        };
        turn.attempts.iter().enumerate().map(result).collect()
    }

    /// Tokenizes a text of so many bytes; none if it has more than `room` tokens.
    fn encode_within(
        &self,
        bytes: usize,
        room: usize,
        encode: impl Fn() -> rlhf_base::Result<Vec<u32>>,
    ) -> Result<Option<Vec<u32>>> {
        if bytes > MAX_BYTES_PER_TOKEN * room {
            return Ok(None);
        }
        let (tokens, vocab) = match encode() {
            Err(too_long) if too_long.code == Code::ContextOverflow => return Ok(None),
            tokens => (tokens?, self.model.vocab),
        };
        // Damage shows here with its row and turn, and not in a pass.
        images([&*tokens]).into_iter().try_for_each(|image| store::get(image)?.verify())?;
        if let Some(token) = text_ids(&tokens).find(|token| *token as usize >= vocab) {
            let name = &self.env.declared.name;
            return Err(
                Fault::new(format!("the reply of `{name}` has token {token}; the model has {vocab}")).help(RESIZE)
            );
        }
        Ok((tokens.len() <= room).then_some(tokens))
    }

    fn add_reward(&mut self, e: usize, reward: f64) {
        let episode = &mut self.episodes[e];
        episode.reward += reward;
        if let Some(last) = episode.last_trained_turn() {
            episode.rewards[last] += reward;
        }
    }

    fn conclude(&mut self, e: usize, end: EpisodeEnd) {
        self.episodes[e].end = end;
        if !self.config.is_scored {
            return self.close(e);
        }
        self.waiting[e] = Waiting::Reward;
        let episode = &self.episodes[e];
        let score = self.env.declared.has_reward_functions().then(|| Request::Score {
            prompts: json!(self.start(e).chat.with_opening(&episode.opening)),
            completions: json!(Vec::from_iter(episode.messages.iter().map(tool_calls::for_rewards))),
            completion_ids: self.config.tokens.with_placeholders(&batch::context(
                &[],
                &self.sampled[e],
                &episode.env_tokens,
            )),
        });
        self.env.submit(self.id(e), &score.unwrap_or(Request::Reward));
    }

    fn close(&mut self, e: usize) {
        self.env.release(self.id(e));
        self.observations.push((e, Observation::Over));
    }

    fn fail(&mut self, e: usize, waiting: Waiting, failed: EpisodeFailure) -> Result<()> {
        let location = self.location(e);
        if self.env.try_restart(&location, &failed, self.config.restarts)? {
            self.episodes[e].retried.insert(failed.cause());
            self.progress[e].is_lost = true;
            self.close(e);
            return Ok(());
        }
        self.episodes[e].has_failed = true;
        let otherwise = self.env.otherwise(&location, &failed);
        self.progress[e].failure.get_or_insert((location, failed.clone()));
        match waiting {
            // Stateless tools lose nothing with their worker.
            Waiting::Reset if !self.env.has_state => self.open(e, String::new()),
            Waiting::Turn(turn) if !self.env.has_state => {
                let said = vec![error(failed.what()); turn.attempts.len()];
                let outcome = StepResult { observations: said, ..StepResult::default() };
                self.reply(e, &turn, outcome)
            }
            _ => {
                self.mark_side_roles_of_unscored(e);
                let episode = &mut self.episodes[e];
                episode.rewards.fill(0.0);
                (episode.reward, episode.end) = (0.0, EpisodeEnd::Failed);
                self.add_reward(e, otherwise?);
                self.close(e);
                Ok(())
            }
        }
    }
}

fn error(why: &str) -> String {
    json!({ "error": why }).to_string()
}
