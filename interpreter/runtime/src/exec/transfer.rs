//! Results of calls between ranks that took part and ranks that did not, and weights between copies.

use std::sync::Arc;
use std::time::Instant;

use rlhf_lang::graph::{Elem, ModelId, Node, NodeId, NodeKind, RolloutId, Scope};
use rlhf_plan::program::CopyId;
use rlhf_text::Tokens;
use tch::{Kind, Tensor};

use super::context::Context;
use super::lost_ranks::guarded;
use super::messages::{Parcel, Topic};
use super::outputs;
use super::pass::{Drawn, Pass, missing};
use super::rewards::Remarks;
use super::rollout::Prompts;
use crate::batch::TokenBatch;
use crate::episode::{End, Episode, packed, unpacked};
use crate::expr::Distributions;
use crate::fault::{Fault, Result};
use crate::value::{Data, Value, storage};

impl Context<'_> {
    /// Sends the results of a node that this rank has.
    pub fn send(&mut self, id: NodeId, to: usize, pass: &Pass) -> Result<()> {
        let node = self.job.graph.dag.node(id);
        let mut parcel = self.parcel(node, pass).map_err(|f| f.at(node.span))?;
        if let Some(remarks) = pass.remarks.get(&id) {
            parcel.push(packed(&[remarks])?);
        }
        let seconds = pass.seconds.get(&node.name).copied().unwrap_or_default();
        parcel.push(Tensor::from_slice(&[seconds]));
        guarded(|| self.messages.send(Topic::Results(id), &parcel, to)).map_err(|f| f.at(node.span))
    }

    /// Waits for the results of a node that ran elsewhere.
    pub fn receive(&mut self, id: NodeId, from: usize, pass: &mut Pass) -> Result<()> {
        let node = self.job.graph.dag.node(id);
        self.begin_instruction(&node.name, pass.iteration);
        guarded(|| {
            let mut parcel = self.messages.receive(Topic::Results(id), from)?;
            let seconds = parcel.pop().ok_or_else(absent)?;
            pass.seconds
                .insert(node.name.clone(), seconds.double_value(&[0]));
            if let (NodeKind::Reward { .. }, 2..) = (&node.kind, parcel.len()) {
                let remarks = parcel.pop().ok_or_else(absent)?;
                pass.hear(id, unpacked::<Remarks>(&remarks)?.pop().ok_or_else(absent)?);
            }
            self.unpack(node, parcel, pass)?;
            tch::no_grad(|| pass.env.settle(&self.job.graph))
        })
        .map_err(|f| f.at(node.span))
    }

    /// Gives a copy the weights that another has at this place of the program.
    pub fn reallocate(
        &mut self,
        (from, to): (CopyId, CopyId),
        scope: Scope,
        pass: &mut Pass,
    ) -> Result<()> {
        let model: ModelId = self.program.copy(to).model;
        // In the step an average alone reads a model as the iteration leaves it.
        let after = scope != Scope::Step || self.program.toward.values().any(|c| *c == to);
        let age = if after {
            pass.iteration
        } else {
            pass.iteration - 1
        };
        if self.copies.is_of(to, age) {
            return Ok(());
        }
        let declared = self.job.graph.model(model);
        let name = format!("move {}", declared.name);
        self.begin_instruction(&name, pass.iteration);
        let shape = self.shape(model);
        let start = Instant::now();
        guarded(|| {
            self.copies
                .reallocate((from, to), age, &shape, &mut self.messages)?;
            self.settle()
        })
        .map_err(|f| f.at(declared.span))?;
        // Whoever takes late weights waits for their training, which is no move.
        let gives = self.program.copy(from).mesh.ranks();
        if gives.contains(&self.world.rank()) || !self.program.copy(to).late {
            *pass.seconds.entry(name).or_default() += start.elapsed().as_secs_f64();
        }
        Ok(())
    }

    /// What a rank needs that did not run the node, but for the seconds it took.
    pub fn parcel(&self, node: &Node, pass: &Pass) -> Result<Parcel> {
        let number = |id| {
            if let Some(of) = pass.env.distributions.get(id) {
                return Ok(of.states.reshape(-1));
            }
            let value: &Value = pass.env.values.get(id).ok_or_else(absent)?;
            match &value.data {
                Data::Num(numbers) => Ok(numbers.detach().contiguous().view(-1)),
                Data::Bool(flags) => Ok(flags.to_kind(Kind::Int64).contiguous().view(-1)),
                Data::Text(texts) => {
                    packed(&texts.iter().map(Option::as_deref).collect::<Vec<_>>())
                }
                _ => Err(Fault::new("a result of this type is not sent")),
            }
        };
        match &node.kind {
            NodeKind::Generate { rollout, .. } => {
                let drawn = pass.rollouts.get(rollout);
                let drawn = drawn.ok_or_else(|| missing(&self.job.graph, *rollout))?;
                let logp = drawn.logp.shallow_clone();
                responses(
                    &drawn.rows.responses,
                    &drawn.finished,
                    logp,
                    &drawn.episodes,
                )
            }
            NodeKind::Forward(forward) => {
                let head =
                    outputs::distribution(forward).and_then(|id| pass.env.distributions.get(&id));
                // Later rounds have the head of the first.
                let head = head.map(|of| {
                    Ok(if pass.round == 0 {
                        of.head.reshape(-1)
                    } else {
                        of.head.narrow(0, 0, 0).flatten(0, 1)
                    })
                });
                forward
                    .outputs
                    .iter()
                    .map(|(_, id)| number(id))
                    .chain(head)
                    .collect()
            }
            NodeKind::Reward { value, .. } => Ok(vec![number(value)?]),
            NodeKind::Train(train) => {
                let numbers = pass.trained(&self.job.graph, train);
                Ok(vec![Tensor::f_from_slice(&numbers)?])
            }
            _ => Err(Fault::new(format!(
                "`{}` is computed where it is read",
                node.name
            ))),
        }
    }

    /// Takes what [`Context::parcel`] gives.
    pub fn unpack(&mut self, node: &Node, parcel: Parcel, pass: &mut Pass) -> Result<()> {
        let graph = &self.job.graph;
        let value = |id, flat: &Tensor, pass: &Pass| {
            let axes = graph.value(id).ty.axes.clone();
            if graph.value(id).ty.elem == Elem::Text {
                let texts = unpacked::<String>(flat)?.into_iter();
                return Ok(Value::from_text(
                    axes,
                    texts.map(|text| Some(text.into())).collect(),
                ));
            }
            let sizes = storage(&axes, &pass.env.shapes)?;
            let shaped = flat.f_reshape(sizes)?;
            Ok::<_, Fault>(match flat.kind() {
                Kind::Int64 => Value::bool(axes, &shaped.to_kind(Kind::Bool)),
                _ => Value::num(axes, &shaped),
            })
        };
        match &node.kind {
            NodeKind::Generate {
                model,
                prompt,
                chat,
                rollout,
                members,
                ..
            } => {
                let prompts = self.encode_prompts(*model, *prompt, *chat, *rollout, pass)?;
                let group = graph.rollout(*rollout).group;
                let group = group.map_or(Ok(1), |g| pass.env.shapes.length(g))?;
                let tokens = self.tokens[model.0 as usize].clone();
                let drawn = Drawn::of(*rollout, prompts, group, &parcel, &tokens)?;
                pass.sampled_tokens += drawn.rows.tokens();
                self.bind_rollout(drawn, members, pass)
            }
            NodeKind::Forward(forward) => {
                for ((_, id), numbers) in forward.outputs.iter().zip(&parcel) {
                    if outputs::distribution(forward) == Some(*id) {
                        let config = &self.configs[forward.model.0 as usize];
                        let of = Distributions::new(
                            numbers,
                            parcel.last().ok_or_else(absent)?,
                            config,
                            forward,
                        );
                        pass.env.insert_distributions(graph, *id, of)?;
                        continue;
                    }
                    let value = value(*id, numbers, pass)?;
                    pass.env.values.insert(*id, value);
                }
                Ok(())
            }
            NodeKind::Reward { value: id, .. } => {
                let value = value(*id, parcel.first().ok_or_else(absent)?, pass)?;
                pass.env.values.insert(*id, value);
                Ok(())
            }
            NodeKind::Train(train) => {
                let numbers = Vec::<f64>::try_from(parcel.first().ok_or_else(absent)?)?;
                pass.report_training(graph, train, &numbers);
                Ok(())
            }
            _ => Err(Fault::new(format!(
                "`{}` is computed where it is read",
                node.name
            ))),
        }
    }
}

fn absent() -> Fault {
    Fault::new("a result is sent before it is there")
}

/// Responses on their way: their lengths with how each ended, i64 `[responses]`, their tokens, i64 `[tokens]`, the
/// log-probabilities of these, and their episodes.
pub fn responses(
    tokens: &[Vec<u32>],
    finished: &[bool],
    logp: Tensor,
    episodes: &[Episode],
) -> Result<Parcel> {
    let lengths = tokens.iter().zip(finished);
    let lengths = lengths.map(|(own, finished)| 2 * own.len() as i64 + i64::from(*finished));
    let tokens = tokens.iter().flatten().map(|t| i64::from(*t));
    Ok(vec![
        Tensor::f_from_slice(&lengths.collect::<Vec<_>>())?,
        Tensor::f_from_slice(&tokens.collect::<Vec<_>>())?,
        logp,
        packed(episodes)?,
    ])
}

impl Drawn {
    /// Reads what [`responses`] gives.
    pub fn of(
        rollout: RolloutId,
        (asked, prompts): Prompts,
        group: usize,
        parcel: &Parcel,
        tokenizer: &Tokens,
    ) -> Result<Drawn> {
        let [lengths, tokens, logp, episodes] = &parcel[..] else {
            return Err(absent());
        };
        let lengths = Vec::<i64>::try_from(lengths)?;
        let tokens = Vec::<i64>::try_from(tokens)?;
        let mut rest = tokens.as_slice();
        let mut responses: Vec<Vec<u32>> = vec![];
        for length in &lengths {
            let (own, after) = rest.split_at((*length / 2) as usize);
            responses.push(own.iter().map(|t| *t as u32).collect());
            rest = after;
        }
        let episodes: Vec<Episode> = unpacked(episodes)?;
        let all: Vec<usize> = (0..responses.len()).collect();
        let env_tokens = episodes
            .iter()
            .map(|episode| episode.env_tokens.clone())
            .collect();
        let mut rows = TokenBatch {
            prompts,
            group,
            responses,
            env_tokens,
        };
        if !episodes.is_empty() {
            // Each has its own prompt, which is shared again where a group's are alike.
            let prompts = episodes
                .iter()
                .map(|episode| episode.prompt.as_slice().into())
                .collect();
            rows = TokenBatch {
                prompts,
                group: 1,
                ..rows
            }
            .select_responses(&all, group);
        }
        let last_turn = |r: usize| {
            &rows.responses[r][rows
                .env_tokens(r)
                .last()
                .map_or(0, |env_tokens| env_tokens.before)..]
        };
        let is_finished = |r: usize| {
            episodes
                .get(r)
                .map_or(lengths[r] % 2 == 1, |episode| episode.end == End::Done)
        };
        let chat = |r: usize| match episodes.get(r) {
            Some(episode) => asked[r / group].chat().extended(&episode.opening),
            None => asked[r / group].chat(),
        };
        Ok(Drawn {
            rollout,
            texts: all
                .iter()
                .map(|r| Arc::from(tokenizer.decode(last_turn(*r))))
                .collect(),
            logp: logp.shallow_clone(),
            finished: all.iter().copied().map(is_finished).collect(),
            asked: all.iter().copied().map(chat).collect(),
            rows,
            episodes,
        })
    }
}
