//! Hugging Face datasets: cards, configurations and splits, by the rules of `datasets`.

mod card;
mod configuration;
pub mod dataset_files;
pub(crate) mod image_folder;
mod pattern;
mod splits;
