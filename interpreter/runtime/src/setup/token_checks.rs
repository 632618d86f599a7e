//! Checks that a model can read a rollout's tokens.

use std::sync::Arc;

use rlhf_graph::diag::Code;
use rlhf_graph::{Forward, ModelId, NodeKind, RolloutId};

use super::Setup;
use crate::fault::{Fault, Result};

impl Setup<'_> {
    /// M120 unless the tokens of a rollout mean the same to a model. Each pair is compared once, which takes a tenth of a second.
    pub fn check_vocabulary(&self, model: ModelId, rollout: RolloutId) -> Result<()> {
        let graph = self.graph;
        let Some(&(NodeKind::Generate { model: source, .. } | NodeKind::Answer { model: source, .. })) =
            graph.maker(rollout)
        else {
            return Ok(());
        };

        let reader = self.tokenizer(model);
        let writer = self.tokenizer(source);
        let compare = || Arc::ptr_eq(reader, writer) || reader.reads_tokens_of(writer);
        if *self.shared_vocabularies.borrow_mut().entry((model, source)).or_insert_with(compare) {
            return Ok(());
        }

        let [name, source] = [model, source].map(|id| &graph.model(id).name);
        let rollout = &graph.rollout(rollout).name;
        let message = format!("`{name}` uses a different tokenizer from `{source}`, whose tokens `{rollout}` holds");
        Err(Fault::code(Code::TokenizerMismatch, message)
            .help("use checkpoints that share a tokenizer for both models"))
    }

    /// [`Setup::check_vocabulary`] for prefixes and forward calls.
    pub fn check_vocabularies(&self) -> Result<()> {
        let dag = &self.graph.dag;
        for node in dag.order().map(|id| dag.node(id)) {
            self.check_roles(&node.kind).map_err(|fault| fault.at(node.span))?;
            if let NodeKind::Generate { model, start, .. } = &node.kind
                && let Some(source) = start.source()
            {
                self.check_vocabulary(*model, source).map_err(|fault| fault.at(node.span))?;
            }
        }

        for forward in dag.order().flat_map(|id| dag.node(id).kind.forwards()) {
            if self.rendering_rule(forward).is_none() {
                self.check_vocabulary(forward.model, forward.rollout).map_err(|fault| fault.at(forward.span))?;
            }
        }
        Ok(())
    }

    /// M120 unless the models of an agent's roles tokenize and render its requests alike.
    fn check_roles(&self, kind: &NodeKind) -> Result<()> {
        let NodeKind::Generate { model, rollout, .. } = *kind else {
            return Ok(());
        };
        for other in kind.other_models() {
            self.check_vocabulary(other, rollout)?;
            if self.tokenizer(other).template() != self.tokenizer(model).template() {
                let [a, b] = [model, other].map(|id| &self.graph.model(id).name);
                let fault = Fault::code(
                    Code::TokenizerMismatch,
                    format!("`{a}` and `{b}` answer one agent, and have different chat templates"),
                );
                return Err(fault.help("give both the same `template:`"));
            }
        }
        Ok(())
    }

    /// Refuses responses that the scoring model cannot read: too long, or with tokens beyond its vocabulary. The longest has
    /// `length` tokens with its prompt, and `largest` is the largest token id.
    pub fn check_readable(&self, forward: &Forward, length: usize, largest: Option<u32>) -> Result<()> {
        let index = forward.model.0 as usize;
        let name = &self.graph.models[index].name;
        let config = &self.configs[index];

        if length > config.positions {
            return Err(Fault::code(
                Code::ContextOverflow,
                format!("prompt + response of {length} tokens exceeds `{name}`'s {} positions", config.positions),
            )
            .at(forward.span)
            .help("lower the limit of the response axis, or leave out longer prompts"));
        }

        if let Some(token) = largest.filter(|t| *t as usize >= config.vocab) {
            return Err(Fault::new(format!(
                "token {token} is outside `{name}`'s vocabulary of {}; its tokenizer does not match its weights",
                config.vocab
            ))
            .at(forward.span));
        }
        Ok(())
    }
}
