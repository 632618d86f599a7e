//! `answer` on the `.chat` of episodes, and R425 for a prompt that lacks what the episodes began with.

use rlhf_graph::diag::{Code, Diagnostic, Level};
use rlhf_graph::{Elem, Member, NodeKind, Op, RolloutId};

use super::prompts::{Prompt, RolloutCall};
use crate::frame::Frame;

/// The episodes whose messages an `answer` takes as its responses.
pub fn source(call: RolloutCall) -> Option<RolloutId> {
    let graph = call.setup.graph;
    let NodeKind::Answer { text, .. } = call.node.kind else { return None };
    if graph.expr(text).ty.elem != Elem::Chat {
        return None;
    }

    // Look for a subexpression that is the `.chat` member of some rollout.
    graph.unfolded(text).into_iter().find_map(|part| {
        let Op::Value(value) = graph.expr(part).op else { return None };
        graph.kinds().find(|kind| kind.members().contains(&(Member::Chat, value)))?.rollout()
    })
}

/// R425 if a prompt is empty, or lacks the text that `reset` returned for an episode that this rank holds.
pub fn missing_prompt(call: RolloutCall, prompts: &[Prompt], frame: &Frame) -> Option<Diagnostic> {
    let graph = call.setup.graph;
    let episodes = frame.rollouts.get(&source(call)?)?;
    let name = &graph.rollout(episodes.id).name;
    let warning = |missing: &str, help: String| {
        let message = format!("`{}` has the messages of `{name}` without {missing}", call.node.name);
        Diagnostic { level: Level::Warning, ..Diagnostic::bare(Code::EpisodeWithoutPrompt, message).help(help) }
    };

    if prompts.iter().any(|prompt| prompt.chat().messages.is_empty()) {
        let help = format!("`.chat` begins after the prompt; pass both, as in `answer(chat(question), {name}.chat)`");
        return Some(warning("their prompt", help));
    }

    let indices = frame.response_indices(graph, episodes.id, &graph.rollout(call.rollout).axes()).ok()?;
    let lacks_opening = prompts.iter().zip(indices).any(|(prompt, index)| {
        let episode = episodes.held[index].as_ref().and_then(|response| response.episode.as_ref());
        episode.is_some_and(|episode| {
            !prompt.chat().messages.iter().any(|message| message.text().contains(&episode.opening))
        })
    });
    let help = format!("append it to the prompt, or score `{name}` itself, whose tokens keep their context");
    lacks_opening.then(|| warning("the text that `reset` added to their prompt", help))
}
