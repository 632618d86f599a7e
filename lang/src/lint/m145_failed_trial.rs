//! M145: a loss that fails a [trial](super::trial) on a synthetic batch.

use super::analysis::Analysis;
use crate::diag::Diagnostic;

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    super::trial::failures(analysis)
}
