//! Responses from the data: texts with the end token, and messages that continue a chat.

use std::sync::Arc;

use rlhf_lang::graph::{AxisSize, ExprRef, Member, ModelId, Node, NodeKind, RolloutId};
use rlhf_text::{Answer, Said};
use tch::{Device, Kind, Tensor};

use super::context::Context;
use super::pass::{Drawn, Pass};
use super::rollout::{Asked, in_row};
use crate::batch::TokenBatch;
use crate::fault::{Fault, Result};
use crate::value::{Data, Value};

impl Context<'_> {
    /// Texts of the data as responses, or messages as the template writes them; cut at the limit with a
    /// warning. Gives the rollout its token axis and its members.
    pub fn answer(&mut self, node: &Node, pass: &mut Pass) -> Result<()> {
        let graph = &self.job.graph;
        let NodeKind::Answer {
            model,
            prompt,
            chat,
            text,
            rollout,
            members,
        } = &node.kind
        else {
            return Err(Fault::new("a call that answers nothing"));
        };
        let AxisSize::Ragged(max) = graph.axis(graph.rollout(*rollout).tokens).size else {
            return Err(Fault::new("a response axis is ragged"));
        };
        if let Some(earlier) = graph.continued(*prompt) {
            self.check_vocabulary(*model, earlier)?;
        }
        let asked = self.asked(*prompt, *chat, *rollout, pass)?;
        let mut made = self.answers(*model, &asked, *text, *rollout, pass)?;
        let remarks = made.iter_mut().flat_map(|answer| answer.remarks.drain(..));
        for remark in remarks.collect::<Vec<_>>() {
            self.warn_once(Fault::from(Box::new(remark)).at(node.span));
        }
        let take = |answer: &mut Answer| Arc::from(std::mem::take(&mut answer.prompt));
        let prompts: Vec<Arc<[u32]>> = made.iter_mut().map(take).collect();
        self.check_room(node, &prompts, pass)?;
        let finished: Vec<bool> = made.iter().map(|r| r.response.len() <= max).collect();
        let cut = finished.iter().filter(|whole| !**whole).count();
        if cut > 0 {
            let longest = made.iter().map(|r| r.response.len()).max().unwrap_or(0);
            let message = format!(
                "{cut} of {} texts are longer than {max} tokens and were cut",
                made.len()
            );
            self.warn_once(Fault::code("D303", message).at(node.span).help(format!("the longest has {longest} with its end token; a cut text teaches a model not to end")));
        }
        for answer in &mut made {
            answer.response.truncate(max);
            answer.assistant.truncate(max);
        }
        let assistant: Vec<bool> = made.iter().flat_map(|r| r.assistant.clone()).collect();
        let texts = made.iter().map(|r| r.text.as_str().into()).collect();
        let rows = TokenBatch {
            prompts,
            group: 1,
            responses: made.into_iter().map(|r| r.response).collect(),
            env_tokens: vec![],
        };
        let logp = Tensor::zeros([rows.tokens() as i64], (Kind::Float, Device::Cpu));
        let drawn = Drawn {
            rollout: *rollout,
            rows,
            logp,
            finished,
            texts,
            asked: asked.iter().map(Asked::chat).collect(),
            episodes: vec![],
        };
        self.bind_rollout(drawn, members, pass)?;
        for (_, id) in members.iter().filter(|(m, _)| *m == Member::Assistant) {
            let axes = graph.value(*id).ty.axes.clone();
            let value = Value::from_bool(axes, &assistant, &pass.env.shapes)?;
            pass.env.values.insert(*id, value);
        }
        Ok(())
    }

    /// The prompts of a rollout with their responses, uncut.
    fn answers(
        &self,
        model: ModelId,
        asked: &[Asked],
        text: ExprRef,
        rollout: RolloutId,
        pass: &Pass,
    ) -> Result<Vec<Answer>> {
        let tokens = &self.tokens[model.0 as usize];
        let value = self.per_prompt(text, rollout, pass)?;
        let responses: Vec<Said> = match &value.data {
            Data::Chat(chats) => chats.iter().map(Said::from).collect(),
            _ => {
                let texts = value.texts()?.iter();
                texts
                    .map(|t| Said::Text(t.as_deref().unwrap_or_default()))
                    .collect()
            }
        };
        let rows = pass.prompt_rows(&self.job.graph, rollout)?;
        let answers = asked.iter().zip(responses).enumerate();
        let answer = |(i, (asked, response)): (usize, (&Asked, Said))| {
            let of_row = |diagnostic| in_row(diagnostic, rows.get(i).unwrap_or(&i) + 1);
            let mut answer = tokens.answer(asked.said(), response).map_err(of_row)?;
            for remark in &mut answer.remarks {
                remark.message =
                    format!("row {}: {}", rows.get(i).unwrap_or(&i) + 1, remark.message);
            }
            Ok(answer)
        };
        answers.map(answer).collect()
    }
}
