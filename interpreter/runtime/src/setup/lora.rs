//! The tokens whose rows a `lora:` trains: those that it lists, and an untrained end token, without which the model cannot stop.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use rlhf_checkpoint::adapter::Adapter;
use rlhf_checkpoint::continuation::Continuation;
use rlhf_checkpoint::targets::{Table, Targets, token_id};
use rlhf_graph::diag::Code;
use rlhf_graph::{Init, Lora, ModelId, NodeId, NodeKind, Scope};
use rlhf_plan::job::{Event, Job};

use super::{Setup, adapter, continuation};
use crate::events;
use crate::fault::{Fault, Result};
use crate::model::{Checkpoint, HeadKind, LoraConfig};

impl Setup<'_> {
    /// A model's `lora:` with its tokens resolved to ids. If it continues an adapter, that adapter's trained tokens are
    /// included, and so are the [`Setup::added_tokens`].
    pub fn lora_config(&self, id: ModelId, lora: &Lora) -> Result<LoraConfig> {
        let declared = self.graph.model(id);

        let mut tokens = BTreeSet::new();
        for token in &lora.tokens {
            let resolved = token_id(token, self.tokenizer(id).id_of(token), self.config(id), &declared.name);
            tokens.insert(resolved.map_err(|error| Fault::from(error).at(declared.span))?);
        }
        tokens.extend(&self.continued_tokens[id.0 as usize]);
        tokens.extend(self.added_tokens.get().and_then(|added| added.get(&declared.name)).into_iter().flatten());

        Ok(LoraConfig {
            rank: lora.rank,
            alpha: lora.alpha,
            targets: lora.targets.clone(),
            tokens: Vec::from_iter(tokens),
        })
    }

    /// Chooses the [`Setup::added_tokens`], and says so. A model that continues from a resume state keeps those that are
    /// `stored` there, since its tensors have no other rows. `plain_calls` are the calls whose prompts use no chat template.
    pub fn choose_added_tokens(
        &self,
        stored: &BTreeMap<String, Vec<u32>>,
        plain_calls: &[NodeId],
    ) -> BTreeMap<String, Vec<u32>> {
        let mut added = BTreeMap::new();
        for (id, model) in (0..).map(ModelId).zip(&self.graph.models) {
            let name = &model.name;
            // A checkpoint that cannot be read fails on all ranks when it is loaded, with the better message.
            let mut tokens = self.untrained_tokens(id, plain_calls).unwrap_or_default();
            let texts = tokens.iter().filter_map(|token| self.tokenizer(id).text_of(*token));
            let texts = Vec::from_iter(texts.map(|text| format!("`{text}`"))).join(", ");

            if self.inherits(name) {
                let kept = stored.get(name).cloned().unwrap_or_default();
                if kept.is_empty() && !tokens.is_empty() {
                    let message =
                        format!("`{name}` cannot learn to stop: the rows of {texts} are untrained and frozen");
                    let help =
                        "its saved state has no such rows; a new run trains them, also with this run as its `base=`";
                    self.warn(Fault::code(Code::UntrainedEndToken, message).help(help).at(model.span));
                }
                tokens = kept;
            } else if !tokens.is_empty() {
                let text = format!("lora  `{name}` also trains the rows of {texts}: its base has not learnt to stop");
                events::emit(Event::Note { text });
            }
            if !tokens.is_empty() {
                added.insert(name.clone(), tokens);
            }
        }
        added
    }

    /// The untrained tokens of a model's chat template that its `lora:` leaves frozen, if its end token is among them.
    ///
    /// A token counts as untrained if its row of the LM head is almost equal to the rows of other tokens. While the
    /// head is frozen, no hidden state can favour it over those.
    fn untrained_tokens(&self, id: ModelId, plain_calls: &[NodeId]) -> Result<Vec<u32>> {
        let declared = self.graph.model(id);
        let shape = self.model_shape(id);
        let has_frozen_head =
            |lora: &&Lora| shape.head == HeadKind::Language && !Targets(&lora.targets).adapts(Table::Head, &shape);
        let Some(lora) = declared.lora.as_ref().filter(has_frozen_head) else {
            return Ok(vec![]);
        };
        if !self.graph.changes(id) || declared.init != Init::Checkpoint || declared.kind.checkpoint().is_none() {
            return Ok(vec![]);
        }

        let tokenizer = self.tokenizer(id);
        let ends = self.end_tokens(id, plain_calls);
        let trained = self.lora_config(id, lora)?.tokens;
        let candidates = BTreeSet::from_iter(tokenizer.template_tokens().into_iter().chain(ends.iter().copied()));
        let frozen = Vec::from_iter(candidates.into_iter().filter(|token| !trained.contains(token)));

        let checkpoint = Checkpoint::open(Path::new(&self.job.checkpoints[id.0 as usize]), adapter(self.job, id))?;
        let equal_rows = checkpoint.equal_head_rows(&frozen)?;
        let untrained = frozen.into_iter().zip(equal_rows).filter(|(_, equal)| *equal > 0).map(|(token, _)| token);
        let untrained = Vec::from_iter(untrained);
        Ok(if untrained.iter().any(|token| ends.contains(token)) { untrained } else { vec![] })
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
