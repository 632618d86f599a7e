//! The rows of an evaluation: how settings choose and repeat them, and which columns they have.
//!
//! A task's held-out rows may have other columns than its training rows, as the pairs of `kto` do. A program can have an
//! evaluation for either kind, and only the one that fits the run's rows is lowered.

use std::num::NonZeroUsize;

use crate::ast::{self, ItemKind, StmtKind};
use crate::graph::{AxisSize, NodeKind};
use crate::sema::names::tree::mentions;
use crate::sema::task::HELD;
use crate::sema::{PROGRAM, Sema};

const EVAL_SAMPLES: &str = "eval_samples";

impl Sema<'_> {
    /// Whether the size of an evaluation is the run's `held_rows=`.
    pub(crate) fn is_given_held_rows(&self, size: AxisSize) -> bool {
        let given =
            self.graph.params.iter().find(|param| param.name == self.param_name("held_rows") && param.overridden);
        let rows = given.filter(|_| self.modules.settings.is_some()).and_then(|param| param.value.number());
        rows.is_some_and(|rows| size == AxisSize::Fixed(rows as usize))
    }

    /// Applies `eval_samples=` to the evaluation that is being lowered, if that samples. Returns the copies of each row.
    pub(crate) fn repeat_evaluated_rows(&mut self) -> Option<NonZeroUsize> {
        let body = self.body.as_ref()?;
        let rows = body.batches.first()?.rows;
        let mut kinds = self.draft.nodes.iter().filter(|node| node.scope == body.scope).map(|node| &node.kind);
        let samples =
            kinds.any(|kind| matches!(kind, NodeKind::Generate { sampling, .. } if sampling.temperature > 0.0));
        let mut modules = self.task.iter().map(|task| task.module).chain([PROGRAM]);
        if !samples || modules.any(|module| !self.reads_of_own_param(module, EVAL_SAMPLES).is_empty()) {
            return None;
        }

        let copies = self.setting_value(EVAL_SAMPLES)?.number().filter(|copies| *copies > 1.0)? as usize;
        if let AxisSize::Fixed(size) = &mut self.graph.axes[rows.0 as usize].size {
            *size = size.saturating_mul(copies);
        }
        NonZeroUsize::new(copies)
    }

    /// The columns of the training rows, if `held` takes them in place of its own: the program can evaluate such rows,
    /// and the run holds out a share, or maps a column that only they have.
    pub(crate) fn columns_of_training(&self, held: &ast::Data) -> Option<Vec<ast::Column>> {
        let training = &self.task.as_ref()?.rows.columns;
        let given = self.replacement(HELD).filter(|_| held.name.text == HELD)?;
        let is_in = |columns: &[ast::Column], name: &str| columns.iter().any(|column| column.name.text == name);

        let only_in_training = training.iter().filter(|column| !is_in(&held.columns, &column.name.text));
        let mut mappings =
            only_in_training.filter_map(|column| self.override_of(&format!("{HELD}.{}", column.name.text)));
        let is_asked = given.parse::<f64>().is_ok() || mappings.next().is_some();
        let has_choice = is_asked && !self.unfit_evaluations(&|name| is_in(training, name)).is_empty();
        has_choice.then(|| training.clone())
    }

    /// Whether an evaluation is the program's alternative for held-out rows with other columns.
    pub(super) fn is_for_other_rows(&self, eval: &ast::Eval) -> bool {
        let Some(held) = self.graph.data.iter().find(|data| data.name == self.qualified(HELD)) else { return false };
        let unfit = self.unfit_evaluations(&|name| held.columns.iter().any(|column| column.name == name));
        unfit.iter().any(|other| other.over.span == eval.over.span)
    }

    /// The program's evaluations that read a column of the task which `held` lacks. It is empty unless another one fits.
    fn unfit_evaluations(&self, held_has: &dyn Fn(&str) -> bool) -> Vec<&ast::Eval> {
        let items = self.task.iter().flat_map(|task| &self.modules[task.module].file.items);
        let columns =
            items.flat_map(|item| if let ItemKind::Data(data) = &item.kind { &data.columns[..] } else { &[] });
        let names = columns.map(|column| column.name.text.as_str());
        let lacking =
            Vec::from_iter(names.filter(|name| !held_has(name) && self.modules.item(name, PROGRAM).is_some()));

        let evaluations = self.modules[PROGRAM].file.items.iter().filter_map(|item| match &item.kind {
            ItemKind::Eval(eval) if eval.over.text == HELD => Some(eval),
            _ => None,
        });
        let (unfit, fit): (Vec<_>, Vec<_>) = evaluations.partition(|eval| lacking.iter().any(|name| reads(eval, name)));
        if fit.is_empty() { vec![] } else { unfit }
    }
}

pub(crate) fn reads(eval: &ast::Eval, name: &str) -> bool {
    eval.body.iter().any(|statement| match &statement.kind {
        StmtKind::Bind { value, .. } => mentions(value, name),
        StmtKind::Log(entries) => entries.iter().any(|(_, value)| mentions(value, name)),
        _ => false,
    })
}
