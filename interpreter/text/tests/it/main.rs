//! Integration tests of `rlhf-text`.

mod answers;
mod big_integers;
mod files;
mod template_cases;
mod templates;
mod tokens;
mod tool_calls;
