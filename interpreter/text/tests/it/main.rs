//! Integration tests of `rlhf-text`.

mod answers;
mod files;
mod template_cases;
mod templates;
mod tokens;
mod tool_calls;
