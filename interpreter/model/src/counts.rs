//! Running counts of this rank's passes and traffic. They belong to its main thread, which issues all collectives of calls.

use std::cell::Cell;

use rlhf_checkpoint::Config;
use rlhf_plan::counts::Counts;
use rlhf_plan::flops::PassSizes;

/// The contents of what a rank sends.
#[derive(Clone, Copy, Debug, Default)]
pub enum Payload {
    /// Weights and their gradients.
    Weights,
    /// Activations and their gradients.
    Activations,
    /// The program's values, and bookkeeping.
    #[default]
    Values,
}

/// The scope of [`sending`]. It restores the enclosing scope's payload when it is dropped.
#[must_use = "the scope ends when this is dropped"]
pub struct PayloadScope(Payload);

thread_local! {
    static COUNTS: Cell<Counts> = Cell::default();
    static PASS_SIZES: Cell<PassSizes> = Cell::default();
    static PAYLOAD: Cell<Payload> = Cell::default();
}

/// The counts so far, without `text_tokens`, which the tokenizer keeps.
pub fn total() -> Counts {
    COUNTS.get()
}

/// Changes the counts.
pub fn add(change: impl FnOnce(&mut Counts)) {
    let mut counts = COUNTS.get();
    change(&mut counts);
    COUNTS.set(counts);
}

/// Counts the bytes that are sent within a scope as `payload`.
pub fn sending(payload: Payload) -> PayloadScope {
    PayloadScope(PAYLOAD.replace(payload))
}

/// Counts a forward pass and its tokens, and opens its scope.
pub fn forward_pass(tokens: usize) -> PayloadScope {
    add(|counts| {
        counts.micro_batches += 1;
        counts.tokens += tokens as u64;
    });
    sending(Payload::Activations)
}

/// The sizes of all forward passes so far.
pub fn pass_sizes() -> PassSizes {
    PASS_SIZES.get()
}

/// Counts tokens that go through the layers of a model, given their positions.
pub fn computed(config: &Config, positions: impl Iterator<Item = usize>) {
    let window = config.windows.iter().flatten().max().copied().unwrap_or(0);
    let before = PASS_SIZES.get();
    let mut sizes = before;
    for position in positions {
        sizes.tokens += 1;
        sizes.keys += position as u64 + 1;
        sizes.windowed_keys += window.min(position + 1) as u64;
    }
    PASS_SIZES.set(sizes);
    add(|counts| counts.computed_tokens += sizes.tokens - before.tokens);
}

/// Counts rows of logits.
pub fn logits(rows: usize) {
    let sizes = PASS_SIZES.get();
    PASS_SIZES.set(PassSizes { logit_rows: sizes.logit_rows + rows as u64, ..sizes });
}

/// Counts bytes that were sent in the current scope.
pub fn sent(bytes: u64) {
    add(|counts| match PAYLOAD.get() {
        Payload::Weights => counts.weight_bytes += bytes,
        Payload::Activations => counts.activation_bytes += bytes,
        Payload::Values => counts.value_bytes += bytes,
    });
}

impl Drop for PayloadScope {
    fn drop(&mut self) {
        PAYLOAD.set(self.0);
    }
}
