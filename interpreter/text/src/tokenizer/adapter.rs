//! The text files of a PEFT adapter that was saved without a `tokenizer.json`, as with a slow tokenizer. Its base supplies the
//! tokenizer, and the adapter the chat template.

use std::path::Path;

use rlhf_base::{Result, failure};
use rlhf_checkpoint::files::{TOKENIZER, locate};

use super::loading::content;
use super::{Tokenizer, object, template};

/// The chat template of such an adapter; `None` if it has none, or has a `tokenizer.json`.
pub fn template(adapter: &Path) -> Option<String> {
    if locate(adapter, TOKENIZER).is_file() {
        return None;
    }
    let config = object(&adapter.join("tokenizer_config.json")).ok()?;
    Some(template::source(adapter, &config).ok()??.text)
}

/// Fails if the tokenizer of the `base` cannot stand in for the adapter's: it lacks an added token, or has another end token.
pub fn check_tokens(adapter: &Path, base: &Path) -> Result<()> {
    let config = object(&adapter.join("tokenizer_config.json"))?;
    let listed = object(&adapter.join("added_tokens.json"))?;
    let decoder = config.get("added_tokens_decoder").and_then(|tokens| tokens.as_object());
    let added = decoder.into_iter().flat_map(|tokens| tokens.values()).filter_map(content);
    let added = Vec::from_iter(added.chain(listed.keys().map(String::as_str)));
    let end = config.get("eos_token").and_then(content);
    if added.is_empty() && end.is_none() {
        return Ok(());
    }

    // Loading the base reports its own faults.
    let Ok(tokenizer) = Tokenizer::load(base) else { return Ok(()) };
    let other_end = end.filter(|end| tokenizer.end_of_text().is_some_and(|own| own.text != *end));
    let Some(token) = added.into_iter().find(|token| tokenizer.id_of(token).is_none()).or(other_end) else {
        return Ok(());
    };
    let message =
        format!("the adapter `{}` has no tokenizer.json, and that of its base differs in `{token}`", adapter.display());
    let help = "save its tokenizer in the fast form, with `AutoTokenizer.from_pretrained(dir).save_pretrained(dir)`";
    Err(Box::new(failure(message).help(help)))
}
