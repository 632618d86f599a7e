//! The likeliest tokens at a position, in the forms in which the servers report them.

use serde_json::Value as Json;

/// A token id with its log-probability.
pub type Candidate = (u32, f32);

/// Fills a list that has fewer tokens than were asked for. Its probability is 0, and its logarithm is the one that vLLM reports for that.
pub const ABSENT: Candidate = (0, -9999.0);

/// Size limit of one candidate in a reply. It may come with its text.
pub(super) const BYTES_PER_CANDIDATE: u64 = 1 << 9;

/// Reads vLLM's object for one sampled position. Its keys are ids, written as `token_id:7`, and its values are log-probabilities.
pub(super) fn of_vllm(position: &Json) -> Option<Vec<Candidate>> {
    let candidate = |(key, value): (&String, &Json)| {
        let id = key.trim_start_matches("token_id:").parse().ok()?;
        Some((id, finite(value)?))
    };
    position.as_object()?.iter().map(candidate).collect()
}

/// Reads SGLang's list for one position.
pub(super) fn of_sglang(position: &Json) -> Option<Vec<Candidate>> {
    position.as_array()?.iter().map(sglang_candidate).collect()
}

/// Reads an entry of SGLang, which begins with the log-probability and the id. JSON has no infinity, so a probability of 0 is null.
pub(super) fn sglang_candidate(entry: &Json) -> Option<Candidate> {
    let logp = if entry.get(0)?.is_null() { ABSENT.1 } else { finite(&entry[0])? };
    Some((u32::try_from(entry[1].as_u64()?).ok()?, logp))
}

/// Exactly `k` candidates, the likeliest first.
pub(super) fn best(mut candidates: Vec<Candidate>, k: usize) -> Vec<Candidate> {
    candidates.sort_by(|a, b| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0)));
    candidates.resize(k, ABSENT);
    candidates
}

fn finite(logp: &Json) -> Option<f32> {
    Some((logp.as_f64()? as f32).max(ABSENT.1))
}
