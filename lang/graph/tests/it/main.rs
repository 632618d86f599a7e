//! Integration tests of `rlhf-graph`.

mod codes;
mod markup;
mod number;
mod source;
mod staleness;
