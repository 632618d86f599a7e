//! Readers of the file formats: JSON Lines, JSON, CSV, Parquet and Excel workbooks.

pub(crate) mod csv;
mod csv_dialect;
mod csv_normalizer;
mod decoder_thread;
pub(crate) mod input;
pub(crate) mod json;
pub(crate) mod jsonl;
pub(crate) mod lines;
pub(crate) mod object;
pub(crate) mod parquet;
mod parquet_media;
pub(crate) mod range;
pub(crate) mod raw_json;
pub(crate) mod xlsx;
