//! Keeps many ranks from repeating one warning.

use std::collections::BTreeMap;

use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::source::Span;

/// The first warning on each subject and span. A subject is a code, or else a message without its digits, which differ by rank.
#[derive(Default)]
pub(super) struct ShownWarnings(BTreeMap<(String, Option<Span>), FirstWarning>);

struct FirstWarning {
    rank: usize,
    message: String,
}

impl ShownWarnings {
    /// Whether to show a rank's warning. The first rank with a subject reports on it, and rank 0 may add to that.
    pub fn admit(&mut self, warning: &Diagnostic, rank: usize) -> bool {
        let subject = match warning.code.as_str() {
            "" => warning.message.replace(char::is_numeric, ""),
            code => code.into(),
        };
        let first = self.0.entry((subject, warning.span()));
        let first = first.or_insert_with(|| FirstWarning { rank, message: warning.message.clone() });

        first.rank == rank || (rank == 0 && warning.code != Code::RankLost && warning.message != first.message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admit_shows_each_uncoded_warning_at_a_span_once() {
        let mut shown = ShownWarnings::default();
        let mut admit = |rank, message: &str| shown.admit(&Diagnostic::warning("", Span::default(), message), rank);

        assert!(admit(1, "3 responses are empty"));
        assert!(!admit(2, "12 responses are empty"));
        assert!(!admit(0, "3 responses are empty"));
        assert!(admit(2, "the GPU is full"));
    }
}
