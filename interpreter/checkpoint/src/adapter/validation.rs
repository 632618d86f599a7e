//! The checks that an adapter's tensors fit a model.
//!
//! `rlhf check` can check the tensors for a vision tower only after the base model's weights have been downloaded.

use std::collections::HashSet;
use std::path::Path;

use super::AdapterInit;
use super::contents::{AdapterContents, LowRank};
use crate::architecture::{SCALAR_HEAD, several_labels};
use crate::bitsandbytes::{self, QuantState};
use crate::composite::Saved;
use crate::header::{self, TensorEntry};
use crate::parameters::{WholeParameter, tower_name};
use crate::{Config, Error, HeadKind, Result, files};

const OTHER_BASE_HELP: &str =
    "`base_model_name_or_path` in adapter_config.json must name the model that it was trained on";

impl AdapterContents {
    /// Fails unless the adapter fits the format and the vision tower of the checkpoint in `dir`.
    pub fn check_base(&self, dir: &Path, config: &Config) -> Result<()> {
        if self.adapter.init != AdapterInit::Zero && bitsandbytes::is_nf4(dir) {
            return Err(self.unreadable("changed its quantized base when it was initialised".into()));
        }

        let mut changed = self.changed_parameters().filter(|name| self.is_in_tower(name)).peekable();
        if changed.peek().is_some()
            && let Some(parameters) = tower_parameters(dir, config)?
        {
            self.check_parameters(changed, &parameters)?;
        }
        Ok(())
    }

    /// Fails if the adapter changes a head that a language model does not have. A scalar model has no use for the LM head.
    pub fn check_head(&self, config: &Config, head: HeadKind) -> Result<()> {
        if head == HeadKind::Scalar {
            return Ok(());
        }
        let absent_heads = [SCALAR_HEAD].into_iter().chain(self.is_tied.then_some(config.family.names.head));
        let mut names = absent_heads.map(|module| format!("{module}.weight"));
        names.find(|name| self.changes(name) || self.replaces(name)).map_or(Ok(()), |name| Err(self.unknown(&name)))
    }

    /// The entries of a module's A and B.
    pub fn factors<'c>(&self, module: &str, change: &'c LowRank) -> Result<[&'c TensorEntry; 2]> {
        let (Some(a), Some(b)) = (&change.a, &change.b) else {
            let present = change.a.as_ref().or(change.b.as_ref());
            let present = present.map_or(module, |tensor| &tensor.name);
            return Err(self.unreadable(format!("has no pair for `{present}`")));
        };
        Ok([a, b])
    }

    /// Fails unless all `changed` names are among the `parameters`, and the tensors for those have their shapes.
    pub(super) fn check_parameters(
        &self,
        mut changed: impl Iterator<Item = String>,
        parameters: &[WholeParameter],
    ) -> Result<()> {
        let known: HashSet<&str> = parameters.iter().map(|parameter| parameter.name.as_str()).collect();
        if let Some(name) = changed.find(|name| !known.contains(name.as_str())) {
            return Err(self.unknown(&name));
        }

        for WholeParameter { name, shape, form } in parameters {
            if let Some(tensor) = self.replacements.get(name) {
                self.expect_shape(tensor, &form.shape(shape))?;
            }
            if let Some(module) = name.strip_suffix(".weight")
                && let Some(change) = self.low_rank.get(module)
            {
                self.check_module(module, change, shape)?;
            }
        }
        Ok(())
    }

    /// Checks the tensors of a module whose weight has this `shape`: `[out, in]`, and then the kernel of a convolution.
    fn check_module(&self, module: &str, change: &LowRank, shape: &[i64]) -> Result<()> {
        let [a, b] = self.factors(module, change)?;
        let (experts, parts) = change.block.map_or((1, 1), |block| (block.experts, block.parts));
        let rank = change.scale.rank as i64;
        let ranks = rank.saturating_mul(experts);
        if let Some(stored_rank) = a.shape.first().filter(|rows| **rows != ranks) {
            let stored_rank = *stored_rank as f64 / experts as f64;
            let config = files::ADAPTER_CONFIG;
            return Err(self.unreadable(format!("has rank {stored_rank} in `{}`; {config} says {rank}", a.name)));
        }

        let Some((&[rows, columns], kernel)) = shape.split_first_chunk() else {
            return Err(self.unreadable(format!("adapts `{module}`, which is not a matrix")));
        };
        let [outputs, inputs] = if change.is_embedding { [columns, rows] } else { [rows, columns] };
        let pointwise = |sizes: [i64; 2]| [sizes.to_vec(), vec![1; kernel.len()]].concat();
        self.expect_shape(a, &[&[ranks, inputs], kernel].concat())?;
        self.expect_shape(b, &pointwise([parts * outputs, ranks]))?;
        if let Some(bias) = &change.bias {
            self.expect_shape(bias, &[rows])?;
        }

        match &change.magnitude {
            Some(magnitude) if kernel.is_empty() => self.expect_shape(magnitude, &[rows]),
            Some(magnitude) => self.expect_shape(magnitude, &pointwise([1, rows])),
            None if self.adapter.is_dora => Err(self.unreadable(format!("has no magnitudes for `{module}`"))),
            None => Ok(()),
        }
    }

    /// Fails unless a tensor has this shape and a floating-point dtype.
    pub(super) fn expect_shape(&self, tensor: &TensorEntry, expected: &[i64]) -> Result<()> {
        if !tensor.is_float() {
            return Err(self.unreadable(format!("stores `{}` as {}", tensor.name, tensor.dtype)));
        }

        let is_scalar_head = || tensor.name.split('.').any(|part| part == SCALAR_HEAD);
        match (&tensor.shape[..], expected) {
            (actual, _) if actual == expected => Ok(()),
            (&[labels, _], [1, _]) if labels > 1 && is_scalar_head() => {
                Err(several_labels(&format!(" in `{}`", self.path.display()), labels as usize))
            }
            (actual, _) => {
                let error = Error::new(format!("tensor {tensor} has shape {actual:?}; its base implies {expected:?}"));
                Err(error.help(OTHER_BASE_HELP))
            }
        }
    }

    fn unknown(&self, parameter: &str) -> Error {
        let error =
            Error::new(format!("`{}` adapts `{parameter}`, which this model does not have", self.path.display()));
        error.help(if parameter.starts_with(SCALAR_HEAD) { "load it with `scalar(…)`" } else { OTHER_BASE_HELP })
    }
}

/// The parameters outside the decoder that a run keeps; `None` if the weights are not downloaded yet.
fn tower_parameters(dir: &Path, config: &Config) -> Result<Option<Vec<WholeParameter>>> {
    let Some(header) = header::of_checkpoint(dir)? else { return Ok(None) };
    let quantized = QuantState::all(&header)?;
    let composite = config.composite.filter(|class| class.saved == Saved::Whole);

    let parameters = header.into_values().filter_map(|tensor| {
        let shape = quantized.get(&tensor.name).map_or(tensor.shape, |state| state.shape.to_vec());
        Some(WholeParameter::plain(tower_name(composite, &tensor.name)?, shape))
    });
    Ok(Some(parameters.collect()))
}
