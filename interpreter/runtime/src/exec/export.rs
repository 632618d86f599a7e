//! A trained model as a Hugging Face directory: weights, the source's tokenizer, its configuration.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use rlhf_checkpoint::composite::Saved;
use rlhf_checkpoint::files;
use rlhf_inputs::{Padding, Tokens};
use rlhf_lang::graph::{Base, ModelId};
use rlhf_plan::job::Job;
use serde::Serialize;

use super::context::text_folder;
use super::export_config::{Entries, describe, stopping};
use crate::fault::{Fault, Result};
use crate::model::{Adapters, Checkpoint, HeadKind, Model};

/// Where the files beside a model's weights come from: the checkpoint that it started from.
#[derive(Clone, Copy, Debug)]
pub struct Source<'a> {
    /// Its directory.
    pub dir: &'a Path,
    /// The directory of its tokenizer; an adapter may have one of its own.
    pub text: &'a Path,
    /// The tokenizer.
    pub tokens: &'a Tokens,
}

/// Writes what transformers loads into an empty directory.
pub fn write(dir: &Path, model: &Model, source: Source) -> Result<()> {
    let mut config = object(&source.dir.join("config.json"))?;
    let has_weights = [files::WEIGHTS, files::INDEX]
        .iter()
        .any(|file| source.dir.join(file).is_file());
    let is_language = model.config.head == HeadKind::Language;
    match model.config.within {
        Some(class) if class.saved == Saved::Whole && is_language && has_weights => {
            Checkpoint::open(source.dir, None)?.save_with(model, dir)?
        }
        // transformers has no class for most of them with a scalar head, and a random model has no other parts.
        Some(class) => {
            config = class.decoder(&config.into())?;
            model.save(dir)?;
        }
        None => model.save(dir)?,
    }
    let padding = source.write_text(dir, model, &config)?;
    describe(&mut config, model, padding.as_ref());
    write_json(&dir.join("config.json"), &config)
}

/// Writes a model's adapters as PEFT loads them, into an empty directory; `base` names their checkpoint, and `held` is
/// how training held it.
pub fn write_adapter(
    dir: &Path,
    (model, adapters): (&Model, &Adapters),
    (base, held): &(String, Base),
    source: Source,
) -> Result<()> {
    adapters.save(dir, base, *held)?;
    source.write_text(dir, model, &object(&source.dir.join("config.json"))?)?;
    Ok(())
}

impl<'a> Source<'a> {
    /// That of a model of a run.
    pub fn of(job: &'a Job, model: ModelId, tokens: &'a Tokens) -> Self {
        Source {
            dir: Path::new(&job.checkpoints[model.0 as usize]),
            text: text_folder(job, model),
            tokens,
        }
    }

    /// Writes the tokenizer and what else concerns text. What remains of a checkpoint is about the source: its
    /// description, its licence, the files of other tools.
    ///
    /// Gives the padding token of a model that scores the last token of a text.
    fn write_text(self, dir: &Path, model: &Model, config: &Entries) -> Result<Option<Padding>> {
        for name in files::untouched() {
            copy(&self.text.join(name), &dir.join(name))?;
        }
        let templates = "additional_chat_templates";
        for entry in fs::read_dir(self.text.join(templates))
            .into_iter()
            .flatten()
        {
            let entry = entry?;
            fs::create_dir_all(dir.join(templates))?;
            copy(&entry.path(), &dir.join(templates).join(entry.file_name()))?;
        }
        // An adapter has no settings for generation.
        let settings = "generation_config.json";
        copy(&self.dir.join(settings), &dir.join(settings))?;
        let generation = object(&self.dir.join(settings))?;
        if let Some(stopping) = stopping(&generation, config, self.tokens.eos()) {
            write_json(&dir.join(settings), &stopping)?;
        }
        let padding = match model.config.head {
            HeadKind::Language => None,
            _ => self.tokens.padding(),
        };
        let common = Tokens::common(self.text)?;
        if let Some((tokenizer, _)) = &common {
            write_text(&dir.join("tokenizer.json"), tokenizer)?;
        }
        for name in ["tokenizer_config.json", "special_tokens_map.json"] {
            let before = object(&self.text.join(name))?;
            let mut entries = before.clone();
            if let Some(padding) = &padding {
                entries.insert("pad_token".into(), padding.text.clone().into());
            }
            if name == "tokenizer_config.json" {
                // As in config.json, it names Python files of the source.
                entries.remove("auto_map");
                if let Some((_, special)) = &common {
                    entries.insert("tokenizer_class".into(), "PreTrainedTokenizerFast".into());
                    for (token, text) in special {
                        entries.entry(token.clone()).or_insert(text.clone());
                    }
                }
            }
            let is_there = name == "tokenizer_config.json" || !before.is_empty();
            if entries != before && is_there {
                write_json(&dir.join(name), &entries)?;
            }
        }
        Ok(padding)
    }
}

/// A JSON object in a file; empty where there is no file.
fn object(path: &Path) -> Result<Entries> {
    if !path.exists() {
        return Ok(Entries::new());
    }
    let text = fs::read_to_string(path)?;
    let not_json = |e| Fault::new(format!("`{}` is not a JSON object: {e}", path.display()));
    serde_json::from_str(&text).map_err(not_json)
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    if from.is_file() {
        fs::copy(from, to)?;
        File::open(to)?.sync_all()?;
    }
    Ok(())
}

/// Refuses weights, or what else is stored like them, that are no numbers any more.
pub fn check_finite(name: &str, weights: &Model) -> Result<()> {
    if weights.is_finite() {
        Ok(())
    } else {
        Err(Fault::code(
            "R401",
            format!("the weights of `{name}` are no longer finite and are not saved"),
        ))
    }
}

/// Writes a JSON file and syncs it.
pub fn write_json(path: &Path, value: &impl Serialize) -> Result<()> {
    let text = serde_json::to_string_pretty(value).map_err(|e| Fault::new(e.to_string()))?;
    write_text(path, &text)
}

fn write_text(path: &Path, text: &str) -> Result<()> {
    let mut file = File::create(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    Ok(())
}
