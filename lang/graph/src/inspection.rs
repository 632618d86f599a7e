//! The parts of a program that serve debugging: its assertions, and what a recorded batch shows.

use serde::{Deserialize, Serialize};

use super::{Expr, ExprRef, Graph, ModelId};
use crate::source::Span;

/// An `assert` statement.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Assertion {
    /// A boolean over any axes, all of whose elements must be true.
    pub condition: ExprRef,
    /// The program's message, or else the condition as written.
    pub message: String,
    pub span: Span,
}

/// The names and expressions that are evaluated only when a batch is recorded.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Inspection {
    /// Expressions that training does not need. Their ids follow those of [`Graph::exprs`].
    pub exprs: Vec<Expr>,
    /// The bindings of the step and of its `train` blocks, in the program's order.
    pub bindings: Vec<Binding>,
    /// The terms of the losses that have several.
    pub terms: Vec<LossTerm>,
}

/// A statement `name = value`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Binding {
    pub name: String,
    /// The model whose `train` block has the binding.
    pub block: Option<ModelId>,
    pub value: BoundValue,
}

/// The expression of a binding, or the reason why it cannot be recorded.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum BoundValue {
    Expr(ExprRef),
    /// It has the vocabulary axis, which is never materialised.
    Vocabulary,
    /// It reads a call or a member that nothing else uses, and that therefore does not run.
    UnusedInput,
}

/// One summand of a loss.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LossTerm {
    /// The model whose loss it is.
    pub model: ModelId,
    /// The summand as written.
    pub text: String,
    /// The loss with 0 in place of its other terms.
    pub expr: ExprRef,
}

impl Graph {
    /// A copy in which the expressions of [`Graph::inspection`] can be evaluated.
    pub fn with_inspected_exprs(&self) -> Graph {
        let mut graph = self.clone();
        graph.exprs.append(&mut graph.inspection.exprs);
        graph
    }
}
