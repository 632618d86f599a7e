//! The tokens whose rows a `lora:` trains, and R421 for an end token that needs to be among them.

use std::collections::BTreeSet;

use rlhf_checkpoint::adapter::Adapter;
use rlhf_checkpoint::continuation::Continuation;
use rlhf_checkpoint::targets::{Table, Targets, token_id};
use rlhf_graph::diag::Code;
use rlhf_graph::display::number::count;
use rlhf_graph::{Lora, ModelId, NodeId, NodeKind, Scope};
use rlhf_plan::job::Job;

use super::{Setup, continuation};
use crate::fault::{Fault, Result};
use crate::model::{Checkpoint, HeadKind, LoraConfig};

impl Setup<'_> {
    /// A model's `lora:` with its tokens resolved to ids. If it continues an adapter, that adapter's trained tokens are
    /// included.
    pub fn lora_config(&self, id: ModelId, lora: &Lora) -> Result<LoraConfig> {
        let declared = self.graph.model(id);

        let mut tokens = BTreeSet::new();
        for token in &lora.tokens {
            let resolved = token_id(token, self.tokenizer(id).id_of(token), self.config(id), &declared.name);
            tokens.insert(resolved.map_err(|error| Fault::from(error).at(declared.span))?);
        }
        tokens.extend(&self.continued_tokens[id.0 as usize]);

        Ok(LoraConfig {
            rank: lora.rank,
            alpha: lora.alpha,
            targets: lora.targets.clone(),
            tokens: Vec::from_iter(tokens),
        })
    }

    /// R421 if LoRA cannot teach a model the token that ends its responses.
    ///
    /// A token counts as untrained if its row of the LM head is almost equal to the rows of other tokens. While the
    /// head is frozen, no hidden state can favour it over those. `plain_calls` are the calls whose prompts use no chat
    /// template.
    pub(super) fn untrained_end(
        &self,
        id: ModelId,
        checkpoint: &Checkpoint,
        plain_calls: &[NodeId],
    ) -> Result<Option<Fault>> {
        let declared = self.graph.model(id);
        let shape = self.model_shape(id);
        let has_frozen_head =
            |lora: &&Lora| shape.head == HeadKind::Language && !Targets(&lora.targets).adapts(Table::Head, &shape);
        let Some(lora) = declared.lora.as_ref().filter(has_frozen_head) else {
            return Ok(None);
        };
        if !self.graph.changes(id) {
            return Ok(None);
        }

        let tokenizer = self.tokenizer(id);
        let ends = self.end_tokens(id, plain_calls);
        let trained = self.lora_config(id, lora)?.tokens;
        let candidates = BTreeSet::from_iter(tokenizer.template_tokens().into_iter().chain(ends.iter().copied()));
        let frozen = Vec::from_iter(candidates.into_iter().filter(|token| !trained.contains(token)));

        let equal_rows = checkpoint.equal_head_rows(&frozen)?;
        let untrained = Vec::from_iter(frozen.into_iter().zip(equal_rows).filter(|(_, equal)| *equal > 0));
        let Some(&(end, equal)) = untrained.iter().find(|(token, _)| ends.contains(token)) else {
            return Ok(None);
        };

        let name = &declared.name;
        let end = tokenizer.text_of(end).unwrap_or_default();
        let texts = untrained.iter().filter_map(|(token, _)| tokenizer.text_of(*token));
        let advised = serde_json::Value::from_iter(lora.tokens.iter().cloned().chain(texts));
        let message = format!(
            "`{name}` cannot learn to stop: its end token `{end}` is untrained, and LoRA leaves the LM head frozen"
        );
        let help = format!(
            "the head has almost the same row for {}; train that row too with `{name}.lora.tokens='{advised}'`",
            count(equal, "other token")
        );
        Ok(Some(Fault::code(Code::UntrainedEndToken, message).help(help)))
    }

    /// The tokens that end the step's responses, in a model's tokenizer.
    fn end_tokens(&self, id: ModelId, plain_calls: &[NodeId]) -> BTreeSet<u32> {
        let tokenizer = self.tokenizer(id);
        let ends = self.graph.order(Scope::Step).into_iter().filter_map(|call| {
            let (NodeKind::Generate { chat, .. } | NodeKind::Answer { chat, .. }) = self.graph.dag.node(call).kind
            else {
                return None;
            };
            if chat && !plain_calls.contains(&call) { tokenizer.end_of_turn() } else { tokenizer.end_of_text() }
        });
        ends.map(|end| end.id).collect()
    }
}

/// For each model, the tokens with trained rows in the adapter that it continues.
pub(super) fn continued_tokens(job: &Job) -> Result<Vec<Vec<u32>>> {
    let of_model = |id| match continuation(job, id)? {
        Some((dir, Continuation::Continued)) => Ok(Adapter::load(dir)?.tokens().collect()),
        _ => Ok(vec![]),
    };
    (0..job.graph.models.len() as u32).map(ModelId).map(of_model).collect()
}
