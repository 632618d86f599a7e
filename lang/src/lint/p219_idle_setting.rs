//! P219: a setting that does nothing for its call.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{NodeKind, Placed, Setting};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    // The lines may be written for the calls of the removed step.
    if analysis.graph.only_evaluates() {
        return vec![];
    }
    let dag = &analysis.graph.dag;
    let kind = |call: &Placed| {
        let mut nodes = dag.order().map(|id| dag.node(id));
        nodes.find(|n| n.name == call.name).map(|n| &n.kind)
    };
    let calls = analysis.placed().filter_map(|call| Some((call, kind(call)?)));
    let diagnostics = calls.flat_map(|(call, kind)| {
        let settings = call.settings.iter();
        settings.filter_map(move |(name, value)| idle(call, kind, name, value))
    });
    diagnostics.collect()
}

/// P219 with the reason, if a setting has no effect.
fn idle(call: &Placed, kind: &NodeKind, name: &str, value: &Setting) -> Option<Diagnostic> {
    if matches!(value, Setting::Bool(false) | Setting::Int(0)) || *value == Setting::Word("none".into()) {
        return None;
    }

    let trains = matches!(kind, NodeKind::Train(_));
    let samples = matches!(kind, NodeKind::Generate { .. });
    let reason = match (name, value) {
        _ if matches!(kind, NodeKind::Reward { .. }) => "a reward is called from its first device",
        ("sp", _) if call.tp == 1 => "it shards tokens among the tensor-parallel devices, and `tp` is 1",
        ("cp", _) if samples => "it applies to forward calls and training; `tp` and `pp` shard a rollout's KV cache",
        ("micro", _) if samples => "use `decode` to set how many responses are decoded together",
        ("decode", _) if !samples => "it applies to rollouts; `micro` sets the micro-batch size of other calls",
        ("recompute", _) if !trains => "only training keeps activations",
        ("zero", Setting::Int(1 | 2)) if !trains => {
            "only training has gradients and optimizer state; `zero: 3` also shards the weights"
        }
        ("zero", _) if call.dp == 1 => "it shards state among replicas, and `dp` is 1",
        ("offload", Setting::Word(word)) if word == "optimizer" && !trains => {
            "only training has optimizer state; `offload: host` moves the weights to CPU memory"
        }
        _ => return None,
    };

    let message = format!("`{name}` does nothing for `{}`", call.name);
    Some(Diagnostic::warning(Code::IdleSetting, call.at(name), message).help(reason))
}
