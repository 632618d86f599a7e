//! M133: an episode's reward on its last token, added to the rewards of its turns.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, Member, NodeKind, Op, RolloutId};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    // For each expression, the rewards among its terms. Operands precede their users.
    let mut terms: Vec<Vec<(RolloutId, Member)>> = Vec::with_capacity(graph.exprs.len());
    for (i, expr) in graph.exprs.iter().enumerate() {
        let rewards_in = |e: &ExprRef| terms.get(e.0 as usize).cloned().unwrap_or_default();
        let mut rewards = match expr.op {
            Op::Value(v) => match analysis.producers.get(&v).map(|id| &graph.dag.node(*id).kind) {
                Some(NodeKind::Map { expr, .. }) => rewards_in(expr),
                _ => Vec::from_iter(analysis.member(v).filter(|(_, member)| member.is_reward())),
            },
            Op::Binary(Binary::Add) => expr.args.iter().flat_map(rewards_in).collect(),
            Op::Binary(Binary::Sub) | Op::AtLast(_) | Op::Restrict(_) => rewards_in(&expr.args[0]),
            _ => vec![],
        };

        // After sorting, two kinds of reward from one rollout are neighbours.
        rewards.sort_by_key(|(rollout, member)| (*rollout, *member == Member::Reward));
        rewards.dedup();
        if let Some(pair) = rewards.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            let name = &graph.rollout(pair[0].0).name;
            let message = format!("`{name}.reward` is the sum of `{name}.turn_reward`, so this counts it twice");
            let diagnostic = Diagnostic::warning(Code::RewardTwice, analysis.program_span(ExprRef(i as u32)), message);
            return vec![diagnostic.help(format!("use `{name}.turn_reward` alone; it includes the final reward"))];
        }
        terms.push(rewards);
    }
    vec![]
}
