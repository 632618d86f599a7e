//! The running size of this rank's model work, by which a report tells a slow rank from one with more to do.

use std::cell::Cell;

use rlhf_plan::estimate::timeline::RankLoad;
use rlhf_plan::micro_batch::Lengths;

thread_local! {
    static LOAD: Cell<RankLoad> = Cell::default();
}

/// Adds rows that this rank has sampled or passed through a model to its load: their tokens, and the query-key pairs of
/// their causal attention.
pub fn count_load(rows: &impl Lengths) {
    let mut load = LOAD.get();
    for row in 0..rows.prompts() {
        let prompt = rows.prompt(row) as u64;
        load.tokens += prompt;
        load.pairs += prompt * prompt / 2;

        for index in row * rows.group()..(row + 1) * rows.group() {
            let response = rows.response(index) as u64;
            load.tokens += response;
            load.response_tokens += response;
            load.pairs += response * (prompt + response / 2);
        }
    }
    LOAD.set(load);
}

/// Returns the counts since the last call.
pub(super) fn take() -> RankLoad {
    LOAD.take()
}
