//! Integration tests of `rlhf-lsp`.

mod editor;
mod session;
