//! The rules of an episode: turns become requests to an environment, and its replies become tokens.
//!
//! The sampler calls `reset` to begin an episode, and `step` after each turn. Both submit requests to the workers
//! without waiting. `observations` collects the answers, and tells the sampler how each episode continues.
//!
//! With partial rollouts a call samples only a *slice* of each episode, and then *pauses* it for a later call. An
//! episode is *due* if it must end in this call. `episode.rewards` has one entry per turn, so its length is the number
//! of turns so far.

mod agent;
mod agent_end;
mod system_messages;
mod warnings;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use rlhf_graph::diag::Code;
use rlhf_graph::{ModelId, RewardId, Thoughts};
use rlhf_image::store;
use rlhf_image::tokens::{images, is_image, text_ids};
use rlhf_kernels::philox;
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
pub const IDLE: Duration = Duration::from_millis(250);

/// The initial state of the episodes of one prompt.
#[derive(Clone)]
pub struct EpisodeStart {
    /// The environment as the prompt's task declares it. Equal declarations have one runner.
    pub env: RewardId,
    pub env_name: String,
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

impl EpisodeStart {
    /// A checksum of what determines an episode beside its prompt. It is the same in every build.
    pub fn checksum(&self) -> u64 {
        philox::hash(&format!("{} {} {}", self.env_name, self.seed, self.arguments))
    }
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
    pub slices: Vec<Slice<'a>>,
    /// The number of episodes, from the first, that must end in this call.
    pub due: usize,
    /// The temperature and the filters.
    pub sampling: &'a Sampling,
    pub tokenizer: &'a Tokenizer,
    /// Whether the program reads the episodes' rewards.
    pub is_scored: bool,
    /// Whether the program neither lists an agent's trained roles nor tells them apart.
    pub leaves_roles_open: bool,
    /// Whether an inference server samples, which cannot be sent images.
    pub has_engine: bool,
    /// The model of each role, if the call names them, and the one that samples now. A request to another pauses its episode.
    pub roles: &'a BTreeMap<String, ModelId>,
    pub model: ModelId,
    /// Whether some episodes wait for another model, so that the sampling round goes on after this call.
    pub has_waiting: bool,
    /// The times that this sampling round has started lost episodes again.
    pub restarts: u32,
}

/// Runs the episodes of a call against the environment's workers. Methods address an episode by its `index` in the
/// call.
pub struct EpisodeRunner<'a> {
    env: &'a mut Environment,
    config: EpisodeConfig<'a>,
    model: &'a Config,
    /// The format of tool calls, if there are tools.
    call_format: Option<CallFormat>,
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

/// A sampled turn that awaits the environment's reply.
#[derive(Clone)]
struct PendingTurn {
    tokens: Vec<u32>,
    finished: bool,
    /// The most tokens that the reply may have; none if the response cannot have another turn.
    room: Option<usize>,
    /// The turn's tool calls, including those that did not parse.
    attempts: Vec<ParsedCall>,
}

impl<'a> EpisodeRunner<'a> {
    /// D316 and D317 where the model's template cannot hold these episodes.
    pub fn new(env: &'a mut Environment, mut config: EpisodeConfig<'a>, model: &'a Config) -> Result<Self> {
        let mut call_format = None;
        if !env.tools.is_empty() {
            // A single tool without required parameters may really be a function that creates an environment.
            let may_be_factory =
                matches!(&env.tools[..], [only] if only["function"]["parameters"]["required"].is_null());
            call_format = Some(config.tokenizer.call_format().map_err(|mut diagnostic| {
                if let Some(help) = diagnostic.help.as_mut()
                    && may_be_factory
                {
                    *help += "; a function that returns an environment needs `args: {}`";
                }
                diagnostic
            })?);
            env.warnings.extend(config.tokenizer.unlisted_tools());
            for start in &mut config.starts {
                let tools = [("tools".into(), json!(env.tools))];
                start.chat = start.chat.clone().add_variables(tools);
            }
        } else if env.declared.turns > Some(1) {
            config.tokenizer.check_reply(&Message::new("user", ""))?;
        }

        // An environment with TRL-style reward functions gets the arguments that TRL would pass.
        let follows_trl = env.declared.has_reward_functions();
        if follows_trl {
            env.schemas = tool_calls::unchecked(&env.schemas);
            for start in config.starts.iter_mut().filter(|start| start.arguments.get("prompt").is_none()) {
                start.arguments["prompt"] = json!(start.chat);
            }
        }

        let count = config.starts.len() * config.group;
        let (episodes, progress) = std::mem::take(&mut config.open).into_iter().unzip();
        let thoughts = env.declared.options.thoughts.unwrap_or_else(|| match config.tokenizer.thought_marks() {
            _ if follows_trl => Thoughts::Separate,
            ThoughtMarks::SpecialTokens | ThoughtMarks::Channels => Thoughts::Separate,
            ThoughtMarks::Text | ThoughtMarks::Unknown => Thoughts::Inline,
        });
        Ok(EpisodeRunner {
            sampled: config.slices.iter().map(|slice| slice.prefix.to_vec()).collect(),
            env,
            config,
            model,
            call_format,
            thoughts,
            episodes,
            waiting: vec![Waiting::Reset; count],
            observations: vec![],
            progress,
            indices: HashMap::new(),
        })
    }

    /// Starts an episode, or resumes a paused one.
    pub(super) fn reset(&mut self, index: usize) {
        self.indices.insert(self.id(index), index);
        let paused = self.progress[index].paused.take();
        if self.env.has_state
            && let Some(log) = paused
        {
            self.env.restore(self.id(index), log);
            return self.resume(index);
        }

        // Stateless tools get a new worker after a pause, with a new seed.
        let start = self.start(index);
        let request = Request::Reset {
            arguments: start.arguments.clone(),
            seed: start.seed ^ self.config.slices[index].prefix.len() as u32,
        };
        self.env.submit(self.id(index), &request);
    }

    /// Passes a sampled turn to the environment, or to the agent that requested it.
    pub(super) fn step(&mut self, index: usize, Turn { tokens, finished, room }: Turn) {
        let episode = &self.episodes[index];
        let turn_start = episode.env_tokens.last().map_or(0, |reply| reply.before);
        self.sampled[index].splice(turn_start.., tokens.iter().copied());
        if let Some(request) = self.progress[index].request.take() {
            return self.complete(index, &request, Turn { tokens, finished, room });
        }

        let turn_prompt = episode.env_tokens.last().map_or(&episode.prompt, |reply| &reply.tokens);
        let tools = self.call_format.filter(|_| finished).map(|format| Tools { format, schemas: &self.env.schemas });
        let split = self.config.tokenizer.split(turn_prompt, tokens, tools);
        let message = split.message(self.thoughts);
        let text = if self.env.declared.reads_answers() { split.answer } else { message.text().into() };
        let attempts = split.calls;
        self.episodes[index].messages.push(message);
        self.episodes[index].rewards.push(0.0);

        // With tools, a turn without a call is the final answer. With TRL-style reward functions, so is a turn with a
        // malformed call.
        let is_text = self.env.declared.has_reward_functions() && attempts.iter().any(ParsedCall::is_err);
        if self.call_format.is_some() && (attempts.is_empty() || is_text) {
            return self.conclude(index, if finished { EpisodeEnd::Done } else { EpisodeEnd::Tokens });
        }

        let calls = attempts.iter().flatten().cloned().collect();
        self.env.submit(self.id(index), &Request::Turn { text, calls });
        self.waiting[index] = Waiting::Turn(PendingTurn { tokens: tokens.to_vec(), finished, room, attempts });
    }

    /// Pauses an episode. It keeps its worker if the environment has a state.
    pub(super) fn pause(&mut self, index: usize) {
        if !self.env.has_state {
            self.env.release(self.id(index));
        }
        self.env.suspend(self.id(index));
        self.progress[index].paused = Some(self.env.log(self.id(index)));
        self.observations.push((index, Observation::Over));
    }

    /// Processes the workers' answers, and returns the sampler's next inputs by episode.
    pub(super) fn observations(&mut self, load: EngineLoad) -> Result<Vec<(usize, Observation)>> {
        let waits = load == EngineLoad::Idle && self.observations.is_empty();
        for (id, outcome) in self.env.poll(if waits { IDLE } else { Duration::ZERO })? {
            let index = self.indices[&id];
            self.episodes[index].retried.extend(self.env.take_retried(id));
            match (std::mem::take(&mut self.waiting[index]), outcome) {
                (_, Ok(outcome)) if self.env.declared.options.agent.is_some() => self.serve(index, outcome)?,
                (Waiting::Reset, Ok(outcome)) => self.open(index, outcome.observations.concat())?,
                (Waiting::Turn(turn), Ok(outcome)) => self.reply(index, &turn, outcome)?,
                (Waiting::Reward, Ok(outcome)) => {
                    self.add_reward(index, outcome.reward);
                    self.episodes[index].metrics = outcome.metrics;
                    self.close(index);
                }
                (waiting, Err(failed)) => self.fail(index, waiting, failed)?,
            }
        }
        Ok(std::mem::take(&mut self.observations))
    }

    /// The episodes, all of which have ended or paused, and warnings about them. Failures count when their batch is due.
    pub(super) fn finish(mut self) -> Result<(Vec<OpenEpisode>, Vec<Fault>)> {
        if self.config.has_waiting || self.progress.iter().any(|progress| progress.is_lost) {
            return Ok((self.episodes.into_iter().zip(self.progress).collect(), vec![]));
        }

        self.env.end_batch();

        // Each task is judged by itself, so that the others do not hide its failures.
        let mut warnings = vec![];
        for env in BTreeSet::from_iter(self.config.starts.iter().map(|start| start.env)) {
            let failures =
                Vec::from_iter(self.due_indices(env).filter_map(|index| self.progress[index].failure.clone()));
            let failure_warning = self.env.check_failures(env, &failures, self.due(env).count())?;
            warnings.extend(failure_warning.map(|warning| Fault::from(Box::new(warning))));
            warnings.extend(self.warning_of_paying_failures(env));
            warnings.extend(self.env.warnings.drain(..).map(|warning| Fault::from(Box::new(warning))));
            warnings.extend(self.warnings_of_ends(env));
        }

        let name = &self.env.declared.name;
        let groups = self.episodes.chunks_mut(self.config.group);
        for (start, group) in self.config.starts.iter().zip(groups) {
            let mut prompts = group.iter().map(|episode| &episode.prompt).filter(|prompt| !prompt.is_empty());
            let first = match prompts.next() {
                Some(prompt) => prompt.clone(),
                None => self.config.tokenizer.chat(&start.chat)?,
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

    /// The episodes of one declaration that must end in this call, without those that `where:` has left out.
    fn due(&self, env: RewardId) -> impl Iterator<Item = &Episode> {
        self.due_indices(env).map(|index| &self.episodes[index])
    }

    fn due_indices(&self, env: RewardId) -> impl Iterator<Item = usize> {
        (0..self.config.due)
            .filter(move |index| self.start(*index).env == env && self.episodes[*index].end != EpisodeEnd::Skipped)
    }

    /// Whether an episode has sampled all tokens that its limit allows.
    fn is_at_limit(&self, index: usize) -> bool {
        self.sampled[index].len() >= self.config.slices[index].sampling.max_tokens
    }

    /// The id by which the workers know an episode.
    fn id(&self, index: usize) -> usize {
        self.start(index).first_id.wrapping_add(index % self.config.group)
    }

    /// Gives the sampler all tokens of an episode's current thread.
    fn resume(&mut self, index: usize) {
        self.send_limits(index);
        let episode = &self.episodes[index];
        let mut prompt = batch::context(&episode.prompt, &self.sampled[index], &episode.env_tokens);
        // With several threads, pass all tokens but the last as the prompt, because prompts stay in the prefix cache
        // while other threads run. The last token is left as the input of a decode step.
        let has_threads = episode.env_tokens.iter().any(|reply| reply.thread > 0);
        let context = prompt.split_off(if has_threads { prompt.len() - 1 } else { episode.prompt.len() });
        let turn = episode.env_tokens.last().map_or(0, |reply| reply.before);
        self.observations.push((index, Observation::Resumed { prompt, context, turn }));
    }

    /// Adds the tokens before the next turn, and pauses the episode if its slice has ended.
    fn next_turn(&mut self, index: usize, tokens: Vec<u32>, thread: usize) {
        let episode = &mut self.episodes[index];
        let before = self.sampled[index].len();
        let turns = episode.rewards.len();
        let previous_thread = batch::last_thread(&episode.env_tokens);
        episode.env_tokens.push(EnvTokens { before, tokens: tokens.clone(), thread });

        if before >= self.config.slices[index].end || turns >= self.start(index).pause_after {
            self.pause(index);
        } else if self.asks_other_model(index) {
            self.hand_over(index);
        } else if thread != previous_thread {
            self.resume(index);
        } else {
            self.send_limits(index);
            self.observations.push((index, Observation::Reply(tokens)));
        }
    }

    fn start(&self, index: usize) -> &EpisodeStart {
        &self.config.starts[index / self.config.group]
    }

    fn location(&self, index: usize) -> String {
        let EpisodeStart { row, env_name, .. } = self.start(index);
        let is_shared = *env_name != self.env.declared.name;
        let row = if is_shared { format!("{} (`{env_name}`)", row + 1) } else { (row + 1).to_string() };
        let response = index % self.config.group + 1;
        match self.episodes[index].rewards.len() {
            0 if self.env.declared.options.agent.is_some() => {
                format!("row {row}, response {response}, before its first turn")
            }
            0 => format!("row {row}, response {response}, in `reset`"),
            turn => format!("row {row}, response {response}, turn {turn}"),
        }
    }

    /// Prefixes a fault with the row, the response and the turn.
    fn located(&self, index: usize, mut fault: Fault) -> Fault {
        fault.diagnostic.message = format!("{}: {}", self.location(index), fault.diagnostic.message);
        fault
    }

    /// Tokenizes the prompt with the text that `reset` returned, and begins the first turn.
    fn open(&mut self, index: usize, opening: String) -> Result<()> {
        let has_begun = !self.episodes[index].prompt.is_empty();
        if has_begun {
            self.resume(index);
            return Ok(());
        }

        let positions = self.model.positions;
        let encode = || self.config.tokenizer.chat(&self.start(index).chat.with_opening(&opening));
        let Some(prompt) =
            self.encode_within(opening.len(), positions - 1, encode).map_err(|fault| self.located(index, fault))?
        else {
            let message = format!(
                "the prompt of row {} is longer than the model's {positions} positions",
                self.start(index).row + 1
            );
            return Err(Fault::code(Code::ContextOverflow, message)
                .help("it includes the tool descriptions and what `reset` returns: shorten these"));
        };

        self.observations.push((index, Observation::Prompt(prompt.clone())));
        self.episodes[index].prompt = prompt;
        self.episodes[index].opening = opening;
        if !self.env.tools.is_empty() {
            let variables = self.start(index).chat.variables().map(|(name, value)| (name.clone(), value.clone()));
            self.episodes[index].variables = vec![variables.collect()];
        }
        Ok(())
    }

    /// Applies the environment's reply to a turn: begins the next turn, or ends the episode.
    fn reply(&mut self, index: usize, turn: &PendingTurn, outcome: StepResult) -> Result<()> {
        self.add_reward(index, outcome.reward);
        let bytes: usize = outcome.observations.iter().map(String::len).sum();
        let messages = self.messages(turn, outcome.observations, outcome.lists);

        // Either the tokens that precede the next turn, or the reason for which the episode ends.
        let next = match turn.room {
            _ if !turn.finished => Err(EpisodeEnd::Tokens),
            _ if outcome.done => Err(EpisodeEnd::Done),
            _ if outcome.truncated => Err(EpisodeEnd::Truncated),
            _ if Some(self.episodes[index].rewards.len()) >= self.env.declared.turns => Err(EpisodeEnd::Turns),
            None => Err(EpisodeEnd::Tokens),
            Some(room) => {
                let episode = &self.episodes[index];
                let history = self.start(index).chat.with_opening(&episode.opening).followed_by(&episode.messages);
                let encode = || self.config.tokenizer.reply(&history, &turn.tokens, &messages, rlhf_text::Turn::Open);
                self.encode_within(bytes, room, encode)
                    .map_err(|fault| self.located(index, fault))?
                    .ok_or(EpisodeEnd::Context)
            }
        };

        let episode = &mut self.episodes[index];
        // The model never reads a final reply. It is recorded anyway, unless it is empty or far too long.
        let is_worth_recording = (1..=MAX_BYTES_PER_TOKEN * self.model.positions).contains(&bytes);
        if next.is_ok() || is_worth_recording {
            episode.messages.extend(messages);
        }
        match next {
            Ok(tokens) => self.next_turn(index, tokens, 0),
            Err(end) => self.conclude(index, end),
        }
        Ok(())
    }

    /// The reply as messages: the user's, or a result for each tool call, with an error for one that did not parse.
    fn messages(&self, turn: &PendingTurn, replies: Vec<String>, lists: Vec<Option<Json>>) -> Vec<Message> {
        let mut replies = replies.into_iter();
        if self.call_format.is_none() {
            return replies.map(|text| Message::new("user", text)).collect();
        }
        let mut lists = lists.into_iter();
        let result = |(number, attempt): (usize, &ParsedCall)| {
            let text =
                attempt.as_ref().map_or_else(|reason| error_json(reason), |_| replies.next().unwrap_or_default());
            let result = tool_calls::result(attempt, number, &text);
            match attempt.as_ref().ok().and_then(|_| lists.next()?) {
                Some(list) => tool_calls::with_list(&result, list),
                None => result,
            }
        };
        turn.attempts.iter().enumerate().map(result).collect()
    }

    /// Runs `encode`, and checks that the model can read the resulting tokens and images. Returns none if there are
    /// more than `room` tokens. `bytes` is the length of the text, by which one that cannot fit is rejected without
    /// tokenizing it.
    fn encode_within(
        &self,
        bytes: usize,
        room: usize,
        encode: impl Fn() -> rlhf_base::Result<Vec<u32>>,
    ) -> Result<Option<Vec<u32>>> {
        if bytes > MAX_BYTES_PER_TOKEN * room {
            return Ok(None);
        }
        let tokens = match encode() {
            Err(too_long) if too_long.code == Code::ContextOverflow => return Ok(None),
            tokens => tokens?,
        };
        let vocab = self.model.vocab;

        // Verify images here, where the error can name the row and turn, rather than in a forward pass.
        if self.config.has_engine && tokens.iter().copied().any(is_image) {
            return Err(rlhf_image::unsupported_by_engine().into());
        }
        images([&*tokens]).into_iter().try_for_each(|image| store::get(image)?.verify())?;
        if let Some(token) = text_ids(&tokens).find(|token| *token as usize >= vocab) {
            let name = &self.env.declared.name;
            return Err(
                Fault::new(format!("the reply of `{name}` has token {token}; the model has {vocab}")).help(RESIZE)
            );
        }
        Ok((tokens.len() <= room).then_some(tokens))
    }

    fn add_reward(&mut self, index: usize, reward: f64) {
        let episode = &mut self.episodes[index];
        episode.reward += reward;
        if let Some(last) = episode.last_trained_turn() {
            episode.rewards[last] += reward;
        }
    }

    /// Ends an episode, and requests its final reward if the program reads that.
    fn conclude(&mut self, index: usize, end: EpisodeEnd) {
        self.episodes[index].end = end;
        if !self.config.is_scored {
            return self.close(index);
        }

        self.waiting[index] = Waiting::Reward;
        let episode = &self.episodes[index];
        let score = self.env.declared.has_reward_functions().then(|| Request::Score {
            prompts: json!(self.start(index).chat.with_opening(&episode.opening)),
            completions: json!(Vec::from_iter(episode.messages.iter().map(tool_calls::for_rewards))),
            completion_ids: self.config.tokenizer.with_placeholders(&batch::context(
                &[],
                &self.sampled[index],
                &episode.env_tokens,
            )),
        });
        self.env.submit(self.id(index), &score.unwrap_or(Request::Reward));
    }

    fn close(&mut self, index: usize) {
        self.env.release(self.id(index));
        self.observations.push((index, Observation::Over));
    }

    /// R403 if an episode that failed has a higher reward than one that did not.
    fn warning_of_paying_failures(&self, env: RewardId) -> Option<Fault> {
        let otherwise = self.due(env).find(|episode| episode.end == EpisodeEnd::Failed)?.reward;
        let lowest = self.due(env).map(|episode| episode.reward).fold(otherwise, f64::min);
        let name = &self.env.declared.name;
        (lowest < otherwise).then(|| {
            let message =
                format!("making `{name}` fail pays: `otherwise: {otherwise}` outranks an episode that earned {lowest}");
            Fault::code(Code::RewardFailed, message).help("set `otherwise:` below the lowest reward of an episode")
        })
    }

    /// Handles a failed request: restarts the episode, reports a tool's error to the model, or ends with `otherwise`.
    fn fail(&mut self, index: usize, waiting: Waiting, failed: EpisodeFailure) -> Result<()> {
        let location = self.location(index);
        if self.env.try_restart(&location, &failed, self.config.restarts)? {
            self.episodes[index].retried.insert(failed.cause());
            self.progress[index].is_lost = true;
            self.close(index);
            return Ok(());
        }

        self.episodes[index].has_failed = true;
        let otherwise = self.env.otherwise(&location, &failed);
        self.progress[index].failure.get_or_insert((location, failed.clone()));
        match waiting {
            // Stateless tools lose nothing with their worker.
            Waiting::Reset if !self.env.has_state => self.open(index, String::new()),
            Waiting::Turn(turn) if !self.env.has_state => {
                let errors = vec![error_json(failed.what()); turn.attempts.len()];
                let outcome = StepResult { observations: errors, ..StepResult::default() };
                self.reply(index, &turn, outcome)
            }
            _ => {
                self.mark_side_roles(index);
                let episode = &mut self.episodes[index];
                episode.rewards.fill(0.0);
                episode.reward = 0.0;
                episode.end = EpisodeEnd::Failed;
                self.add_reward(index, otherwise?);
                self.close(index);
                Ok(())
            }
        }
    }
}

fn error_json(why: &str) -> String {
    json!({ "error": why }).to_string()
}
