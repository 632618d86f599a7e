//! The interval of evaluations. `eval_every=0` leaves it to the run's length, unless a formula needs its number.

use crate::graph::{Const, Param};
use crate::sema::exprs::args::MAX_ROWS;
use crate::sema::{Env, Sema};
use crate::source::is_shipped_library;
use crate::syntax::ast::{Expr, ExprKind};

/// The value of `eval_every=0` in a program that computes with it.
const FIXED_INTERVAL: usize = 50;

impl Sema<'_> {
    /// The value with which expressions read a param.
    pub(crate) fn read_param(&mut self, index: usize) -> Option<Const> {
        let Param { name, value, span, .. } = self.graph.params.get(index)?.clone();
        let value = &self.longest_limit(&name).unwrap_or(value);
        let is_open = self.graph.written_name(&name) == "eval_every"
            && *value == Const::Int(0)
            && is_shipped_library(&self.sources.get(span.file).name);
        self.open_interval_reads += usize::from(is_open);
        Some(if is_open { Const::Int(FIXED_INTERVAL as i64) } else { value.clone() })
    }

    /// Lowers the `N` of `eval every N`; 0 follows the run's length.
    pub(crate) fn interval(&mut self, every: &Expr) -> Option<usize> {
        let earlier_reads = self.open_interval_reads;
        let min = if matches!(every.kind, ExprKind::Number { .. }) { 1 } else { 0 };
        let interval = self.integer(every, &mut Env::of_program(), "every", (min, MAX_ROWS))?;

        if self.open_interval_reads > earlier_reads
            && interval == FIXED_INTERVAL
            && matches!(every.kind, ExprKind::Name(_))
        {
            self.open_interval_reads = earlier_reads;
            return Some(0);
        }
        Some(interval)
    }

    /// Makes the evaluations agree with the formulas that have read their interval.
    pub(crate) fn settle_intervals(&mut self) {
        if self.open_interval_reads > 0 {
            self.graph.evals.iter_mut().filter(|eval| eval.every == 0).for_each(|eval| eval.every = FIXED_INTERVAL);
        }
    }
}
