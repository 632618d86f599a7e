//! Integration tests of `rlhf-reports`.

mod pages;
