//! Export of a trained model as a Hugging Face directory: weights, the source's tokenizer, its configuration.
//!
//! The tokenizer is saved in a form that transformers 4 and 5 read alike. If the source has its tokenizer in
//! `tokenizer-compat/`, as Qwen4 does, the saved model has those files in its main folder. A replaced chat template is
//! written to both `chat_template.jinja` and `tokenizer_config.json`. Image settings such as `max_pixels` are removed
//! from the latter, since they would override the limit of `image_tokens:` in the configuration of the image processor.
//!
//! A vision-language model keeps the source's processor files, and the tensors outside its decoder under their original
//! names. A reward model gets a padding token that ends no text, since transformers scores the last token that is not
//! padding. If it is saved as an adapter, its card shows how to set `pad_token_id`.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rlhf_checkpoint::composite::Saved;
use rlhf_checkpoint::config::Positions;
use rlhf_checkpoint::files;
use rlhf_checkpoint::generation::{Decoding, SavedSettings};
use rlhf_checkpoint::vision::processor::Processor;
use rlhf_graph::ModelId;
use rlhf_graph::diag::Code;
use rlhf_image::ImageLayout;
use rlhf_text::{Padding, Tokenizer};
use serde::Serialize;
use tch::Tensor;

use super::export_config::{Entries, describe};
use crate::fault::{Fault, Result};
use crate::model::{Checkpoint, Config, Dtype, HeadKind, Model, WeightFiles};
use crate::setup::{ScorePosition, Setup, initial_adapter, json_object, template, text_folder};

/// The checkpoint that a model started from, which provides the files beside its weights.
#[derive(Clone, Debug)]
pub struct SourceCheckpoint {
    /// The checkpoint's directory.
    dir: PathBuf,
    /// The PEFT adapter on it, which may change its vision tower.
    adapter: Option<PathBuf>,
    /// The directory of its tokenizer; an adapter may have one of its own.
    text: PathBuf,
    tokenizer: Arc<Tokenizer>,
    decoding: Decoding,
    /// The chat template that replaces the checkpoint's.
    template: Option<String>,
    /// Whether the model has read images, so that it needs its tower with any head.
    has_images: bool,
    /// The sizes of its images, if `image_tokens:` limits them.
    image_limit: Option<ImageLayout>,
    /// The position at which a scalar head is read, if that is to be recorded.
    score_position: Option<ScorePosition>,
}

/// The files of one model's directory.
pub struct Export {
    pub files: WeightFiles,
    model_config: Config,
    pub dtype: Dtype,
    source: SourceCheckpoint,
    /// Whether the other parts of a composite model, such as its vision tower, are saved with the decoder.
    has_other_parts: bool,
}

/// Writes an unsharded model into an empty directory.
pub fn write(dir: &Path, model: &Model, source: SourceCheckpoint) -> Result<()> {
    let export = Export::new(&model.config, model.dtype(), source, 1)?;
    export.files.write_all(dir, model)?;
    export.write_description(dir)
}

/// Writes a bf16 copy of the model in `saved` into an empty directory, one tensor at a time.
pub fn write_narrowed(dir: &Path, saved: &Path) -> Result<()> {
    let checkpoint = Checkpoint::open(saved, None)?;
    let source = SourceCheckpoint {
        dir: saved.into(),
        adapter: None,
        text: saved.into(),
        tokenizer: Arc::new(Tokenizer::load(saved)?),
        decoding: Decoding::default(),
        template: None,
        has_images: checkpoint.config.tower.is_ok(),
        image_limit: None,
        score_position: None,
    };

    let export = Export::new(&checkpoint.config, Dtype::Bf16, source, 1)?;
    for file in 0..export.files.sizes().len() {
        export.files.write(file, Some(dir), &|parameter| {
            finite(&parameter.name, checkpoint.whole_parameter(parameter, Dtype::Bf16)?)
        })?;
    }
    export.write_description(dir)
}

impl Export {
    /// Plans the files of a model. `model_config` describes the unsharded model, and `writers` is the number of ranks
    /// that write its weights.
    pub fn new(model_config: &Config, dtype: Dtype, source: SourceCheckpoint, writers: usize) -> Result<Export> {
        let has_weights = [files::WEIGHTS, files::INDEX].iter().any(|file| source.dir.join(file).is_file());
        // A composite model is a decoder with other parts, such as a vision tower. These are copied from the source, so
        // it must have weights. With a scalar head they are kept only if the model has read images, since transformers
        // has no class for most such models.
        let has_other_parts = model_config.composite.is_some_and(|class| class.saved == Saved::Whole)
            && (model_config.head == HeadKind::Language || source.has_images)
            && has_weights;
        let files = if has_other_parts {
            Checkpoint::open(&source.dir, source.adapter.as_deref())?.weight_files(model_config, dtype, writers)?
        } else {
            WeightFiles::new(model_config, dtype, writers)?
        };
        Ok(Export { files, model_config: model_config.clone(), dtype, source, has_other_parts })
    }

    /// Writes everything but the weights: their index, the tokenizer and `config.json`.
    pub fn write_description(&self, dir: &Path) -> Result<()> {
        self.files.write_index(dir)?;
        let mut config = self.config()?;
        let padding = self.source.write_text_files(dir, self.model_config.head, &config)?;
        describe(&mut config, (&self.model_config, self.dtype), padding.as_ref());
        config.extend(self.source.score_position.map(ScorePosition::entry));
        write_json(&dir.join(files::CONFIG), &config)
    }

    /// Writes the tokenizer, the templates and the generation settings into the directory of an adapter.
    pub fn write_adapter_text_files(&self, dir: &Path) -> Result<()> {
        let config = self.config()?;
        let padding = self.source.write_text_files(dir, self.model_config.head, &config)?;

        // PEFT scores the last token that is not the padding token of the base. Padding on the left keeps another padding
        // token out of that place. It shifts the positions, which changes nothing only if they are rotary.
        let has_other_padding = padding.is_some_and(|padding| config.get("pad_token_id") != Some(&padding.id.into()));
        if has_other_padding && matches!(self.model_config.encoding, Positions::Rotary(_)) {
            add_entry(&dir.join("tokenizer_config.json"), ("padding_side".into(), "left".into()))?;
        }

        // An adapter has no `config.json`, and PEFT warns of unknown keys in its own.
        let Some(position) = self.source.score_position else { return Ok(()) };
        add_entry(&dir.join(ScorePosition::ADAPTER_FILE), position.entry())
    }

    /// The source's `config.json`, or the decoder's part of it where that is saved alone.
    fn config(&self) -> Result<Entries> {
        let config = json_object(&self.source.dir.join(files::CONFIG))?;
        let class = if self.has_other_parts { None } else { self.model_config.composite };
        Ok(match class {
            Some(class) => class.decoder(&config.into())?,
            None => config,
        })
    }
}

impl SourceCheckpoint {
    /// The source of a model of a run.
    pub fn of(setup: &Setup, model: ModelId) -> Self {
        SourceCheckpoint {
            dir: PathBuf::from(&setup.job.checkpoints[model.0 as usize]),
            adapter: initial_adapter(setup.job, model).map(PathBuf::from),
            text: text_folder(setup.job, model).into(),
            tokenizer: setup.tokenizer(model).clone(),
            decoding: setup.decoding(model),
            template: template(setup.job, model),
            has_images: setup.reads_images(model),
            image_limit: setup.graph.image_tokens(model).and(setup.tokenizer(model).image_layout()),
            score_position: setup.score_rule(model).filter(|rule| !rule.is_assumed).map(|rule| rule.position),
        }
    }

    /// Copies the tokenizer's files, with the model's chat templates.
    fn copy_tokenizer(&self, dir: &Path) -> Result<()> {
        for name in files::untouched().filter(|name| self.template.is_none() || !name.starts_with("chat_template")) {
            copy(&files::locate(&self.text, name), &dir.join(name))?;
        }
        if !files::has_image_processor(&self.text) {
            files::PROCESSOR.iter().try_for_each(|name| copy(&self.dir.join(name), &dir.join(name)))?;
        }

        if let Some(template) = &self.template {
            return write_text(&dir.join("chat_template.jinja"), template);
        }
        let templates = "additional_chat_templates";
        for entry in fs::read_dir(self.text.join(templates)).into_iter().flatten() {
            let entry = entry?;
            fs::create_dir_all(dir.join(templates))?;
            copy(&entry.path(), &dir.join(templates).join(entry.file_name()))?;
        }
        Ok(())
    }

    /// Makes the copied processor scale images as in training.
    fn limit_processor(&self, dir: &Path) -> Result<()> {
        let Some(layout) = self.image_limit else { return Ok(()) };
        for (path, pointer) in Processor::files(dir) {
            let mut json = serde_json::Value::from(json_object(&path)?);
            if let Some(settings) = json.pointer_mut(pointer).and_then(|settings| settings.as_object_mut()) {
                layout.write_limit(settings);
                write_json(&path, &json)?;
            }
        }
        Ok(())
    }

    /// Writes the tokenizer, chat templates and generation settings. The source's other files are left out: its description, its
    /// licence, the files of other tools.
    ///
    /// Returns the padding token of a model that scores the last token of a text.
    fn write_text_files(&self, dir: &Path, head: HeadKind, config: &Entries) -> Result<Option<Padding>> {
        self.copy_tokenizer(dir)?;
        self.limit_processor(dir)?;

        let generation = files::generation_folder(&self.dir, &self.text).join(files::GENERATION);
        match SavedSettings::new(&json_object(&generation)?, config, &self.decoding).changed {
            Some(settings) => write_json(&dir.join(files::GENERATION), &settings)?,
            None => copy(&generation, &dir.join(files::GENERATION))?,
        }

        let padding = match head {
            HeadKind::Language => None,
            _ => self.tokenizer.padding(),
        };
        let portable = Tokenizer::portable_json(&self.text)?;
        if let Some((tokenizer, _)) = &portable {
            write_text(&dir.join("tokenizer.json"), tokenizer)?;
        }

        for name in ["tokenizer_config.json", "special_tokens_map.json"] {
            let original = json_object(&files::locate(&self.text, name))?;
            let mut entries = original.clone();
            if let Some(padding) = &padding {
                entries.insert("pad_token".into(), padding.text.clone().into());
            }
            if name == "tokenizer_config.json" {
                // `auto_map` names Python files of the source, which are not copied.
                entries.remove("auto_map");
                if self.has_images || self.image_limit.is_some() {
                    // These would override the processor's own files, by which the run has scaled its images.
                    entries.retain(|key, _| !Processor::SETTINGS.contains(&key.as_str()));
                }
                // transformers prefers `chat_template.jinja`, but Ollama and older versions read only this entry.
                if let Some(template) = &self.template {
                    entries.insert("chat_template".into(), template.clone().into());
                }
                if let Some((_, special)) = &portable {
                    entries.insert("tokenizer_class".into(), "PreTrainedTokenizerFast".into());
                    for (token, text) in special {
                        entries.entry(token.clone()).or_insert(text.clone());
                    }
                }
            }

            let is_wanted = name == "tokenizer_config.json" || !original.is_empty();
            if entries != original && is_wanted {
                write_json(&dir.join(name), &entries)?;
            }
        }
        Ok(padding)
    }
}

/// Sets an entry of the JSON object in a file.
fn add_entry(path: &Path, entry: (String, serde_json::Value)) -> Result<()> {
    let mut entries = json_object(path)?;
    entries.extend([entry]);
    write_json(path, &entries)
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    if from.is_file() {
        // `fs::copy` would keep a source's read-only mode, and some copies are rewritten.
        let mut file = File::create(to)?;
        std::io::copy(&mut File::open(from)?, &mut file)?;
        file.sync_all()?;
    }
    Ok(())
}

/// Refuses a tensor of the model `name` that is not finite.
pub fn finite(name: &str, tensor: Tensor) -> Result<Tensor> {
    // One pass without a temporary: a NaN becomes both the minimum and the maximum.
    let (least, largest) = tensor.aminmax(None, false);
    if [least, largest].iter().all(|x| x.double_value(&[]).is_finite()) {
        return Ok(tensor);
    }
    Err(Fault::code(Code::NotFinite, format!("the weights of `{name}` are no longer finite and are not saved")))
}

/// Writes a JSON file and syncs it.
pub fn write_json(path: &Path, value: &impl Serialize) -> Result<()> {
    let text = serde_json::to_string_pretty(value).map_err(|e| Fault::internal(format!("JSON encoding: {e}")))?;
    write_text(path, &text)
}

fn write_text(path: &Path, text: &str) -> Result<()> {
    let mut file = File::create(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    Ok(())
}
