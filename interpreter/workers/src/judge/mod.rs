//! LLM judges: requests to a chat-completions API, and the verdict in an answer.

pub(crate) mod grade;
pub(crate) mod verdict;
