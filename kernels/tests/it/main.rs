//! Integration tests of `rlhf-kernels`.

mod stand_in;
