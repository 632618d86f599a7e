//! The sizes of a model's LoRA adapters, in all and on one rank.
//!
//! A rank holds the adapters of its own layers' and experts' matrices, each whole. All adapters outside the routed experts are
//! replicated on every rank.

use rlhf_checkpoint::adapter::is_named;
use rlhf_checkpoint::families::FAMILIES;
use rlhf_checkpoint::targets::{TOKEN_ALIGNMENT, Targets};
use rlhf_graph::Lora;

use crate::estimate::memory::{product, projections};
use crate::layout::Layout;
use crate::shape::ModelShape;

/// The LoRA parameters of the fullest rank of a layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RankAdapters {
    /// Parameters that all ranks hold. Without `pp` and `ep`, the experts' are among them.
    pub replicated: u64,
    /// Parameters of the adapters of this rank's experts.
    pub experts: u64,
    /// Elements of the working copy that passes read.
    pub working: u64,
}

impl RankAdapters {
    pub fn new(shape: &ModelShape, lora: &Lora, layout: &Layout) -> RankAdapters {
        let layers = shape.passes.moe_layers.min(shape.layers.div_ceil(layout.pp as u64));
        let ranks = product(&[layers, shape.experts.div_ceil(layout.ep as u64), lora.rank as u64]);
        let [gate, up, down] = expert_targets(shape, lora).map(u64::from);
        let experts = product(&[ranks, gate + up + down, shape.hidden + shape.passes.expert_width]);
        let others = outside_experts(shape, lora);

        // Fused matrices share a block-diagonal B. Outside the experts, its zeros add about 50 %.
        let width = shape.passes.expert_width.div_ceil(width_shards(layout) as u64);
        let expert_terms = product(&[ranks, (gate + up) * (shape.hidden + 2 * width) + down * (shape.hidden + width)]);
        let working = (others.saturating_mul(3) / 2).div_ceil(layout.pp as u64).saturating_add(expert_terms);

        if layout.pp == 1 && layout.ep == 1 {
            return RankAdapters { replicated: others.saturating_add(experts), experts: 0, working };
        }
        RankAdapters { replicated: others, experts, working }
    }

    pub fn parameters(&self) -> u64 {
        self.replicated.saturating_add(self.experts)
    }

    /// The all-reduces of an update: among all ranks, the tensor-parallel ranks, and the replicas of this rank's experts.
    pub fn all_reduces(&self, layout: &Layout) -> impl Iterator<Item = AllReduce> + use<> {
        // The tensor-parallel ranks sum a message with a row for each set of experts.
        let padded = if width_shards(layout) > 1 { product(&[self.experts, layout.ep as u64]) } else { 0 };
        let all_reduces = [
            AllReduce { elements: self.replicated, ranks: layout.ranks(), stride: 1 },
            AllReduce { elements: padded, ranks: layout.tp, stride: 1 },
            AllReduce {
                elements: self.experts,
                ranks: layout.expert_dp(),
                stride: layout.tp * layout.expert_replicas(),
            },
        ];
        all_reduces.into_iter().filter(|all_reduce| all_reduce.elements > 0)
    }
}

/// An all-reduce of gradients in f32.
pub(super) struct AllReduce {
    pub elements: u64,
    pub ranks: usize,
    /// The distance between consecutive ranks of the group.
    pub stride: usize,
}

/// LoRA parameters of a whole model: rank · (in + out) for each adapted matrix.
pub fn parameters(shape: &ModelShape, lora: &Lora) -> u64 {
    RankAdapters::new(shape, lora, &Layout::default()).parameters()
}

/// A layout that shards a model's weights as `layout` shards its adapters. If experts have adapters, nearly all are theirs.
pub(super) fn sharding(shape: &ModelShape, lora: &Lora, layout: &Layout) -> Layout {
    if RankAdapters::new(shape, lora, layout).experts == 0 {
        return Layout::of(layout.ranks(), 1, 1);
    }
    let replicas = width_shards(layout);
    Layout { ep: layout.ep, ..Layout::of(layout.dp * replicas, layout.tp / replicas, layout.pp) }
}

/// The number of tensor-parallel ranks that shard the width of one expert.
fn width_shards(layout: &Layout) -> usize {
    (layout.tp / layout.ep).max(1)
}

/// Whether the gate, the up and the down projection of the routed experts are adapted. One named expert counts as all.
fn expert_targets(shape: &ModelShape, lora: &Lora) -> [bool; 3] {
    if shape.passes.moe_layers == 0 || shape.passes.has_frozen_experts {
        return [false; 3];
    }

    let targets = Targets(&lora.targets);
    // `shared_expert.up_proj` and `mlp.up_proj` name no routed expert, whose number would precede the projection.
    let may_be_routed = |target: &&String| target.rsplit('.').nth(1).is_none_or(|part| part.parse::<usize>().is_ok());
    let is_target = |name| targets.linears().filter(may_be_routed).any(|target| is_named(target, name));
    std::array::from_fn(|projection| {
        let mut spellings = FAMILIES.iter().filter_map(|family| family.names.experts.as_ref());
        targets.has_all_linear() || spellings.any(|names| is_target(names.projections[projection]))
    })
}

/// LoRA parameters outside the routed experts. A target name that Llama does not have counts as every such layer.
fn outside_experts(shape: &ModelShape, lora: &Lora) -> u64 {
    let [queries, keys] = projections(shape);
    let hidden = shape.hidden;
    let wide = match shape.experts {
        0 => shape.intermediate,
        // An MoE's dense layers, shared experts and routers count as one MLP per layer.
        _ => shape.mlps.saturating_sub(shape.passes.routed_parameters) / product(&[3, shape.layers, hidden]).max(1),
    };
    let layers = [
        ("q_proj", hidden, queries),
        ("k_proj", hidden, keys),
        ("v_proj", hidden, keys),
        ("o_proj", queries, hidden),
        ("gate_proj", hidden, wide),
        ("up_proj", hidden, wide),
        ("down_proj", wide, hidden),
    ];

    let is_known = |target: &String| layers.iter().any(|(name, ..)| target.ends_with(name));
    let targets = Targets(&lora.targets);
    let targets_every_layer = targets.has_all_linear() || !targets.linears().all(is_known);
    let attention_projections = 4;
    let widths = layers
        .iter()
        .take(if shape.passes.has_frozen_experts { attention_projections } else { layers.len() })
        .filter(|(name, ..)| targets_every_layer || lora.targets.iter().any(|t| t.ends_with(name)))
        .fold(0u64, |sum, (_, input, output)| sum.saturating_add(*input).saturating_add(*output));

    let [low_rank_tables, other_tables] = table_counts(shape, lora);
    product(&[widths, lora.rank as u64, shape.layers])
        .saturating_add(product(&[low_rank_tables, lora.rank as u64, shape.vocab + hidden]))
        .saturating_add(product(&[other_tables, lora.tokens.len() as u64, hidden]))
}

/// Of the embedding and an untied head, the number that are LoRA targets, and the number of the others.
fn table_counts(shape: &ModelShape, lora: &Lora) -> [u64; 2] {
    let tables: u64 = if shape.tied { 1 } else { 2 };
    let targets = tables.min(Targets(&lora.targets).tables().len() as u64);
    [targets, tables - targets]
}

/// Elements of the one-hot matrices by which passes add the rows of trained tokens.
pub(super) fn token_selectors(shape: &ModelShape, lora: &Lora) -> u64 {
    let [_, tables] = table_counts(shape, lora);
    product(&[tables, shape.vocab, lora.tokens.len().next_multiple_of(TOKEN_ALIGNMENT) as u64])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rank 2 on four layers of eight experts, whose matrices are 64 × 16.
    fn held(targets: &[&str], layout: &str) -> RankAdapters {
        let config = serde_json::json!({
            "model_type": "qwen3_moe", "hidden_size": 64, "num_attention_heads": 8, "num_hidden_layers": 4,
            "moe_intermediate_size": 16, "num_experts": 8, "num_experts_per_tok": 2,
        });
        let targets = targets.iter().map(|target| target.to_string()).collect();
        let lora = Lora { rank: 2, alpha: 2.0, targets, base: rlhf_graph::Base::Full, tokens: vec![] };
        RankAdapters::new(
            &ModelShape::from_config(&config).expect("a shape"),
            &lora,
            &layout.parse().expect("a layout"),
        )
    }

    #[test]
    fn expert_adapters_are_divided_by_ep_and_pp_only() {
        let experts = 4 * 8 * 3 * 2 * (64 + 16);
        let others = held(&[], "d1").parameters() - experts;
        for (layout, shards) in [("d4z3", 1), ("t4", 1), ("t4e2", 2), ("p2", 2), ("d2t2p2e4", 8)] {
            assert_eq!(held(&[], layout).parameters(), others + experts / shards, "{layout}");
        }
    }

    #[test]
    fn expert_adapters_are_counted_only_for_targets_that_name_experts() {
        assert_eq!(held(&["q_b_proj", "in_proj_qkv", "shared_expert.up_proj"], "p4").experts, 0);
        assert_eq!(held(&["q_proj", "down_proj"], "p4").experts, 8 * 2 * (64 + 16));
    }
}
