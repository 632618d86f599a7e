//! Integration tests of `rlhf-image`.

mod store;
mod tokens;
