//! M133: an episode's reward on its last token, added to the rewards of its turns.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, Member, NodeKind, Op, RolloutId};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    // For each expression, the rewards among its terms. Operands precede their users.
    let mut terms: Vec<Vec<(RolloutId, Member)>> = Vec::with_capacity(graph.exprs.len());
    for (i, expr) in graph.exprs.iter().enumerate() {
        let of = |e: &ExprRef| terms.get(e.0 as usize).cloned().unwrap_or_default();
        let mut own = match expr.op {
            Op::Value(v) => match analysis.producers.get(&v).map(|id| &graph.dag.node(*id).kind) {
                Some(NodeKind::Map { expr, .. }) => of(expr),
                _ => Vec::from_iter(analysis.member(v).filter(|(_, member)| member.is_reward())),
            },
            Op::Binary(Binary::Add) => expr.args.iter().flat_map(of).collect(),
            Op::Binary(Binary::Sub) | Op::AtLast(_) | Op::Restrict(_) => of(&expr.args[0]),
            _ => vec![],
        };
        own.sort_by_key(|(rollout, member)| (*rollout, *member == Member::Reward));
        own.dedup();
        if let Some(pair) = own.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            let name = &graph.rollout(pair[0].0).name;
            let message = format!("`{name}.reward` is the sum of `{name}.turn_reward`, so this counts it twice");
            let d = Diagnostic::warning(Code::RewardTwice, analysis.program_span(ExprRef(i as u32)), message);
            return vec![d.help(format!("use `{name}.turn_reward` alone; it includes the final reward"))];
        }
        terms.push(own);
    }
    vec![]
}
