//! Describes dense MLPs and MoE layers.

use super::builder::{Builder, Split};
use super::{ActivationOp, ExpertStack, MlpOp, MoeOp, Output, Replication};
use crate::adapter::STACKED;
use crate::names::{ExpertNames, MlpNames};
use crate::routing::Routing;
use crate::shard::ShardIndex;

pub(super) fn dense(b: &mut Builder) -> Output {
    let (config, tp) = (b.config, b.shard.tp);
    let (names, width) = (&config.family.names.mlp, config.intermediate);
    Output::Mlp(mlp(b, names, "", tp, width, config.mlp_bias))
}

pub(super) fn moe(b: &mut Builder, routing: &Routing, names: &ExpertNames) -> Output {
    let projections = MlpNames::Gated(names.projections);
    let mut moe = b.moe(routing, names.router, false, |b, shard, local| {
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
    /// Declares an MoE's router. `experts` declares the local experts, given the shard of their width and their numbers.
    pub fn moe(
        &mut self,
        routing: &Routing,
        router: &str,
        has_bias: bool,
        experts: impl FnOnce(&mut Self, ShardIndex, &std::ops::Range<usize>) -> MlpOp,
    ) -> MoeOp {
        let [of_experts, of_width] = self.shard.expert_shards();
        let local = of_experts.of(routing.experts);
        let logits = [self.replicated(routing.experts, Replication::Replicated)];
        MoeOp {
            layer: routing.layers[..self.index].iter().filter(|is_moe| **is_moe).count(),
            router: routing.rule(),
            logits: self.column_parallel(&[(router, &logits)], self.config.hidden, has_bias),
            selection_bias: routing.biases[self.index].clone(),
            experts: experts(self, of_width, &local),
            local,
            shared: None,
        }
    }
}

/// Declares an MLP whose `width` the ranks of `shard` divide. Its modules' names follow `prefix`.
fn mlp(b: &mut Builder, names: &MlpNames, prefix: &str, shard: ShardIndex, width: usize, has_bias: bool) -> MlpOp {
    let both = [(); 2].map(|()| Split::of(shard, width, 1));
    let one = &both[..1];
    let (up, down) = match *names {
        MlpNames::Gated([gate, up, down]) => (vec![(gate, one), (up, one)], down),
        MlpNames::FusedGated([gate_up, down]) => (vec![(gate_up, &both[..])], down),
        MlpNames::Plain([up, down]) => (vec![(up, one)], down),
    };
    let names: Vec<String> = up.iter().map(|(name, _)| format!("{prefix}{name}")).collect();
    let modules: Vec<_> = names.iter().zip(&up).map(|(name, (_, rows))| (name.as_str(), *rows)).collect();
    MlpOp {
        up: b.column_parallel(&modules, b.config.hidden, has_bias),
        activation: ActivationOp::Fused(b.config.gate),
        width: both[0].local.len(),
        down: b.row_parallel(&format!("{prefix}{down}"), shard, &both[0], has_bias),
    }
}
