//! Integration tests of `rlhf-workers`.

mod common;
mod giving_up;
mod installation;
mod isolation;
mod outages;
mod package;
mod preload;
mod reward_calls;
mod reward_processes;
mod reward_sources;
mod reward_workers;
mod user_code;
