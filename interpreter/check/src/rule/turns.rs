//! D316, D317, D321: a template's tools, replies and options, tried with made-up messages.

use std::path::Path;

use rlhf_lang::graph::{ExprRef, Graph, Op, RolloutId, TextOp};
use rlhf_text::Message;
use serde::Serialize;
use serde_json::{Map, Value};

use super::environment;
use crate::encoder::Encoder;
use crate::finding::{Finding, Subject};

/// The template features that a call needs.
#[derive(Clone, Debug, Default, Serialize)]
pub struct TemplateNeeds {
    tools: bool,
    replies: bool,
    options: Vec<String>,
}

impl TemplateNeeds {
    /// The needs of the call that makes `rollout` from `prompt`; `folder` is the program's.
    pub fn of(graph: &Graph, prompt: ExprRef, rollout: RolloutId, folder: &Path) -> TemplateNeeds {
        let env = graph.environment(rollout).map(|env| &graph.rewards[env.0 as usize]);
        let (mut expr, mut options) = (graph.expr(prompt), vec![]);
        while expr.op == Op::OnText(TextOp::Options)
            && let Op::Text(json) = &graph.expr(expr.args[1]).op
        {
            let named: Map<String, Value> = serde_json::from_str(json).unwrap_or_default();
            options.extend(named.keys().cloned());
            expr = graph.expr(expr.args[0]);
        }
        TemplateNeeds {
            tools: env.is_some_and(|env| environment::has_tools(env, folder)),
            replies: env.is_some_and(|env| env.turns > Some(1)) || expr.op == Op::OnText(TextOp::Reply),
            options,
        }
    }
}

pub fn check(encoder: &Encoder) -> Vec<Finding> {
    // D310 reports a missing template.
    let Some(template) = encoder.tokens.template() else {
        return vec![];
    };
    let needs = &encoder.call.needs;
    let refusal = match needs {
        TemplateNeeds { tools: true, .. } => encoder.tokens.call_format().err(),
        TemplateNeeds { replies: true, .. } => encoder.tokens.check_reply(&Message::new("user", "")).err(),
        _ => None,
    };
    let mut found = Vec::from_iter(refusal.map(|d| Finding::from_diagnostic(*d, Subject::Call(encoder.index))));
    let words = template.split(|c: char| !c.is_alphanumeric() && c != '_');
    for option in needs.options.iter().filter(|option| !words.clone().any(|word| word == *option)) {
        let message = format!("the chat template of `{}` never reads `{option}`", encoder.call.model);
        let near = rlhf_base::files::alike(option, words.clone());
        let help =
            near.map_or("it changes nothing, so leave it out".into(), |near| format!("a similar name in it: `{near}`"));
        found.push(Finding::warning("D321", Subject::Prompt(encoder.index), message, help));
    }
    found
}
