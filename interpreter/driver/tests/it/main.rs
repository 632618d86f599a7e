//! Integration tests of `rlhf-driver`.

mod pages;
