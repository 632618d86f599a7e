//! Describes dense MLPs and MoE layers.

use super::builder::{Builder, Split};
use super::{ActivationOp, ExpertStack, MlpOp, MoeOp, Output, Replication};
use crate::config::routing::Routing;
use crate::names::{ExpertNames, MlpNames, STACKED};
use crate::shard::ShardIndex;

pub(super) fn moe(b: &mut Builder, routing: &Routing, names: &ExpertNames) -> Output {
    let projections = MlpNames::Gated(names.projections);
    let mut moe = b.moe(routing, names.router, false, |b, shard, local| {
        // Declare the MLP of one expert, then repeat its two weights for all experts of this rank.
        let experts = mlp(b, &projections, "", shard, routing.width, false);
        for (linear, (name, _)) in [experts.up, experts.down].iter().zip(STACKED) {
            let stack = ExpertStack {
                local: local.clone(),
                count: routing.experts,
                prefix: names.expert,
                name,
                is_required: false,
            };
            b.stack(linear.weight, stack);
        }
        experts
    });

    moe.shared = names.shared.map(|prefix| {
        let expert = mlp(b, &projections, prefix, b.shard.tp, routing.shared, false);
        // Each rank's partial output gives a partial gradient of the gate.
        let logit = [b.replicated(1, Replication::Partial)];
        let gate = |name| b.column_parallel(&[(name, &logit)], b.config.hidden, false);
        (expert, names.shared_gate.map(gate))
    });
    Output::Moe(Box::new(moe))
}

impl Builder<'_> {
    /// Declares the family's dense MLP with this intermediate size.
    pub fn dense_mlp(&mut self, width: usize) -> Output {
        let config = self.config;
        Output::Mlp(mlp(self, &config.family.names.mlp, "", self.shard.tp, width, config.mlp_bias))
    }

    /// Declares an MoE without a shared expert: first the router, then the routed experts, through the callback
    /// `experts`. The callback gets this rank's shard of each expert's width, and the range of experts on this rank.
    pub fn moe(
        &mut self,
        routing: &Routing,
        router: &str,
        has_bias: bool,
        experts: impl FnOnce(&mut Self, ShardIndex, &std::ops::Range<usize>) -> MlpOp,
    ) -> MoeOp {
        let [expert_shard, width_shard] = self.shard.expert_shards();
        let local = expert_shard.of(routing.experts);
        let logits = [self.replicated(routing.experts, Replication::Replicated)];
        MoeOp {
            layer: routing.layers[..self.index].iter().filter(|is_moe| **is_moe).count(),
            router: routing.rule(),
            logits: self.column_parallel(&[(router, &logits)], self.config.hidden, has_bias),
            selection_bias: routing.biases[self.index].clone(),
            experts: experts(self, width_shard, &local),
            local,
            shared: None,
        }
    }
}

/// Declares an MLP whose `width` the ranks of `shard` divide. Its modules' names follow `prefix`.
fn mlp(b: &mut Builder, names: &MlpNames, prefix: &str, shard: ShardIndex, width: usize, has_bias: bool) -> MlpOp {
    let features = Split::of(shard, width, 1);
    let fused = [features.clone(), features.clone()];
    let single = std::slice::from_ref(&features);
    // Gate and up are computed as one linear layer. List the stored modules that it fuses, each with its output
    // features.
    let (up, down) = match *names {
        MlpNames::Gated([gate, up, down]) => (vec![(gate, single), (up, single)], down),
        MlpNames::FusedGated([gate_up, down]) => (vec![(gate_up, &fused[..])], down),
        MlpNames::Plain([up, down]) => (vec![(up, single)], down),
    };

    let names: Vec<String> = up.iter().map(|(name, _)| format!("{prefix}{name}")).collect();
    let modules: Vec<_> = names.iter().zip(&up).map(|(name, (_, rows))| (name.as_str(), *rows)).collect();
    MlpOp {
        up: b.column_parallel(&modules, b.config.hidden, has_bias),
        activation: ActivationOp::Fused(b.config.gate),
        width: features.local.len(),
        down: b.row_parallel(&format!("{prefix}{down}"), shard, &features, has_bias),
    }
}
