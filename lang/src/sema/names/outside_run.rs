//! Use of a program by a standalone expression, as in `rlhf eval`. Its functions and params are available, and the
//! expression's inputs replace its states and columns.

use crate::ast::ItemKind;
use crate::compile::Request;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Op, ValueId};
use crate::sema::{Def, PROGRAM, Sema, UsedItem, Val};
use crate::source::Span;

impl Sema<'_> {
    /// Adds a program as module 0, and evaluates its params. An input with a param's name overrides that param.
    ///
    /// Returns the errors of the params without a value, which matter only if the expression reads them.
    pub(crate) fn open_program(&mut self, program: &Request, inputs: &[(String, String)]) -> Vec<Diagnostic> {
        self.add_module(program.name, program.text);
        self.add_prelude();
        self.add_overrides(program.overrides);
        self.imports(PROGRAM);
        self.link_lone_task();

        for (name, value) in inputs {
            let is_of_task =
                self.task.as_ref().is_some_and(|task| self.modules.declaration(task.module, name).is_some());
            if is_of_task
                || self.modules.declaration(PROGRAM, name).is_some()
                || matches!(self.modules.item(name, PROGRAM), Some(Def::Setting))
            {
                self.add_overrides(&[(name.clone(), value.clone())]);
            }
        }
        self.params();
        self.diagnostics.extract_if(.., |diagnostic| diagnostic.code == Code::MissingParam).collect()
    }

    /// Takes the missing-value errors that [`Sema::open_program`] returned, and reports those whose param the
    /// expression has read.
    pub(crate) fn report_read_params(&mut self, errors: Vec<Diagnostic>) {
        for error in errors {
            let index = self.graph.params.iter().position(|param| Some(param.span) == error.span());
            if index.is_some_and(|index| self.used.contains(&UsedItem::Param(index))) {
                self.report(error);
            }
        }
    }

    /// Whether a standalone expression needs an input for `name`: a state or a column, which only a run can supply.
    pub(super) fn needs_input(&self, name: &str, module: usize) -> bool {
        let declares = |module: usize| {
            self.modules[module].file.items.iter().any(|item| match &item.kind {
                ItemKind::State(state) => state.name.text == name,
                ItemKind::Data(data) => {
                    self.is_task_module(module) && data.columns.iter().any(|column| column.name.text == name)
                }
                _ => false,
            })
        };
        self.is_standalone && (declares(module) || matches!(self.modules.item(name, module), Some(Def::FromTask)))
    }

    /// The input that stands for a state or a column.
    pub(super) fn input(&mut self, name: &str, span: Span) -> Option<Val> {
        let Some(index) = self.graph.values.iter().position(|input| input.name == name) else {
            let error = Diagnostic::error(Code::Misplaced, span, format!("`{name}` has no value outside a run"));
            return self.fail(error.help(format!("give an input named `{name}`")));
        };
        let ty = self.graph.values[index].ty.clone();
        Some(Val::Expr(self.emit(Op::Value(ValueId(index as u32)), vec![], ty, span)))
    }

    /// E025 if a standalone expression calls a reward.
    pub(crate) fn no_reward_outside_run(&mut self, name: &str, span: Span, module: usize) -> Option<()> {
        let mut items = [PROGRAM, module].into_iter().flat_map(|module| &self.modules[module].file.items);
        if !self.is_standalone
            || !items.any(|item| matches!(&item.kind, ItemKind::Reward(reward) if reward.name.text == name))
        {
            return Some(());
        }
        let error =
            Diagnostic::error(Code::Misplaced, span, format!("the reward `{name}` cannot be called outside a run"));
        self.fail(error.help("pass its score to the function as an argument"))
    }
}
