//! Decides whether a model's `lora:` can continue training its checkpoint's adapter, for both `rlhf check` and the ranks.
//!
//! An adapter is continued if the new `lora:` can represent it exactly: the rank is large enough, and every adapted
//! module is a target. Otherwise it is merged into the base. The factors of a vision tower do not count: they stay frozen,
//! and the saved adapter repeats them.
//!
//! *Factors* are LoRA's matrices A and B. A *table* is the embedding or the LM head; an adapter trains either factors
//! for it, or the *rows* of a few tokens.

use std::path::Path;

use crate::adapter::{Adapter, AdapterInit, EXPERTS, PREFIX, ROUTER, STACKED, TOKEN_ROWS};
use crate::architecture::SCALAR_HEAD;
use crate::composite::COMPOSITES;
use crate::families::FAMILIES;
use crate::targets::{Table, Targets};
use crate::{Result, header};

/// The initialisation of a model with `lora:` from an existing adapter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Continuation {
    /// The adapter's A and B initialise the model's LoRA factors, on the same base.
    Continued,
    /// The adapter is merged into the base, and new factors are initialised.
    Merged(MergeReason),
}

/// The reason why an adapter does not fit a `lora:` and is merged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MergeReason {
    /// The adapter has this higher rank.
    Rank(usize),
    /// The adapter covers this module, which is not a target.
    Target(String),
    /// The adapter does more than add B·A to the backbone's linear layers; the text completes "it …".
    Kind(String),
}

impl Continuation {
    /// Decides for the adapter in `dir`. Reads only the safetensors header. Empty `targets` mean all linear layers.
    pub fn of(dir: &Path, rank: usize, targets: &[String]) -> Result<Continuation> {
        let adapter = Adapter::load(dir)?;
        let merge_because = |why: String| Ok(Continuation::Merged(MergeReason::Kind(why)));
        if adapter.is_dora {
            return merge_because("is DoRA".into());
        }
        if adapter.init != AdapterInit::Zero {
            return merge_because("changed its base when it was initialised".into());
        }

        let targets = Targets(targets);
        let is_target = |module: &str| targets.selects(module);
        // Only an adapter that rlhf has trained records its `lora:`.
        let trained = adapter.training.as_ref();
        let trained_targets = trained.map(|recorded| Targets(&recorded.targets));
        let has_all_targets = targets.has_all_linear()
            || trained_targets
                .is_some_and(|recorded| !recorded.has_all_linear() && recorded.linears().all(|t| is_target(t)));

        // Trained token rows can be continued on two conditions. They must not change tied tables separately, as
        // another trainer's may. And no further table may become a target, since a table cannot have both rows and
        // factors.
        let trained_tables = trained_targets.map(Targets::tables).unwrap_or_default();
        let has_all_tables = trained_tables.iter().all(|table| targets.tables().contains(table));
        let keeps_tying = trained.is_some() || adapter.tokens.iter().all(|(module, _)| module.is_none());
        let continues_rows = keeps_tying && targets.tables().iter().all(|table| trained_tables.contains(table));

        let mut max_rank = 0;
        let mut non_target = None;
        for (name, tensor) in header::of_adapter(dir)? {
            let name = name.strip_prefix(PREFIX).unwrap_or(&name);
            let is_scalar_head = name.split('.').any(|part| part == SCALAR_HEAD) && !name.contains(".lora_");
            let factor = name.split_once(".lora_A.").or(name.split_once(".lora_B."));
            let is_outside_decoder = COMPOSITES.iter().any(|class| class.is_other(name));
            let is_tower_factor = is_outside_decoder && factor.is_some() && name.ends_with(".weight");
            let is_continued_rows = name.ends_with(TOKEN_ROWS) && continues_rows;
            if is_scalar_head || is_tower_factor || is_continued_rows {
                continue;
            }

            // A factor of a table.
            if let Some(recorded) = trained
                && let Some((module, _)) = name.split_once(".lora_")
                && Table::named(module).is_some()
            {
                max_rank = max_rank.max(recorded.rank);
                if !has_all_tables {
                    non_target.get_or_insert_with(|| module.to_string());
                }
                continue;
            }

            // Any other tensor must be a factor of a linear layer of the backbone.
            let is_matrix = tensor.shape.len() == 2;
            let is_head = name.split('.').any(|part| part == SCALAR_HEAD || Table::named(part).is_some());
            let module = match factor {
                Some((module, _)) if is_matrix && !is_head => module,
                _ => return merge_because(format!("holds `{name}`")),
            };

            let parameter = adapter.parameter(module);
            let adapted = parameter.as_deref().unwrap_or(module);
            max_rank = max_rank.max(trained.map_or_else(|| adapter.scale(adapted).rank, |recorded| recorded.rank));
            let mut spellings = linear_layers(adapted).into_iter();
            if !has_all_targets && !spellings.any(|modules| modules.iter().all(|m| is_target(m))) {
                non_target.get_or_insert_with(|| adapted.to_string());
            }
        }

        if max_rank > rank {
            return Ok(Continuation::Merged(MergeReason::Rank(max_rank)));
        }
        Ok(match non_target {
            Some(module) => Continuation::Merged(MergeReason::Target(module)),
            None => Continuation::Continued,
        })
    }
}

impl MergeReason {
    /// The change to `lora:` that avoids the merge, if any.
    pub fn remedy(&self) -> Option<String> {
        match self {
            MergeReason::Rank(rank) => Some(format!("`rank: {rank}` or more")),
            MergeReason::Target(_) => Some("`targets:` that include its own".into()),
            MergeReason::Kind(_) => None,
        }
    }
}

impl std::fmt::Display for MergeReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            MergeReason::Rank(rank) => write!(f, "it has rank {rank}"),
            MergeReason::Target(module) => write!(f, "it adapts `{module}`, which is not a target"),
            MergeReason::Kind(why) => write!(f, "it {why}"),
        }
    }
}

/// The alternative spellings of an adapted module or parameter, each as a list of linear layers.
///
/// The model's family is not known here, so the names of all MoE families are tried. For example,
/// `mlp.experts.gate_up_proj` is `mlp.experts.*.gate_proj` and `mlp.experts.*.up_proj` in Qwen. `*` replaces the expert
/// index, so only a target that selects all experts matches.
fn linear_layers(adapted: &str) -> Vec<Vec<String>> {
    let adapted = adapted.strip_suffix(".weight").unwrap_or(adapted);
    let mut spellings = vec![vec![adapted.to_string()]];
    for names in FAMILIES.iter().filter_map(|family| family.names.experts.as_ref()) {
        if let Some(layer) = adapted.strip_suffix(ROUTER) {
            spellings.push(vec![format!("{layer}{}", names.router)]);
        }

        let Some((holder, stack)) = adapted.rsplit_once('.') else {
            break;
        };
        let stacked = holder.strip_suffix(EXPERTS).zip(STACKED.iter().find(|(name, _)| *name == stack));
        if let Some((layer, (_, projections))) = stacked {
            let module = |p: &usize| format!("{layer}{}*.{}", names.expert, names.projections[*p]);
            spellings.push(projections.iter().map(module).collect());
        }
    }
    spellings
}
