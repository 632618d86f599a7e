//! Integration tests of `rlhf-checkpoint`.

mod defaults;
mod layer_kinds;
mod quantization;
mod unread;
