//! The values that differ between the tasks of a mixture, and the conditions that choose among them.

use crate::ast::{BinaryOp, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, Const, DataId, Elem, ExprRef, Mixture, NodeKind, Op, TextOp, Type};
use crate::sema::{Batch, Def, Env, Prompt, Sema, Val};
use crate::source::Span;
use crate::spelling::nearest;

use super::items::TASK;

impl Sema<'_> {
    /// Whether the rows of the current body belong to several tasks, none of which is current.
    pub(crate) fn has_mixed_rows(&self) -> bool {
        self.is_between_tasks() && self.mixed_batch().is_some()
    }

    /// Whether a name is imported from the task, and the rows have several.
    pub(crate) fn differs_by_task(&self, name: &Name, env: &Env) -> bool {
        self.has_mixed_rows() && matches!(self.modules.item(&name.text, env.module), Some(Def::FromTask))
    }

    /// Whether a dataset joins the tasks of a mixture.
    pub(crate) fn is_mixture(&self, data: DataId) -> bool {
        self.graph.mixture.as_ref().is_some_and(|mixture| mixture.data == data)
    }

    /// The current task's own training rows in place of the joined dataset; any other dataset as it is.
    pub(crate) fn own_rows(&self, data: DataId) -> DataId {
        let current = self.mixing.as_ref().and_then(|mixing| mixing.current).filter(|_| self.is_mixture(data));
        current.map_or(data, |index| self.graph.mixed_tasks()[index].rows)
    }

    /// The name of each row's task; `None` without a current task.
    pub(crate) fn task_of_rows(&mut self, span: Span) -> Option<ExprRef> {
        let name = Const::Text(self.current_task()?.into());
        match self.mixed_batch() {
            Some(batch) => self.in_task(None, |sema| sema.column_of(batch, TASK, &[])),
            None => Some(self.constant(&name, span)),
        }
    }

    /// The condition that a row belongs to the current task; `None` if all rows of the body do.
    pub(crate) fn task_condition(&mut self, span: Span) -> Option<ExprRef> {
        self.mixed_batch()?;
        let tasks = self.task_of_rows(span)?;
        let name = self.constant(&Const::Text(self.current_task()?.into()), span);
        self.binary(BinaryOp::Eq, (tasks, span), (name, span), span)
    }

    /// The branch that the current task takes, if `x` is an `if` on the task of a row.
    pub(crate) fn branch_of_task(&self, x: ExprRef) -> Option<ExprRef> {
        let choice = Some(self.graph.expr(x)).filter(|expr| expr.op == Op::Select)?;
        let (task, _) = self.compared_task(choice.args[0]).filter(|(_, op)| *op == Binary::Eq)?;
        Some(choice.args[if Some(task) == self.current_task() { 1 } else { 2 }])
    }

    /// Lowers something for each task of the body's rows. Each result comes with the condition of its task.
    pub(crate) fn for_each_task<T>(
        &mut self,
        span: Span,
        mut lower: impl FnMut(&mut Self) -> Option<T>,
    ) -> Option<Vec<(ExprRef, T)>> {
        let results = self.each_trained_task(|sema| {
            let earlier = sema.diagnostics.len();
            let result = lower(sema);
            sema.blame_chosen_task(earlier);
            Some((sema.task_condition(span)?, result?))
        });
        results.into_iter().collect()
    }

    /// Lowers a value of the task. If the rows have several tasks, each row gets the value of its own.
    pub(crate) fn by_task(&mut self, span: Span, mut lower: impl FnMut(&mut Self) -> Option<Val>) -> Option<Val> {
        if !self.has_mixed_rows() {
            return lower(self);
        }
        let values = self.for_each_task(span, lower)?;
        if values.iter().any(|(_, value)| matches!(value, Val::Prompt(_))) {
            return self.choose_prompt(values, span).map(Val::Prompt);
        }

        let mut exprs = vec![];
        for (condition, value) in values {
            let Val::Expr(x) = value else { return self.refuse_unlike_values(span) };
            exprs.push((condition, x));
        }
        // Answers that are only compared with each other may be numbers in one task, and texts in another.
        if exprs.iter().any(|(_, x)| self.elem(*x) == Elem::Text) {
            for (_, x) in &mut exprs {
                if self.is_number(*x) {
                    *x = self.on_text(TextOp::Text, *x, Elem::Text, span);
                }
            }
        }
        self.choose(&exprs, span).map(Val::Expr)
    }

    /// The value of the first condition that holds, or else the last value.
    pub(crate) fn choose(&mut self, values: &[(ExprRef, ExprRef)], span: Span) -> Option<ExprRef> {
        let (&(_, last), others) = values.split_last()?;
        let is_alike = |x: ExprRef| self.elem(x) == self.elem(last) || (self.is_number(x) && self.is_number(last));
        if !others.iter().all(|(_, x)| is_alike(*x)) {
            return self.refuse_unlike_values(span);
        }
        others.iter().rev().try_fold(last, |rest, &(condition, x)| {
            if x == rest { Some(x) } else { self.select((condition, span), (x, span), (rest, span), span) }
        })
    }

    /// Refuses `by` or `weight` on the rows of a mixture with `mix=`. Each would decide alone which rows come next.
    pub(crate) fn refuse_priority_with_shares(&mut self, data: DataId, word: &Name) -> Option<()> {
        if !self.is_mixture(data) || self.graph.trained_tasks().filter(|task| task.share.is_some()).count() < 2 {
            return Some(());
        }
        let message = format!("`{}` chooses the rows of this program, so `mix=` cannot give their shares", word.text);
        let help = "leave out `mix=`; the expression can read a row's task in `data_source`";
        self.fail(Diagnostic::error(Code::TaskMismatch, word.span, message).help(help))
    }

    /// Reports a new expression of a task that compares rows. In a mixture it would read those of other tasks.
    pub(crate) fn refuse_reading_other_tasks(&mut self, id: ExprRef) {
        let Some((task, batch)) = self.current_task().zip(self.mixed_batch()) else { return };
        let expr = self.graph.expr(id);
        let axes = match &expr.op {
            Op::Reduce { axes, .. } | Op::Keyed { axes, .. } => &axes[..],
            Op::Pick(axis) | Op::JoinAlong(axis) | Op::Top { axis, .. } => std::slice::from_ref(axis),
            _ => &[],
        };
        if axes.iter().any(|axis| self.graph.origin(*axis) == batch.rows) {
            let message =
                format!("the task `{task}` compares rows here, and in a mixture those belong to several tasks");
            let help =
                "compare only the responses to one prompt, by naming the group's axis; or move this to the algorithm";
            self.report(Diagnostic::error(Code::TaskMismatch, expr.span, message).help(help));
        }
    }

    /// D336 for a comparison of the rows' task with a text that names none of them.
    pub(crate) fn warn_of_unknown_tasks(&mut self) {
        let tasks = Vec::from_iter(self.graph.mixed_tasks().iter().map(|task| task.name.clone()));
        for id in (0..self.graph.exprs.len() as u32).map(ExprRef) {
            let Some((text, _)) = self.compared_task(id).filter(|(text, _)| tasks.iter().all(|task| task != text))
            else {
                continue;
            };
            let help = match nearest(text, tasks.iter().map(String::as_str)) {
                Some(similar) => format!("the most similar one is {similar:?}"),
                None => format!("the tasks are {tasks:?}"),
            };
            let message = format!("a row's task is compared with {text:?}, which is no task of this run");
            self.report(Diagnostic::warning(Code::UnmatchedText, self.graph.expr(id).span, message).help(help));
        }
    }

    /// The text with which a condition compares the task of a row, and the comparison.
    pub(crate) fn compared_task(&self, condition: ExprRef) -> Option<(&str, Binary)> {
        let comparison = self.graph.expr(condition);
        let (Op::Binary(op @ (Binary::Eq | Binary::Ne)), &[a, b]) = (&comparison.op, &comparison.args[..]) else {
            return None;
        };
        let is_task_column = |x: ExprRef| {
            self.draft.columns.iter().any(|(&(load, column), known)| {
                let is_of_mixture =
                    matches!(self.draft.nodes[load].kind, NodeKind::Load { data, .. } if self.is_mixture(data));
                *known == x && column == Mixture::TASK_COLUMN && is_of_mixture
            })
        };
        [(a, b), (b, a)].into_iter().find_map(|(column, name)| match &self.graph.expr(name).op {
            Op::Text(name) if is_task_column(column) => Some((name.as_str(), *op)),
            _ => None,
        })
    }

    /// Joins the prompts of all tasks. If their forms differ, each becomes a conversation, which may only wrap a plain text.
    fn choose_prompt(&mut self, values: Vec<(ExprRef, Val)>, span: Span) -> Option<Prompt> {
        let mut prompts = vec![];
        for (condition, value) in values {
            prompts.push((condition, self.require_prompt(value, span)?));
        }
        let (_, first) = *prompts.first()?;
        let form = |prompt: &Prompt| (prompt.is_chat, self.elem(prompt.content));
        let are_alike = prompts.iter().all(|(_, prompt)| form(prompt) == form(&first));

        let mut contents = vec![];
        for &(condition, Prompt { content, is_chat, .. }) in &prompts {
            let content = match (self.elem(content), is_chat) {
                (Elem::Text, true) if !are_alike => self.as_messages(content, span),
                (Elem::Text, false) if !are_alike => self.on_text(TextOp::Plain, content, Elem::Chat, span),
                _ => content,
            };
            contents.push((condition, content));
        }
        let is_chat = prompts.iter().any(|(_, prompt)| prompt.is_chat);
        Some(Prompt { content: self.choose(&contents, span)?, is_chat, ..first })
    }

    fn on_text(&mut self, op: TextOp, x: ExprRef, elem: Elem, span: Span) -> ExprRef {
        self.emit(Op::OnText(op), vec![x], Type { elem, axes: self.ty(x).axes.clone() }, span)
    }

    fn refuse_unlike_values<T>(&mut self, span: Span) -> Option<T> {
        let message = format!("{} does not have the same type in all tasks of the mixture", self.quote(span));
        self.fail(Diagnostic::error(Code::TaskMismatch, span, message).help("give it one type in all of them"))
    }

    fn mixed_batch(&self) -> Option<Batch> {
        self.batch_of(self.graph.mixture.as_ref()?.data)
    }
}
