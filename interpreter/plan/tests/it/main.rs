//! Integration tests of `rlhf-plan`.

mod lists;
mod reallocate;
mod scale;
mod search;
mod search_properties;
