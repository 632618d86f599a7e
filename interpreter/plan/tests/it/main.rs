//! Integration tests of `rlhf-plan`.

mod jobs;
mod lists;
mod measured;
mod published;
mod reallocate;
mod scale;
mod search;
mod search_properties;
