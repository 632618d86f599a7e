//! Integration tests of `rlhf-shipped`.

mod programs;
