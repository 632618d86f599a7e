//! Checks of a model with `lora:`, or with an adapter as its checkpoint.
//!
//! If its checkpoint is itself an adapter, the hint D330 says whether training continues that adapter, or merges it
//! into the base and starts a new one. The `targets:` and `tokens:` must also exist in the model.

use std::path::Path;

use rlhf_checkpoint::adapter::Adapter;
use rlhf_checkpoint::adapter::contents::AdapterContents;
use rlhf_checkpoint::architecture::SCALAR_HEAD;
use rlhf_checkpoint::continuation::Continuation;
use rlhf_checkpoint::targets::{Targets, token_id};
use rlhf_checkpoint::{Config, HeadKind, bitsandbytes};
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::graph::{Base, Init, Model, ModelKind};
use rlhf_lang::source::Span;
use rlhf_text::Tokenizer;

use rlhf_hub::{self as hub, unloadable};

/// A hint whether the adapter is continued or merged, or D315 if its weights cannot be read. `span` names the checkpoint.
pub fn check(model: &Model, span: Span, folder: &Path) -> Option<Diagnostic> {
    let name = &model.name;
    let checkpoint = model.kind.checkpoint()?;
    let lora = model.lora.as_ref()?;
    if model.init != Init::Checkpoint {
        return None;
    }
    let dir = hub::adapter(checkpoint, folder)?;

    let (message, help) = match Continuation::of(&dir, lora.rank, &lora.targets) {
        Err(error) => return Some(unloadable::diagnostic(error, span)),
        Ok(Continuation::Continued) => {
            let is_stored_in_nf4 =
                hub::local_config(checkpoint, folder).is_some_and(|base| bitsandbytes::is_nf4(&base));
            let base = match (Adapter::load(&dir).ok()?.is_on_nf4(), lora.base) {
                (_, Base::Full) if is_stored_in_nf4 => {
                    "; `bits: 4` keeps its NF4 base in less memory, with the same weights"
                }
                (_, Base::Nf4) if is_stored_in_nf4 => "",
                (true, Base::Full) => "; its base is quantized to NF4, as in its training",
                (false, Base::Nf4) => {
                    "; `bits: 4` quantizes its base, which changes its outputs unless it was trained that way"
                }
                _ => "",
            };
            (
                format!("`{name}` continues the adapter `{checkpoint}`"),
                format!("`frozen({name})` includes the adapter, and the saved adapter has the same base{base}"),
            )
        }
        Ok(Continuation::Merged(why)) => {
            let remedy = why.remedy().map(|change| format!("; with {change} it is continued instead"));
            (
                format!("the adapter `{checkpoint}` is merged into the base of `{name}`, since {why}"),
                format!(
                    "the new adapters' base is `{name}-base`, a full checkpoint that the run saves{}",
                    remedy.unwrap_or_default()
                ),
            )
        }
    };
    Some(Diagnostic::hint(Code::AdapterAsStart, span, message).help(help))
}

/// Fails if the model's checkpoint is an adapter whose tensors do not fit its base, which is in `base_dir`.
pub fn check_fit(model: &Model, base_dir: &Path, config: &Config, folder: &Path) -> rlhf_checkpoint::Result<()> {
    let Some(dir) = model.kind.checkpoint().and_then(|name| hub::adapter(name, folder)) else { return Ok(()) };
    let contents = AdapterContents::open(&dir, config)?;
    contents.check_base(base_dir, config)?;
    contents.check_head(config, head(model))
}

/// Whether a checkpoint is an adapter that brings a scalar head, or whose tensors cannot be read to tell.
pub fn may_have_scalar_head(checkpoint: &str, config: &Config, folder: &Path) -> bool {
    hub::adapter(checkpoint, folder).is_some_and(|dir| {
        AdapterContents::open(&dir, config)
            .ok()
            .is_none_or(|contents| contents.replaces(&format!("{SCALAR_HEAD}.weight")))
    })
}

/// Fails for `targets:` or `tokens:` that the model does not have.
pub fn check_options(model: &Model, config: &Config, folder: &Path) -> rlhf_checkpoint::Result<()> {
    let Some(lora) = &model.lora else { return Ok(()) };
    let mut config = config.clone();
    config.head = head(model);
    Targets(&lora.targets).check(lora.tokens.len(), &config, &model.name)?;

    if lora.tokens.is_empty() {
        return Ok(());
    }

    let checkpoint = model.kind.checkpoint();
    let tokenizer = checkpoint.and_then(|name| Tokenizer::load(&hub::local_tokenizer(name, folder)?).ok());
    let Some(tokenizer) = tokenizer else { return Ok(()) };
    lora.tokens.iter().try_for_each(|token| token_id(token, tokenizer.id_of(token), &config, &model.name).map(drop))
}

fn head(model: &Model) -> HeadKind {
    if matches!(model.kind, ModelKind::Scalar { .. }) { HeadKind::Scalar } else { HeadKind::Language }
}
