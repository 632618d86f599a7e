//! Integration tests of `rlhf-checkpoint`.

mod defaults;
mod quantization;
mod unread;
