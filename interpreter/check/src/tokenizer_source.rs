//! The files that a model's tokenizer is read from.

use std::path::{Path, PathBuf};

use rlhf_base::{Result, files, untrusted};
use rlhf_checkpoint::Config;
use rlhf_image::ImageLayout;
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::graph::{Graph, Model, ModelId};
use rlhf_text::{TemplateOptions, Tokenizer};
use serde::Serialize;

use crate::data_cache::Stamp;
use crate::encoder;
use crate::result_cache::stamp;

/// Bytes of a `template:`. The longest published ones have 30 kB.
const MAX_TEMPLATE_BYTES: u64 = 1 << 20;

/// A checkpoint's folder, the text of the model's `template:`, and its `image_tokens:`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct TokenizerSource {
    pub folder: PathBuf,
    /// The folder of `config.json`, which differs for an adapter.
    base: Option<PathBuf>,
    template: Option<String>,
    image_tokens: Option<usize>,
}

/// Reads a model's `template:`; `folder` is the program's. D310 if it cannot be read.
pub fn read_template(model: &Model, folder: &Path) -> Result<Option<String>> {
    if model.stored_template.is_some() {
        return Ok(model.stored_template.clone());
    }
    let Some(name) = &model.template else { return Ok(None) };

    read(name, folder).map(Some).map_err(|help| {
        let message = format!("the chat template `{name}` cannot be read");
        Box::new(Diagnostic::error(Code::NoTemplate, model.span, message).help(help))
    })
}

impl TokenizerSource {
    /// The source of a model whose files are on this machine; `folder` is the program's.
    pub fn of(graph: &Graph, model: ModelId, folder: &Path) -> Option<TokenizerSource> {
        // A model may inherit its `template:` from another, so find a model that declares it.
        let declared = graph.models.iter().find(|other| other.template.as_deref() == graph.template(model))?;
        let adapter = rlhf_hub::adapter(graph.head(model).checkpoint()?, folder);
        Some(TokenizerSource {
            folder: rlhf_hub::local_tokenizer(graph.head(model).checkpoint()?, folder)?,
            template: read_template(declared, folder).ok()?.or_else(|| rlhf_text::adapter::template(&adapter?)),
            base: rlhf_hub::local_config(graph.head(model).checkpoint()?, folder),
            image_tokens: graph.image_tokens(model),
        })
    }

    /// The tokenizer, which knows the model's context length.
    pub fn load(&self) -> Result<Tokenizer> {
        let mut tokenizer = Tokenizer::load_with(
            &self.folder,
            TemplateOptions { time: None, source: self.template.clone(), base: self.base.clone() },
        )?;
        if let Some(images) = self.images() {
            tokenizer = tokenizer.with_images(images);
        }
        Ok(match encoder::shape(&self.folder) {
            Some(shape) => tokenizer.with_context_length(shape.positions as usize),
            None => tokenizer,
        })
    }

    /// The model's rule for images, or D328; none without a readable configuration.
    pub fn images(&self) -> Option<Result<ImageLayout>> {
        let base = self.base.as_ref()?;
        Some(ImageLayout::load(&Config::load(base).ok()?, &[&self.folder, base], self.image_tokens))
    }

    /// Whether this model sets `image_tokens:`, and `other` sets another value or none.
    pub fn limits_images_unlike(&self, other: &TokenizerSource) -> bool {
        self.image_tokens.is_some() && self.image_tokens != other.image_tokens
    }

    /// The stamps of the checkpoint's files, for cache keys.
    pub fn stamps(&self) -> Vec<Stamp> {
        rlhf_checkpoint::files::without_weights()
            .map(|file| stamp(&rlhf_checkpoint::files::locate(&self.folder, file)))
            .collect()
    }
}

/// The text of a template's file, or the help text for an unreadable one.
fn read(name: &str, folder: &Path) -> std::result::Result<String, String> {
    let path = files::find(folder, name).ok_or_else(|| files::elsewhere(folder, name))?;
    if path.metadata().is_ok_and(|file| file.len() > MAX_TEMPLATE_BYTES) {
        return Err("it has over 1 MiB; `template:` names a Jinja file".into());
    }
    let text = untrusted::read(&path).map_err(|error| format!("{error}; `template:` names a Jinja file"))?;
    // Convert line ends as Python does, and drop a byte order mark, which would otherwise begin every prompt.
    Ok(text.trim_start_matches('\u{feff}').replace("\r\n", "\n"))
}
