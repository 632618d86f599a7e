//! Keeps many ranks from repeating one warning.

use std::collections::BTreeMap;

use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::source::Span;

/// The first warning for each subject and span. The *subject* of a warning is its code. If it has none, the subject is
/// its message without digits, since each rank reports its own numbers.
#[derive(Default)]
pub(super) struct ShownWarnings(BTreeMap<(String, Option<Span>), FirstWarning>);

struct FirstWarning {
    rank: usize,
    message: String,
}

impl ShownWarnings {
    /// Records a rank's warning, and returns whether to show it.
    ///
    /// The rank that raised a subject first has all its warnings on it shown. Of the other ranks only rank 0 is heard,
    /// if its message differs from the first one and is not about a lost rank.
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
    fn warning_without_a_code_is_shown_once_across_ranks() {
        let mut shown = ShownWarnings::default();
        let mut admit = |rank, message: &str| shown.admit(&Diagnostic::warning("", Span::default(), message), rank);

        assert!(admit(1, "3 responses are empty"));
        assert!(!admit(2, "12 responses are empty"));
        assert!(!admit(0, "3 responses are empty"));
        assert!(admit(2, "the GPU is full"));
    }
}
