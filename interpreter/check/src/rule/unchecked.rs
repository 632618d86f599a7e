//! D323: prompts, responses and conditions that a row does not determine, so that no other rule can check them. Also the
//! datasets and the code that a check leaves out.

use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::graph::show::formula;
use rlhf_lang::graph::{DataFormat, ExprRef, Graph, NodeKind, Op, RewardId, RewardSource, Scope};

use super::reward_trial::needs_rows;
use crate::Scripts;
use crate::data_cache::Files;
use crate::finding::Subject;
use crate::view::View;

/// One hint per unchecked condition, prompt or response, naming the first operand that is only known at run time.
pub fn check(graph: &Graph, view: &View) -> Vec<Diagnostic> {
    let hint = |problem: String, span, unknown| {
        let message = format!("{problem}: `{}` is only known at run time", formula(graph, unknown));
        Diagnostic::hint(Code::NotChecked, span, message)
    };

    let mut hints = Vec::from_iter(graph.loads(Scope::Step).filter_map(|(data, _, filter)| {
        let unknown = view.filters[data.0 as usize].as_ref()?.unknown()?;
        let problem = "this condition cannot be checked in full".into();
        let help = "every row that could meet it is checked as if it did";
        Some(hint(problem, graph.expr(filter?).span, unknown).help(help))
    }));

    for (index, call) in view.calls.iter().enumerate() {
        let parts = [("prompt", Subject::Prompt(index)), ("response", Subject::Response(index))];
        for ((part, subject), unknown) in parts.into_iter().zip(call.unknown) {
            let problem = format!("the {part} of `{}` is not checked", call.name);
            let help = "if it is too long or does not fit the chat template, the run reports it";
            let unknown =
                unknown.filter(|operand| !is_generated(graph, *operand) && !is_prompt_of_another_row(graph, *operand));
            hints.extend(unknown.map(|operand| hint(problem, view.span(subject), operand).help(help)));
        }
    }
    hints
}

/// One sentence for each dataset that is not read, and for each reward or environment that is not called. `graph` is that of one task,
/// and `whole` that of the run.
pub fn untried([graph, whole]: [&Graph; 2], view: &View, files: &[Option<Files>], scripts: &Scripts) -> Vec<String> {
    let unread = graph.data.iter().zip(files).filter(|(data, files)| data.format == DataFormat::Hf && files.is_none());
    let consequence = if graph.rewards.is_empty() { "" } else { "; no reward was tried on it" };
    let mut lines = Vec::from_iter(
        unread.map(|(data, _)| format!("`{}` was not read, since it is not on this machine{consequence}", data.path)),
    );
    lines.dedup();

    for (index, reward) in (0..).zip(&graph.rewards) {
        let mut calls = view.scorings.iter().filter(|call| call.reward.0 == index);
        let reason = match reward.source {
            _ if super::is_of_other_tasks([graph, whole], RewardId(index)) => continue,
            _ if reward.turns.is_some() => "only a run starts an environment",
            RewardSource::Http { .. } => "a check sends no request to a service",
            _ if *scripts == Scripts::LeaveOut => "scripts are disabled",
            // The caller has chosen these, and says so.
            _ if !scripts.allow(reward) => continue,
            _ if !calls.any(|call| needs_rows(view, call, reward)) => "it gets no column with a right answer",
            _ => continue,
        };
        lines.push(format!("`{}` was not tried, since {reason}", reward.name));
    }
    lines
}

/// Whether a text comes from a model or a pool. Nobody expects it to be checked, so it gets no hint.
fn is_generated(graph: &Graph, operand: ExprRef) -> bool {
    let mut producers = graph.unfolded(operand).into_iter().filter_map(|part| match graph.expr(part).op {
        Op::Value(value) => graph.node_of(value),
        _ => None,
    });
    producers.any(|id| match &graph.dag.node(id).kind {
        NodeKind::Load { data, .. } => graph.pool(*data).is_some(),
        kind => kind.rollout().is_some(),
    })
}

/// Whether a text is picked among the prompts of an `answer`, which are checked there.
fn is_prompt_of_another_row(graph: &Graph, operand: ExprRef) -> bool {
    let expr = graph.expr(operand);
    matches!(expr.op, Op::Pick(_))
        && graph.kinds().any(|kind| matches!(kind, NodeKind::Answer { prompt, .. } if *prompt == expr.args[0]))
}
