//! File names in a checkpoint directory, grouped by purpose.

use std::path::{Path, PathBuf};

/// The model configuration.
pub const CONFIG: &str = "config.json";

/// The defaults of generation.
pub const GENERATION: &str = "generation_config.json";

/// Unsharded weights.
pub const WEIGHTS: &str = "model.safetensors";

/// The index of a sharded checkpoint: each tensor's file.
pub const INDEX: &str = "model.safetensors.index.json";

/// A PEFT adapter's counterpart of [`CONFIG`].
pub const ADAPTER_CONFIG: &str = "adapter_config.json";

/// The weights of a PEFT adapter.
pub const ADAPTER_WEIGHTS: &str = "adapter_model.safetensors";

/// The limit of a safetensors header.
pub const MAX_HEADER_BYTES: u64 = 100_000_000;

/// Suffix of the folder in a run directory that holds the base of a model's adapters: `policy-base`.
pub const BASE_SUFFIX: &str = "-base";

/// The [`crate::adapter::Training`] of an adapter. PEFT warns of unknown keys in [`ADAPTER_CONFIG`], so it is a file of its own.
pub const ADAPTER_TRAINING: &str = "adapter_training.json";

/// The tokenizer in its fast form.
pub const TOKENIZER: &str = "tokenizer.json";

/// The folder with standard tokenizer files in a checkpoint whose own tokenizer is Python code, such as Qwen4's.
pub const COMPAT_FOLDER: &str = "tokenizer-compat";

/// The files that are read from [`COMPAT_FOLDER`].
pub const COMPAT: [&str; 8] = [
    TOKENIZER,
    "tokenizer_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "vocab.json",
    "merges.txt",
    "chat_template.jinja",
    "chat_template.json",
];

/// The tokenizer, the chat template and the stop tokens.
pub const TEXT: [&str; 6] = [
    TOKENIZER,
    "tokenizer_config.json",
    "special_tokens_map.json",
    "chat_template.jinja",
    "chat_template.json",
    GENERATION,
];

/// The settings of the image processor, in the order in which transformers looks.
pub const PROCESSOR: [&str; 2] = ["processor_config.json", "preprocessor_config.json"];

/// Files that only other tools read: slow tokenizers, converters, video preprocessors.
pub const OTHER_TOOLS: [&str; 6] = [
    "added_tokens.json",
    "vocab.json",
    "merges.txt",
    "tokenizer.model",
    "tekken.json",
    "video_preprocessor_config.json",
];

/// The files read from a checkpoint besides its weights.
pub fn without_weights() -> impl Iterator<Item = &'static str> {
    [CONFIG].into_iter().chain(TEXT).chain(PROCESSOR)
}

/// The files that training does not change; an export copies them.
pub fn untouched() -> impl Iterator<Item = &'static str> {
    TEXT.into_iter().chain(PROCESSOR).chain(OTHER_TOOLS)
}

/// Whether a folder is a revision of a repository in the hub's cache.
pub fn is_snapshot(dir: &Path) -> bool {
    dir.parent().is_some_and(|parent| parent.ends_with("snapshots"))
}

/// The blob of the hub's cache that a file of a snapshot links to. Its name is the hash of its contents.
///
/// The blob may itself be a link: huggingface_hub moves large files into a store that all repositories share, under other names.
pub fn cached_blob(file: &Path) -> Option<PathBuf> {
    // A file that exists has no cycle of links.
    let target = file.parent()?.join(file.read_link().ok().filter(|_| file.exists())?);
    let folder = target.parent()?;
    if !folder.ends_with("blobs") {
        return cached_blob(&target);
    }
    Some(folder.parent()?.canonicalize().ok()?.join("blobs").join(target.file_name()?))
}

/// The way to replace a damaged file. Deleting only a link to it would bring the same contents back.
pub fn replacement_advice(file: &Path) -> String {
    match cached_blob(file).and_then(|blob| blob.canonicalize().ok()) {
        Some(path) => format!("delete {}, and the next run with the model's id downloads it again", path.display()),
        None => "copy or download the file again".into(),
    }
}

/// The path of a checkpoint's file, which need not exist. If only [`COMPAT_FOLDER`] has a [`TOKENIZER`], the tokenizer files there
/// take precedence over those at the top level.
pub fn locate(dir: &Path, name: &str) -> PathBuf {
    let compat = dir.join(COMPAT_FOLDER);
    let uses_compat = COMPAT.contains(&name) && !dir.join(TOKENIZER).is_file() && compat.join(TOKENIZER).is_file();
    if uses_compat && compat.join(name).is_file() { compat.join(name) } else { dir.join(name) }
}

/// Whether a folder has the settings of an image processor.
pub fn has_image_processor(dir: &Path) -> bool {
    PROCESSOR.iter().any(|name| dir.join(name).is_file())
}

/// The folder of a model's tokenizer and chat template: the adapter's, if it has a tokenizer.
pub fn text_folder<'a>(checkpoint: &'a Path, adapter: Option<&'a Path>) -> &'a Path {
    adapter.filter(|dir| locate(dir, TOKENIZER).is_file()).unwrap_or(checkpoint)
}

/// The folder of a model's generation settings: that of its tokenizer, if it has any.
pub fn generation_folder<'a>(checkpoint: &'a Path, text_folder: &'a Path) -> &'a Path {
    if text_folder.join(GENERATION).is_file() { text_folder } else { checkpoint }
}
