//! MoE configuration: expert sizes and top-k routing.

use serde_json::Value;

use super::family::{ExpertFields, Router, SharedExpert, SigmoidRouter};
use crate::fields::Fields;
use crate::{Error, Result};

/// The MoE configuration of a model.
#[derive(Clone, Debug, PartialEq)]
pub struct Routing {
    /// Routed experts per layer.
    pub experts: usize,
    /// Experts per token.
    pub top_k: usize,
    /// Intermediate size of an expert.
    pub width: usize,
    /// Whether the top-k weights are renormalised to sum to 1.
    pub normalised: bool,
    /// Whether each layer is an MoE layer.
    pub layers: Vec<bool>,
    /// Weight of the load-balancing loss in training: a program's `balance:`, else `router_aux_loss_coef` where
    /// `output_router_logits` is true, else 0.
    pub balance: f64,
    /// The router's scoring function.
    pub scoring: Scoring,
    /// Multiplier of the top-k weights: `routed_scaling_factor`.
    pub factor: f64,
    /// Intermediate size of the shared expert; 0 without one.
    pub shared: usize,
    /// Each layer's expert selection bias (`e_score_correction_bias`); empty for zeros. It is not trained, and in bf16 it
    /// would select other experts, so it is loaded with the weights but kept here.
    pub biases: Vec<Vec<f32>>,
}

/// The top-k rule of an MoE's router. The fields are those of [`Routing`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RouterRule {
    pub experts: usize,
    pub top_k: usize,
    pub scoring: Scoring,
    pub normalised: bool,
    pub factor: f64,
}

impl Routing {
    pub(crate) fn rule(&self) -> RouterRule {
        RouterRule {
            experts: self.experts,
            top_k: self.top_k,
            scoring: self.scoring,
            normalised: self.normalised,
            factor: self.factor,
        }
    }
}

/// A router's scoring function, and the experts eligible for top-k.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scoring {
    /// Softmax; all experts are eligible.
    Softmax,
    /// Sigmoid, group-limited: of `groups` of adjacent experts, the `top_groups` with the largest top-2 sum are eligible.
    Sigmoid { groups: usize, top_groups: usize },
}

/// Parses the MoE options; `None` if the configuration has 0 experts.
pub(crate) fn read(
    family: &ExpertFields,
    fields: &Fields,
    layers: usize,
    intermediate: usize,
) -> Result<Option<Routing>> {
    let key = fields.first(family.experts.names);
    if key.and_then(|key| fields.get(key)) == Some(&Value::from(0)) {
        return Ok(None);
    }

    let experts = fields.size(&family.experts)?;
    let top_k = fields.count("num_experts_per_tok")?.unwrap_or(family.top_k);
    if top_k > experts {
        return Err(Error::new(format!("`num_experts_per_tok` is {top_k}; a layer has {experts} experts")));
    }

    let step = fields.count("decoder_sparse_step")?.unwrap_or(1);
    let dense_layers: Vec<u64> = match fields.list("mlp_only_layers")? {
        Some(list) => list.iter().filter_map(Value::as_u64).collect(),
        None => Vec::new(),
    };
    let (scoring, factor, first_moe_layer) = match family.router {
        Router::Softmax => (Scoring::Softmax, 1.0, 0),
        Router::Sigmoid(defaults) => (
            scoring(fields, &defaults, experts, top_k)?,
            fields.positive("routed_scaling_factor")?.unwrap_or(defaults.factor),
            fields.number("first_k_dense_replace")?.map_or(defaults.dense_layers, |n| n as usize),
        ),
    };

    let width = match &family.width {
        Some(size) => fields.size(size)?,
        None => intermediate,
    };
    let balance = if scoring == Scoring::Softmax && fields.bool_or("output_router_logits", false)? {
        fields.number("router_aux_loss_coef")?.unwrap_or(0.001)
    } else {
        0.0
    };

    Ok(Some(Routing {
        experts,
        top_k,
        width,
        scoring,
        factor,
        shared: match &family.shared {
            SharedExpert::Absent => 0,
            SharedExpert::Wide(size) => fields.size(size)?,
            SharedExpert::Count(count) => fields.size(count)? * width,
        },
        biases: vec![vec![]; layers],
        normalised: fields.flag(family.normalised)?,
        layers: (0..layers)
            .map(|i| i >= first_moe_layer && (i + 1) % step == 0 && !dense_layers.contains(&(i as u64)))
            .collect(),
        balance,
    }))
}

fn scoring(fields: &Fields, defaults: &SigmoidRouter, experts: usize, top_k: usize) -> Result<Scoring> {
    let groups = fields.count("n_group")?.unwrap_or(defaults.groups);
    let top_groups = fields.count("topk_group")?.unwrap_or(defaults.top_groups);
    let group_size = experts / groups;
    if !experts.is_multiple_of(groups) || group_size < 2 || top_groups > groups || top_groups * group_size < top_k {
        let message = format!(
            "{top_k} of {experts} experts cannot be chosen from {top_groups} (`topk_group`) of {groups} groups (`n_group`)"
        );
        return Err(Error::new(message));
    }
    Ok(Scoring::Sigmoid { groups, top_groups })
}
