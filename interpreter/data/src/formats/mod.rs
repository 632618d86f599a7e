//! Readers of the file formats: JSON Lines, JSON, CSV and Parquet.

pub(crate) mod csv;
mod csv_dialect;
mod csv_normalizer;
pub(crate) mod input;
pub(crate) mod json;
pub(crate) mod jsonl;
pub(crate) mod object;
pub(crate) mod parquet;
pub(crate) mod range;
pub(crate) mod raw_json;
