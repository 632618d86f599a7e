//! Integration tests of `rlhf-comm`.

mod gpus;
mod groups;
mod processes;
mod symmetric;
