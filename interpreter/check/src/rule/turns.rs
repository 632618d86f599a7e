//! D316, D317, D321: a template's tools, replies and options, tried with made-up messages.

use std::path::Path;

use rlhf_lang::graph::{ExprRef, Graph, Op, RolloutId, TextOp};
use rlhf_text::Message;
use serde::Serialize;
use serde_json::{Map, Value};

use super::environment;
use crate::case::Case;
use crate::finding::{Finding, Subject};

/// What a call needs of a template.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Demands {
    tools: bool,
    replies: bool,
    options: Vec<String>,
}

impl Demands {
    /// Of the call that makes a rollout from a prompt; `folder` is the program's.
    pub fn of(graph: &Graph, prompt: ExprRef, rollout: RolloutId, folder: &Path) -> Demands {
        let env = graph
            .environment(rollout)
            .map(|env| &graph.rewards[env.0 as usize]);
        let (mut expr, mut options) = (graph.expr(prompt), vec![]);
        while expr.op == Op::OnText(TextOp::Options)
            && let Op::Text(json) = &graph.expr(expr.args[1]).op
        {
            let named: Map<String, Value> = serde_json::from_str(json).unwrap_or_default();
            options.extend(named.keys().cloned());
            expr = graph.expr(expr.args[0]);
        }
        Demands {
            tools: env.is_some_and(|env| environment::has_tools(env, folder)),
            replies: env.is_some_and(|env| env.turns > Some(1))
                || expr.op == Op::OnText(TextOp::Reply),
            options,
        }
    }
}

pub fn check(case: &Case) -> Vec<Finding> {
    // D310 says where there is none.
    let Some(template) = case.tokens.template() else {
        return vec![];
    };
    let demands = &case.call.demands;
    let refusal = match demands {
        Demands { tools: true, .. } => case.tokens.call_form().err(),
        Demands { replies: true, .. } => case.tokens.check_reply(&Message::new("user", "")).err(),
        _ => None,
    };
    let mut found = Vec::from_iter(refusal.map(|d| Finding::told(*d, Subject::Call(case.index))));
    let words = template.split(|c: char| !c.is_alphanumeric() && c != '_');
    for option in demands
        .options
        .iter()
        .filter(|option| !words.clone().any(|word| word == *option))
    {
        let message = format!(
            "the chat template of `{}` never reads `{option}`",
            case.call.model
        );
        let near = rlhf_base::files::alike(option, words.clone());
        let help = near.map_or("it changes nothing, so leave it out".into(), |near| {
            format!("a similar name in it: `{near}`")
        });
        found.push(Finding::warning(
            "D321",
            Subject::Prompt(case.index),
            message,
            help,
        ));
    }
    found
}
