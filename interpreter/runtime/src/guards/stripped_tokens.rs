//! R418: the warning that the model writes special tokens which its rewards never see.
//!
//! Each rank looks at responses that it holds, without a collective. The driver drops repeated warnings.

use std::collections::{BTreeMap, BTreeSet};

use rlhf_graph::diag::Code;
use rlhf_graph::{Member, NodeKind, Scope};
use rlhf_text::Tokenizer;

use crate::fault::Fault;
use crate::frame::{Frame, Rollout};
use crate::rollout::Rewards;
use crate::setup::Setup;

/// Responses of a rollout that a rank looks at in an iteration.
const MAX_INSPECTED: usize = 64;

/// Warns once per rollout of the step whose text is read.
pub fn check(setup: &Setup, rewards: &Rewards, frame: &Frame) {
    let graph = setup.graph;
    let splits_thoughts =
        graph.kinds().any(|kind| matches!(kind, NodeKind::Reward { reward, .. } if rewards.asks_texts(*reward)));

    for node in graph.order(Scope::Step).into_iter().map(|id| graph.dag.node(id)) {
        let NodeKind::Generate { rollout: id, .. } = node.kind else { continue };
        let key = format!("R418 {}", node.name);
        let reads_text = graph.reads(id, Member::Text);
        let is_read = reads_text || graph.reads(id, Member::Answer);
        if !is_read || setup.has_warned(&key) {
            continue;
        }
        let Some(rollout) = frame.rollouts.get(&id) else { continue };

        let tokenizer = setup.tokenizer_of(id);
        let mut tokens = frequent_special_tokens(tokenizer, rollout);
        if splits_thoughts || !reads_text {
            // Tags such as `<think>` were used to split the answer from the thought, so do not warn of them.
            tokens.retain(|token| tokenizer.decode_with_tags(&[*token]).is_empty());
        }
        if tokens.is_empty() {
            continue;
        }

        let texts = tokens.iter().filter_map(|token| tokenizer.text_of(*token));
        let names = Vec::from_iter(texts.map(|text| format!("`{text}`"))).join(", ");
        let message = format!("special tokens are removed from `{}` before rewards read it: {names}", node.name);
        let help = "if a reward needs them, make them ordinary tokens; `rlhf explain R418` says how";
        setup.warn_once_on_rank(key, Fault::code(Code::StrippedToken, message).help(help).at(node.span));
    }
}

/// The special tokens that occur in more than a quarter of the inspected responses, and in at least two of them. BOS,
/// EOS, padding and the tokens of the chat template do not count.
fn frequent_special_tokens(tokenizer: &Tokenizer, rollout: &Rollout) -> Vec<u32> {
    let mut special = BTreeSet::from_iter(tokenizer.special().iter().filter_map(|text| tokenizer.id_of(text)));
    let delimiters = tokenizer.eos().iter().copied().chain(tokenizer.bos()).chain(tokenizer.pad());
    for token in delimiters.chain(tokenizer.template_tokens()) {
        special.remove(&token);
    }

    let responses = Vec::from_iter(rollout.own().take(MAX_INSPECTED));
    let mut counts = BTreeMap::<u32, usize>::new();
    for (_, response) in &responses {
        for token in BTreeSet::from_iter(response.last_turn().iter().filter(|token| special.contains(token))) {
            *counts.entry(*token).or_default() += 1;
        }
    }

    counts.retain(|_, count| *count > (responses.len() / 4).max(1));
    counts.into_keys().collect()
}
