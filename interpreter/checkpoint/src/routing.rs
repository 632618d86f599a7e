//! Mixtures of experts: their sizes, and how a router chooses.

use serde_json::Value;

use crate::family::{ExpertFields, Otherwise, Router, SharedExpert, SigmoidRouter};
use crate::fields::Fields;
use crate::{Error, Result};

/// A mixture of experts.
#[derive(Clone, Debug, PartialEq)]
pub struct Routing {
    /// Experts of a layer.
    pub experts: usize,
    /// Experts that a token goes through.
    pub chosen: usize,
    /// Width of an expert.
    pub width: usize,
    /// Whether the chosen probabilities are divided by their sum.
    pub normalised: bool,
    /// Whether each layer has experts.
    pub layers: Vec<bool>,
    /// Weight of the load-balancing loss in training: a program's `balance:`, else `router_aux_loss_coef` where
    /// `output_router_logits` is true, else 0.
    pub balance: f64,
    /// How experts are chosen.
    pub scoring: Scoring,
    /// What the shares of the chosen are multiplied by.
    pub factor: f64,
    /// Width of the expert that every token goes through; 0 without one.
    pub shared: usize,
    /// Of each layer, what is added to the scores to choose by; empty for zeros. Nothing trains them and bf16 would choose
    /// other experts, so they stand here and not among the weights, with which they are read.
    pub biases: Vec<Vec<f32>>,
}

/// The top-k rule of an MoE's router. The fields are those of [`Routing`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RouterRule {
    pub experts: usize,
    pub chosen: usize,
    pub scoring: Scoring,
    pub normalised: bool,
    pub factor: f64,
}

impl Routing {
    pub(crate) fn rule(&self) -> RouterRule {
        RouterRule {
            experts: self.experts,
            chosen: self.chosen,
            scoring: self.scoring,
            normalised: self.normalised,
            factor: self.factor,
        }
    }
}

/// How a router's logits become scores, and which experts may be chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scoring {
    /// By a softmax; any may.
    Softmax,
    /// By sigmoids. Neighbouring experts form `groups`, of which those `kept` count whose two best have the largest sum.
    Sigmoid { groups: usize, kept: usize },
}

/// The mixture of experts; none where a family that may have one says that there are 0.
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
    let chosen = fields
        .count("num_experts_per_tok")?
        .unwrap_or(family.chosen);
    if chosen > experts {
        return Err(Error::new(format!(
            "`num_experts_per_tok` is {chosen}; a layer has {experts} experts"
        )));
    }
    let step = fields.count("decoder_sparse_step")?.unwrap_or(1);
    let dense: Vec<u64> = match fields.list("mlp_only_layers")? {
        Some(list) => list.iter().filter_map(Value::as_u64).collect(),
        None => Vec::new(),
    };
    let (scoring, factor, first) = match family.router {
        Router::Softmax => (Scoring::Softmax, 1.0, 0),
        Router::Sigmoid(defaults) => (
            scoring(fields, &defaults, experts, chosen)?,
            fields
                .positive("routed_scaling_factor")?
                .unwrap_or(defaults.factor),
            fields
                .number("first_k_dense_replace")?
                .map_or(defaults.dense_layers, |n| n as usize),
        ),
    };
    let width = match &family.width {
        Some(size) => fields.size(size)?,
        None => intermediate,
    };
    let balance =
        if scoring == Scoring::Softmax && fields.is("output_router_logits", Otherwise::No)? {
            fields.number("router_aux_loss_coef")?.unwrap_or(0.001)
        } else {
            0.0
        };
    Ok(Some(Routing {
        experts,
        chosen,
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
            .map(|i| i >= first && (i + 1) % step == 0 && !dense.contains(&(i as u64)))
            .collect(),
        balance,
    }))
}

fn scoring(
    fields: &Fields,
    defaults: &SigmoidRouter,
    experts: usize,
    chosen: usize,
) -> Result<Scoring> {
    let (groups, kept) = (
        fields.count("n_group")?.unwrap_or(defaults.groups),
        fields.count("topk_group")?.unwrap_or(defaults.kept),
    );
    let each = experts / groups;
    if !experts.is_multiple_of(groups) || each < 2 || kept > groups || kept * each < chosen {
        let message = format!(
            "{chosen} of {experts} experts cannot be chosen from {kept} (`topk_group`) of {groups} groups (`n_group`)"
        );
        return Err(Error::new(message));
    }
    Ok(Scoring::Sigmoid { groups, kept })
}
