//! Integration tests of `rlhf-formats`.

mod doctor;
