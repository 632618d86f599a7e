//! The files of a checkpoint's directory, by what they are read for.

use std::path::Path;

/// The shape of the model.
pub const CONFIG: &str = "config.json";

/// Weights in one file.
pub const WEIGHTS: &str = "model.safetensors";

/// Which of several files holds which tensor.
pub const INDEX: &str = "model.safetensors.index.json";

/// What a PEFT adapter is in place of [`CONFIG`].
pub const ADAPTER_CONFIG: &str = "adapter_config.json";

/// The weights of a PEFT adapter.
pub const ADAPTER_WEIGHTS: &str = "adapter_model.safetensors";

/// The longest header that safetensors allows, in bytes.
pub const LONGEST_HEADER: u64 = 100_000_000;

/// The end of the name of a run's folder that holds the base of a model's adapters: `policy-base`.
pub const BASE_SUFFIX: &str = "-base";

/// The [`crate::adapter::Training`] of an adapter. PEFT warns of unknown keys in [`ADAPTER_CONFIG`], so it is a file of its own.
pub const ADAPTER_TRAINING: &str = "adapter_training.json";

/// What text becomes tokens by, how a chat is written, and which tokens end a response.
pub const TEXT: [&str; 6] = [
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "chat_template.jinja",
    "chat_template.json",
    "generation_config.json",
];

/// What only other tools read: those that build a tokenizer from its vocabulary, converters, processors of pictures.
pub const OTHER_TOOLS: [&str; 8] = [
    "added_tokens.json",
    "vocab.json",
    "merges.txt",
    "tokenizer.model",
    "tekken.json",
    "preprocessor_config.json",
    "processor_config.json",
    "video_preprocessor_config.json",
];

/// All that is read of a checkpoint beside its weights.
pub fn without_weights() -> impl Iterator<Item = &'static str> {
    [CONFIG].into_iter().chain(TEXT)
}

/// What training leaves as it was: a trained model's directory has copies.
pub fn untouched() -> impl Iterator<Item = &'static str> {
    TEXT.into_iter().chain(OTHER_TOOLS)
}

/// The folder of a model's tokenizer and chat template: that of its adapter, if that has its own.
pub fn text_folder<'a>(checkpoint: &'a Path, adapter: Option<&'a Path>) -> &'a Path {
    adapter
        .filter(|dir| dir.join(TEXT[0]).is_file())
        .unwrap_or(checkpoint)
}
