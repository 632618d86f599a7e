//! The modules that the `targets:` of a `lora:` select: linear layers, the embedding and the LM head.

use crate::families::FAMILIES;
use crate::layers::Layer;
use crate::{Config, Error, HeadKind, Result};

/// PEFT's name for every linear layer except the head.
pub const ALL_LINEAR: &str = "all-linear";

/// The number of trained tokens is padded to a multiple of this in passes, so that their GEMMs are aligned.
pub const TOKEN_ALIGNMENT: usize = 8;

/// A matrix with a row per token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Table {
    Embedding,
    Head,
}

impl Table {
    pub const ALL: [Table; 2] = [Table::Embedding, Table::Head];

    /// The table that the last component of `module` names in any family, such as `wte` or `lm_head`.
    pub fn named(module: &str) -> Option<Table> {
        let last = module.rsplit('.').next()?;
        let mut known =
            FAMILIES.iter().flat_map(|family| [family.names.embed, family.names.head].into_iter().zip(Table::ALL));
        known.find_map(|(name, table)| is_named(name, last).then_some(table))
    }

    /// The tables that are parameters of a model. A tied head is the embedding.
    pub fn of(config: &Config) -> &'static [Table] {
        if config.tied || config.head == HeadKind::Scalar { &[Table::Embedding] } else { &Table::ALL }
    }

    /// The module's name in the model's family.
    pub fn module(self, config: &Config) -> &'static str {
        match self {
            Table::Embedding => config.family.names.embed,
            Table::Head => config.family.names.head,
        }
    }
}

/// The names in `targets:`.
#[derive(Clone, Copy, Debug)]
pub struct Targets<'a>(pub &'a [String]);

impl<'a> Targets<'a> {
    pub fn has_all_linear(self) -> bool {
        self.0.is_empty() || self.0.iter().any(|target| target == ALL_LINEAR)
    }

    /// The targets that name linear layers.
    pub fn linears(self) -> impl Iterator<Item = &'a String> {
        self.0.iter().filter(|target| *target != ALL_LINEAR && Table::named(target).is_none())
    }

    /// Whether a linear layer is adapted.
    pub fn selects(self, module: &str) -> bool {
        self.has_all_linear() || self.linears().any(|target| is_named(module, target))
    }

    /// The tables that are named, in the order of [`Table::ALL`].
    pub fn tables(self) -> Vec<Table> {
        let is_target = |table: &Table| self.0.iter().any(|target| Table::named(target) == Some(*table));
        Table::ALL.into_iter().filter(is_target).collect()
    }

    /// Whether a table of this model is adapted. Tied tables are adapted together.
    pub fn adapts(self, table: Table, config: &Config) -> bool {
        self.tables().iter().any(|named| *named == table || config.tied)
    }

    /// Fails for a target that `model` does not have or cannot train. With `tokens` > 0 trained token rows, also fails if
    /// every table is a target.
    pub fn check(self, tokens: usize, config: &Config, model: &str) -> Result<()> {
        let frozen = Layer::frozen_modules(config);
        if let Some(target) = self.linears().find(|target| frozen.iter().any(|name| is_named(target, name))) {
            let error =
                Error::new(format!("`{target}` of `{model}` gets no gradient, so its adapter would never train"));
            return Err(error.help(format!(
                "remove it from `targets:`; to continue an adapter that already has it, use {ALL_LINEAR}"
            )));
        }

        let known = Layer::adaptable_modules(config);
        if let Some(target) = self.linears().find(|target| !known.iter().any(|name| is_named(target, name))) {
            return Err(unknown_target(target, config, model));
        }

        if config.head == HeadKind::Scalar && self.tables().contains(&Table::Head) {
            let error = Error::new(format!("`{model}` has no LM head to adapt"));
            return Err(error.help("its scalar head is always trained: remove the head from `targets:`"));
        }
        if tokens > 0 && Table::of(config).iter().all(|table| self.adapts(*table, config)) {
            let error = Error::new(format!("`{model}` has `tokens:`, and its `targets:` adapt the rows of all tokens"));
            return Err(error.help("PEFT cannot hold both for one matrix: remove `tokens:`, or that target"));
        }
        Ok(())
    }
}

/// PEFT's matching rule: a target is a module's full name, or a suffix after a dot.
pub fn is_named(module: &str, target: &str) -> bool {
    let rest = module.strip_suffix(target);
    rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// The error for a target that selects nothing.
pub fn unknown_target(target: &str, config: &Config, model: &str) -> Error {
    let known = Layer::adaptable_modules(config).join(", ");
    Error::new(format!("`{model}` has no linear layer `{target}` to adapt"))
        .help(format!("its linear layers are {known}; other targets are {ALL_LINEAR}, embed_tokens and lm_head"))
}

/// Validates `id`, the result of looking up an entry of `tokens:` in the tokenizer.
pub fn token_id(token: &str, id: Option<u32>, config: &Config, model: &str) -> Result<u32> {
    let Some(id) = id else {
        let error = Error::new(format!("`tokens:` has `{token}`, which is not a token of `{model}`"));
        return Err(
            error.help(r#"write each token as in its tokenizer.json, such as `["<|im_start|>", "<|im_end|>"]`"#)
        );
    };

    if id as usize >= config.vocab {
        let message =
            format!("`tokens:` has `{token}`, token {id}, and the embedding of `{model}` has {} rows", config.vocab);
        return Err(
            Error::new(message).help("`model.resize_token_embeddings(len(tokenizer))` in transformers adds rows")
        );
    }
    Ok(id)
}
