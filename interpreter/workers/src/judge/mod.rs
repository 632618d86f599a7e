//! LLM judges: requests to a chat-completions API, and the verdict in an answer.

mod client;
mod verdict;

pub(crate) use client::{JudgeClient, TRIES};
