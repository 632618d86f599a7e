//! D316, D317, D319, D321, D325: a template's tools, replies, options and thoughts, tried with made-up messages.

use std::path::Path;

use rlhf_lang::diag::Code;
use rlhf_lang::graph::{ExprRef, Graph, Member, NodeKind, Op, RolloutId, TextOp, Thoughts};
use rlhf_text::{Message, ThoughtMarks};
use serde::Serialize;
use serde_json::{Map, Value};

use super::environment;
use crate::encoder::Encoder;
use crate::finding::{Finding, Subject};
use crate::view::Call;

/// The template features that a call needs.
#[derive(Clone, Debug, Default, Serialize)]
pub struct TemplateNeeds {
    /// Whether the call's environment has tools.
    tools: bool,
    /// Whether further messages follow a turn of the model.
    replies: bool,
    /// The names of the variables passed to the template, such as `enable_thinking`.
    options: Vec<String>,
    /// Whether the program reads `.text` of sampled responses, which includes their thoughts.
    text: bool,
    /// Whether responses must be split into thought and answer.
    answers: bool,
}

impl TemplateNeeds {
    /// The needs of the call that makes `rollout` from `prompt`; `folder` is the program's.
    pub fn of(graph: &Graph, prompt: ExprRef, rollout: RolloutId, folder: &Path) -> TemplateNeeds {
        let env = graph.environment(rollout).map(|env| &graph.rewards[env.0 as usize]);
        // Each `Options` op wraps a prompt (argument 0) with a JSON object of options (argument 1). Unwrap them all.
        let mut expr = graph.expr(prompt);
        let mut options = vec![];
        while expr.op == Op::OnText(TextOp::Options)
            && let Op::Text(json) = &graph.expr(expr.args[1]).op
        {
            let named: Map<String, Value> = serde_json::from_str(json).unwrap_or_default();
            options.extend(named.keys().cloned());
            expr = graph.expr(expr.args[0]);
        }

        let is_sampled = matches!(graph.maker(rollout), Some(NodeKind::Generate { .. }));
        TemplateNeeds {
            tools: env.is_some_and(|env| environment::has_tools(env, folder)),
            replies: env.is_some_and(|env| env.turns > Some(1)) || expr.op == Op::OnText(TextOp::Reply),
            options,
            text: is_sampled && graph.reads(rollout, Member::Text),
            answers: graph.reads(rollout, Member::Answer)
                || graph.reads(rollout, Member::Thought)
                || env.is_some_and(|env| env.options.thoughts != Some(Thoughts::Inline)),
        }
    }
}

/// Checks that the chat template supports each of the [`TemplateNeeds`] of a call.
pub fn check(encoder: &Encoder) -> Vec<Finding> {
    // D310 reports a missing template.
    let Some(template) = encoder.tokens.template() else {
        return vec![];
    };

    let needs = &encoder.call.needs;
    let refusal = match needs {
        TemplateNeeds { tools: true, .. } => {
            encoder.tokens.call_format().err().or_else(|| encoder.tokens.unlisted_tools().map(Box::new))
        }
        TemplateNeeds { replies: true, .. } => encoder.tokens.check_reply(&Message::new("user", "")).err(),
        _ => None,
    };
    let mut findings =
        Vec::from_iter(refusal.map(|diagnostic| Finding::from_diagnostic(*diagnostic, Subject::Call(encoder.index))));

    if (needs.replies || encoder.has_chat_response())
        && let Some(diagnostic) = encoder.tokens.missing_end()
    {
        findings.push(Finding::from_diagnostic(diagnostic, Subject::Call(encoder.index)));
    }
    findings.extend(unmarked_thoughts(encoder));

    let words = template.split(|c: char| !c.is_alphanumeric() && c != '_');
    for option in needs.options.iter().filter(|option| !words.clone().any(|word| word == *option)) {
        let message = format!("the chat template of `{}` never reads `{option}`", encoder.call.model);
        let similar = rlhf_base::files::alike(option, words.clone());
        let help = similar.map_or("it changes nothing, so leave it out".into(), |similar| {
            format!("a similar name in it: `{similar}`")
        });
        findings.push(Finding::warning(Code::UnknownTemplateOption, Subject::Prompt(encoder.index), message, help));
    }
    findings
}

/// D325: the template's thoughts cannot be told from its answers.
fn unmarked_thoughts(encoder: &Encoder) -> Option<Finding> {
    let Call { name, model, needs, .. } = encoder.call;
    let place = Subject::Call(encoder.index);
    if !needs.text && !needs.answers {
        return None;
    }

    match encoder.tokens.thought_marks() {
        ThoughtMarks::Unknown => {
            let message = format!(
                "the chat template of `{model}` marks thoughts in an unknown way, so they would be read as answers"
            );
            let help = "give the model another `template:`, or parse `.text` yourself, with `thoughts: inline` for an environment";
            Some(if needs.answers {
                Finding::error(Code::UnmarkedThought, place, message, help)
            } else {
                Finding::warning(Code::UnmarkedThought, place, message, help)
            })
        }
        ThoughtMarks::Channels if needs.text => {
            let message =
                format!("`{name}.text` has the thought and the answer of `{model}` without a mark between them");
            Some(Finding::warning(Code::UnmarkedThought, place, message, format!("score `{name}.answer`")))
        }
        _ => None,
    }
}
