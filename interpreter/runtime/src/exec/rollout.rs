//! Rollouts: prompts as tokens, sampled responses, texts of the data as responses.

use std::collections::HashMap;

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use rlhf_kernels::philox;
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::{
    AxisSize, ExprRef, Forward, ModelId, Node, NodeId, NodeKind, RolloutId, Scope,
};
use rlhf_plan::job::Event;
use rlhf_plan::layout::part;
use rlhf_text::{Conversation, Said};
use tch::Tensor;

use super::context::Context;
use super::engines::{self, Served};
use super::export;
use super::messages::Parcel;
use super::pass::{Drawn, Pass};
use super::transfer::responses;
use crate::episode::{Episode, Play, Setup, Shared, broadcast};
use crate::expr;
use crate::fault::{Fault, Result};
use crate::generate::{self, CacheSize, Environment, GenerationRequest, SampleKey, TokenizerInfo};
use crate::model::ProcessGroups;
use crate::sizes::SIZES;
use crate::value::{Data, Value, align};
use crate::watchdog;

/// What a model is asked, and the same as tokens.
pub type Prompts = (Vec<Asked>, Vec<Arc<[u32]>>);

impl Context<'_> {
    /// An expression's texts or chats and their token ids, one per prompt of the rollout.
    pub fn encode_prompts(
        &self,
        model: ModelId,
        prompt: ExprRef,
        chat: bool,
        rollout: RolloutId,
        pass: &Pass,
    ) -> Result<Prompts> {
        if let Some(earlier) = self.job.graph.continued(prompt) {
            self.check_vocabulary(model, earlier)?;
        }
        let tokens = &self.tokens[model.0 as usize];
        let rows = pass.prompt_rows(&self.job.graph, rollout)?;
        let asked = self.asked(prompt, chat, rollout, pass)?;
        let encoded = asked.iter().enumerate().map(|(i, asked)| {
            let ids = tokens.prompt(asked.said());
            Ok(ids
                .map_err(|d| in_row(d, rows.get(i).unwrap_or(&i) + 1))?
                .into())
        });
        let encoded = encoded.collect::<Result<_>>()?;
        Ok((asked, encoded))
    }

    /// What a model is asked, for each prompt of a rollout.
    pub fn asked(
        &self,
        prompt: ExprRef,
        chat: bool,
        rollout: RolloutId,
        pass: &Pass,
    ) -> Result<Vec<Asked>> {
        let value = self.per_prompt(prompt, rollout, pass)?;
        Asked::all(&value, chat, &pass.prompt_rows(&self.job.graph, rollout)?)
    }

    /// The elements of an expression for the prompts of a rollout: over its rows and the axis beside
    /// them, whatever of it the expression has.
    pub fn per_prompt(&self, e: ExprRef, rollout: RolloutId, pass: &Pass) -> Result<Value> {
        let graph = &self.job.graph;
        let declared = graph.rollout(rollout);
        let axes: Vec<_> = std::iter::once(declared.rows)
            .chain(declared.over)
            .collect();
        let value = tch::no_grad(|| expr::eval(graph, e, &pass.env))?;
        align(&value, &axes, &pass.env.shapes)
    }

    /// Refuses prompts that leave no room for the response, and empty ones where a model has to go on from them.
    pub fn check_room(&self, node: &Node, prompts: &[Arc<[u32]>], pass: &Pass) -> Result<()> {
        let graph = &self.job.graph;
        let (NodeKind::Generate { model, rollout, .. } | NodeKind::Answer { model, rollout, .. }) =
            &node.kind
        else {
            return Ok(());
        };
        let empty = prompts.iter().position(|prompt| prompt.is_empty());
        if let (NodeKind::Generate { prompt, .. }, Some(i)) = (&node.kind, empty) {
            let rows = pass.prompt_rows(graph, *rollout)?;
            let row = rows.get(i).unwrap_or(&i) + 1;
            return Err(Fault::new(format!("the prompt of row {row} has no tokens"))
                .at(graph.expr(*prompt).span)
                .help("a model needs at least one token to continue from"));
        }
        let AxisSize::Ragged(max) = graph.axis(graph.rollout(*rollout).tokens).size else {
            return Ok(());
        };
        let positions = self.configs[model.0 as usize].positions;
        let longest = prompts.iter().enumerate().max_by_key(|(_, p)| p.len());
        let Some((at, prompt)) = longest.filter(|(_, p)| p.len() + max > positions) else {
            return Ok(());
        };
        let model = &graph.model(*model).name;
        let rows = pass.prompt_rows(graph, *rollout)?;
        let row = rows.get(at).unwrap_or(&at) + 1;
        let length = prompt.len();
        let message = format!(
            "prompt of {length} tokens (row {row}) + response ≤ {max} exceeds `{model}`'s {positions} positions"
        );
        let room = positions.saturating_sub(length);
        let help = if room > 0 {
            format!("responses of at most {room} tokens fit, or leave out longer prompts")
        } else {
            "the prompt alone is too long: leave it out or shorten it".to_string()
        };
        Err(Fault::code("M119", message).at(node.span).help(help))
    }

    /// Samples the responses to every prompt.
    pub fn generate(&mut self, id: NodeId, node: &Node, pass: &mut Pass) -> Result<()> {
        let graph = &self.job.graph;
        // With `stale` the program's copy of the weights is as old as it may be.
        let NodeKind::Generate {
            model,
            prompt,
            chat,
            ref sampling,
            stale,
            ref with,
            ref engine,
            rollout,
            ..
        } = node.kind
        else {
            return Err(Fault::new("a call that samples nothing"));
        };
        let (asked, prompts) = self.encode_prompts(model, prompt, chat, rollout, pass)?;
        self.check_room(node, &prompts, pass)?;
        let declared = graph.rollout(rollout);
        let group = declared
            .group
            .map_or(Ok(1), |g| pass.env.shapes.length(g))?;
        let AxisSize::Ragged(max_tokens) = graph.axis(declared.tokens).size else {
            return Err(Fault::new("a response axis is ragged"));
        };
        let tokens = self.tokens[model.0 as usize].clone();
        let draw = generate::Sampling {
            temperature: sampling.temperature,
            top_p: sampling.top_p,
            min_p: sampling.min_p,
            top_k: sampling.top_k,
            min_tokens: sampling.min_tokens,
            max_tokens,
            stop: sampling.stop.clone(),
            ignore_eos: false,
        };

        if engine.is_none() {
            self.copies.free_gradients();
        }
        let rows = sample_keys(&pass.prompt_rows(graph, rollout)?);
        let mesh = self.copies.model(id)?.groups.clone();
        // The first rank alone talks to an engine.
        let groups = if engine.is_some() {
            ProcessGroups::alone()
        } else {
            mesh.clone()
        };
        let is_idle = engine.is_some() && mesh.all.place() > 0;
        let joined = match engine {
            Some(_) => self
                .copies
                .joined(id, &self.shape(model), &mut self.messages)?,
            None => None,
        };
        let own = part(
            prompts.len(),
            groups.data.members().len(),
            groups.data.place(),
        );
        let request = GenerationRequest {
            prompts: &prompts[own.clone()],
            rows: &rows[own.clone()],
            group,
            sampling: &draw,
            key: SampleKey {
                seed: self.job.seed,
                call: stream(node, pass),
                iteration: pass.iteration as u64,
            },
            max_rows: engine
                .as_ref()
                .map(|engine| engine.workers)
                .or(self.layout(id).decode)
                .unwrap_or(generate::MAX_ROWS),
            cache: self.kv_cache(id, &prompts[own.clone()]),
        };
        let starts = with
            .as_ref()
            .map(|with| self.starts((node, rollout), with, &asked, &rows, pass))
            .transpose()?;
        let vocab = self.configs[model.0 as usize].vocab;
        let padding_ids = self.padding_ids.entry(model);
        let padding_ids = padding_ids
            .or_insert_with(|| tokens.vacant(vocab).into())
            .clone();
        let ending = TokenizerInfo {
            eos: tokens.eos(),
            padding_ids: &padding_ids,
            decode: &|ids| tokens.decode(ids),
        };
        let (emit, name, iteration) = (&mut self.emit, &node.name, pass.iteration);
        let mut last = Instant::now();
        let mut reached = generate::GenerationProgress::default();
        let mut poll = |progress: generate::GenerationProgress| {
            // An engine is polled while it is waited for.
            if std::mem::replace(&mut reached, progress) != progress
                || rlhf_base::progress::is_given_up()
            {
                watchdog::step();
            }
            if last.elapsed().as_millis() >= 250 {
                last = Instant::now();
                let (done, total) = (progress.tokens, progress.rows * max_tokens);
                emit(Event::Progress {
                    iteration,
                    call: name.clone(),
                    done,
                    total,
                });
            }
            true
        };
        let here = self.copies.model(id)?;
        let joined =
            joined.or_else(|| (here.is_sharded() && engine.is_none()).then(|| here.gathered()));
        let weights = joined.as_ref().unwrap_or(here);
        let mut environment = None;
        if let Some((with, mut starts)) = with.as_ref().zip(starts).filter(|_| !is_idle) {
            let setup = Setup {
                starts: starts.drain(own).collect(),
                group,
                tokens: &tokens,
                config: &weights.config,
                is_scored: graph.reads_reward(with.env),
            };
            let is_first = groups.tensor.place() == 0 && groups.stages.place() == 0;
            let env = self.environments.get_mut(&with.env).filter(|_| is_first);
            environment = Some(Shared {
                play: env.map(|env| Play::new(env, setup)).transpose()?,
                groups: &groups,
                seats: graph.rewards[with.env.0 as usize].workers,
            });
        }
        let generated = match (
            engine,
            environment
                .as_mut()
                .map(|environment| environment as &mut dyn Environment),
        ) {
            (None, None) => generate::generate(weights, ending, &request, &mut poll)?,
            (None, Some(environment)) => {
                generate::generate_episodes(weights, ending, &request, environment, &mut poll)?
            }
            (Some(_), _) if is_idle || prompts.is_empty() => generate::Generated::default(),
            (Some(engine), environment) => {
                let version = engines::version(self.job, node, (model, stale), iteration);
                let served = Served::among(
                    &mut self.engines,
                    engine,
                    Path::new(&self.job.out),
                    id,
                    &prompts[0],
                )?;
                served.serve(
                    weights,
                    &version,
                    export::Source::of(self.job, model, &tokens),
                )?;
                served.generate(weights, ending, &request, environment, &mut poll)?
            }
        };
        let (episodes, warnings) = environment
            .map(Shared::finish)
            .transpose()?
            .unwrap_or_default();
        let mut drawn = vec![(generated, episodes)];
        if engine.is_some() {
            drawn = broadcast(&*mesh.all, drawn)?;
        }
        let (generated, episodes) = drawn.pop().unwrap_or_default();
        for warning in warnings {
            let code = &warning.diagnostic.code;
            // The environment says how often its failures are told.
            if code == "R406" || !self.said.contains(code) {
                self.said.push(code.clone());
                self.tell(warning.at(node.span));
            }
        }
        let all = among_replicas(&generated, &episodes, &groups)?;
        let drawn = Drawn::of(rollout, (asked, prompts), group, &all, &tokens)?;
        pass.sampled_tokens += drawn.rows.tokens();
        self.bind_rollout(drawn, node.kind.members(), pass)
    }

    /// The capacity of a call's KV cache beside the largest prefill pass of these prompts.
    fn kv_cache(&self, id: NodeId, prompts: &[Arc<[u32]>]) -> CacheSize {
        let lengths = prompts.iter().map(|prompt| prompt.len());
        let together = lengths.clone().sum::<usize>().min(SIZES.gpu_prefill_tokens);
        let largest = lengths.fold(together, usize::max);
        let budget = self.sizes.kv_caches.get(&id.0);
        budget.map_or(CacheSize::UNLIMITED, |budget| {
            budget.beside_prefill(largest)
        })
    }

    /// M120 unless the tokens of a rollout mean the same to a model.
    pub(super) fn check_vocabulary(&self, model: ModelId, rollout: RolloutId) -> Result<()> {
        let graph = &self.job.graph;
        let Some(
            &(NodeKind::Generate { model: maker, .. } | NodeKind::Answer { model: maker, .. }),
        ) = graph.maker(rollout)
        else {
            return Ok(());
        };
        let (own, theirs) = (
            &self.tokens[model.0 as usize],
            &self.tokens[maker.0 as usize],
        );
        if Arc::ptr_eq(own, theirs) || own.reads_tokens_of(theirs) {
            return Ok(());
        }
        let (name, maker, rollout) = (
            &graph.model(model).name,
            &graph.model(maker).name,
            &graph.rollout(rollout).name,
        );
        let message = format!(
            "`{name}` uses another tokenizer than `{maker}`, whose tokens `{rollout}` holds"
        );
        Err(Fault::code("M120", message).help("take both models from checkpoints of one family"))
    }

    /// Refuses responses that the scoring model cannot read: of another vocabulary, or too long.
    pub fn check_readable(&self, forward: &Forward, drawn: &Drawn) -> Result<()> {
        let graph = &self.job.graph;
        let index = forward.model.0 as usize;
        let (name, config) = (&graph.models[index].name, &self.configs[index]);
        self.check_vocabulary(forward.model, forward.rollout)
            .map_err(|fault| fault.at(forward.span))?;
        let rows = &drawn.rows;
        let longest = (0..rows.responses.len())
            .map(|r| rows.prompts[r / rows.group].len() + rows.length(r))
            .max();
        if let Some(length) = longest.filter(|l| *l > config.positions) {
            return Err(Fault::code(
                "M119",
                format!(
                    "prompt + response of {length} tokens exceeds `{name}`'s {} positions",
                    config.positions
                ),
            )
            .at(forward.span)
            .help("lower the limit of the response axis, or leave out longer prompts"));
        }
        let prompts = rows.prompts.iter().flat_map(|p| p.iter());
        let env_tokens = rows
            .env_tokens
            .iter()
            .flatten()
            .flat_map(|env_tokens| &env_tokens.tokens);
        let largest = prompts
            .chain(env_tokens)
            .chain(rows.responses.iter().flatten())
            .max();
        if let Some(token) = largest.filter(|t| **t as usize >= config.vocab) {
            return Err(Fault::new(format!(
                "token {token} is outside `{name}`'s vocabulary of {}; its tokenizer does not fit its weights",
                config.vocab
            ))
            .at(forward.span));
        }
        Ok(())
    }
}

/// What a model is asked.
#[derive(PartialEq)]
pub enum Asked {
    /// A text that it goes on with.
    Text(Arc<str>),
    /// A conversation in which it is the assistant.
    Chat(Conversation),
}

impl Asked {
    /// The elements of a value, which belong to these rows of the data.
    pub fn all(value: &Value, chat: bool, rows: &[usize]) -> Result<Vec<Asked>> {
        match &value.data {
            Data::Chat(chats) => Ok(chats.iter().cloned().map(Asked::Chat).collect()),
            Data::Text(texts) => {
                let asked = texts.iter().enumerate().map(|(i, text)| {
                    let text = text.clone().ok_or_else(|| {
                        let row = rows.get(i).unwrap_or(&i) + 1;
                        Fault::new(format!("the prompt of row {row} is none"))
                    })?;
                    Ok(if chat {
                        Asked::Chat(Conversation::user(&*text))
                    } else {
                        Asked::Text(text)
                    })
                });
                asked.collect()
            }
            other => Err(Fault::new(format!(
                "a prompt is text or chat; this is {}",
                other.kind()
            ))),
        }
    }

    /// The same as messages.
    pub fn chat(&self) -> Conversation {
        match self {
            Asked::Text(text) => Conversation::user(&**text),
            Asked::Chat(chat) => chat.clone(),
        }
    }

    /// The same for a tokenizer.
    pub fn said(&self) -> Said<'_> {
        match self {
            Asked::Text(text) => Said::Text(text),
            Asked::Chat(chat) => Said::Chat(chat),
        }
    }
}

/// What is wrong with a row of the data, by its number.
pub fn in_row(mut diagnostic: Box<Diagnostic>, row: usize) -> Fault {
    diagnostic.message = format!("row {row}: {}", diagnostic.message);
    Fault::from(diagnostic)
}

/// The responses that all replicas have drawn, each to its part of the prompts.
fn among_replicas(
    own: &generate::Generated,
    episodes: &[Episode],
    groups: &ProcessGroups,
) -> Result<Parcel> {
    let logp = Tensor::f_from_slice(&own.logp)?;
    let own = responses(&own.responses, &own.finished, logp, episodes)?;
    own.iter()
        .map(|part| Ok(groups.concat_replicas(part)?))
        .collect()
}

/// The numbers that tell the prompts of a call apart when it draws: the row of the data set, and above
/// its 32 bits how many prompts of that row came before. With the call's name, the
/// iteration, the seed, the sample and the position, no two tokens of a run share a random number.
fn sample_keys(rows: &[usize]) -> Vec<u64> {
    let mut before = HashMap::new();
    rows.iter()
        .map(|row| *row as u64 | *before.entry(row).and_modify(|n| *n += 1).or_insert(0u64) << 32)
        .collect()
}

/// Names the random numbers of a call: evaluations and later rounds draw others than the step.
pub(super) fn stream(node: &Node, pass: &Pass) -> u64 {
    match node.scope {
        Scope::Step if pass.round > 0 => {
            philox::hash(&format!("round {} {}", pass.round, node.name))
        }
        Scope::Step => philox::hash(&node.name),
        Scope::Eval(index) => philox::hash(&format!("eval {index} {}", node.name)),
    }
}
