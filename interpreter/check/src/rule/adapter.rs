//! D330: how a model with `lora:` starts from a checkpoint that is an adapter.

use std::path::Path;

use rlhf_checkpoint::adapter::Adapter;
use rlhf_checkpoint::continuation::Continuation;
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::{Base, Init, Model};
use rlhf_lang::source::Span;

use rlhf_hub::{self as hub, unloadable};

/// A hint whether the adapter is continued or merged, or D315 if its weights cannot be read. `span` names the checkpoint.
pub fn check(model: &Model, span: Span, folder: &Path) -> Option<Diagnostic> {
    let (name, checkpoint) = (&model.name, model.kind.checkpoint()?);
    let lora = model.lora.as_ref().filter(|_| model.init == Init::Checkpoint)?;
    let dir = hub::adapter(checkpoint, folder)?;
    let (message, help) = match Continuation::of(&dir, lora.rank, &lora.targets) {
        Err(error) => return Some(unloadable::diagnostic(error, span)),
        Ok(Continuation::Continued) => {
            let base = match (Adapter::load(&dir).ok()?.is_on_nf4(), lora.base) {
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
    Some(Diagnostic::hint("D330", span, message).help(help))
}
