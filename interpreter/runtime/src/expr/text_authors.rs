//! Which elements of a text come from the data, and which from a model or the program.

use std::collections::{BTreeMap, HashMap};

use rlhf_graph::{Binary, Elem, Expr, ExprRef, Graph, NodeKind, Op, Reduce, TextOp};

use super::reduce::{self, Nones};
use super::{Env, Evaluation, elementwise};
use crate::fault::Result;
use crate::value::{Value, align};

/// The authors of a text expression, and of the parts among which the run chooses.
pub struct TextAuthors {
    root: ExprRef,
    parts: BTreeMap<ExprRef, Author>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Author {
    /// The columns of datasets determine the text.
    Data,
    /// A model, a reward or the program has written it.
    Other,
    /// The run decides for each element, as an `if` on a reward does.
    Chosen,
}

/// The kinds of input that an expression depends on.
#[derive(Clone, Copy, Default)]
struct Dependence {
    on_columns: bool,
    on_run: bool,
}

impl TextAuthors {
    pub fn of(graph: &Graph, root: ExprRef) -> TextAuthors {
        let mut dependences: HashMap<ExprRef, Dependence> = HashMap::new();
        let mut authors = HashMap::new();
        for id in graph.unfolded(root) {
            let inputs = graph.expr(id).args.iter().copied().chain(graph.definition(id));
            let dependence = inputs.map(|input| dependences[&input]).fold(Dependence::own(graph, id), Dependence::with);
            let author = match dependence {
                Dependence { on_columns: true, on_run: false } => Author::Data,
                _ if sources(graph, id).iter().all(|source| authors[source] == Author::Other) => Author::Other,
                _ => Author::Chosen,
            };
            dependences.insert(id, dependence);
            authors.insert(id, author);
        }

        let mut parts = BTreeMap::new();
        let mut pending = vec![root];
        while let Some(id) = pending.pop() {
            if parts.insert(id, authors[&id]).is_none() && authors[&id] == Author::Chosen {
                pending.extend(sources(graph, id));
            }
        }
        TextAuthors { root, parts }
    }

    /// Whether every element comes from the data.
    pub fn is_data(&self) -> bool {
        self.parts[&self.root] == Author::Data
    }

    /// 1 for each element that has text of the data, and 0 for the others. Collective.
    pub fn data_mask(&self, graph: &Graph, env: &Env) -> Result<Value> {
        if self.parts[&self.root] != Author::Chosen {
            return Ok(Value::scalar(self.is_data().into()));
        }
        let mut evaluation = Evaluation::new(graph, env, &Vec::from_iter(self.parts.keys().copied()), &HashMap::new());
        evaluation.run()?;

        // The conditions and indices keep their values. Each text is replaced by its mask, which then takes the same way.
        for (&id, &author) in &self.parts {
            let mask = match author {
                Author::Chosen => evaluation.mask_from_sources(id)?,
                _ => Value::scalar((author == Author::Data).into()),
            };
            evaluation.memo[id.0 as usize] = Some(align(&mask, &graph.expr(id).ty.axes, &evaluation.shapes)?);
        }
        Ok(evaluation.value(self.root).clone())
    }
}

impl Dependence {
    /// The input that an expression reads itself, apart from its operands and its definition.
    fn own(graph: &Graph, id: ExprRef) -> Dependence {
        match graph.expr(id).op {
            Op::Value(value) if graph.definition(id).is_none() => {
                let source = graph.node_of(value).map(|node| &graph.dag.node(node).kind);
                let is_column = matches!(source, Some(NodeKind::Load { data, .. }) if graph.pool(*data).is_none());
                Dependence { on_columns: is_column, on_run: !is_column }
            }
            Op::State(_) | Op::Iteration | Op::Iterations | Op::Uniform(_) => {
                Dependence { on_columns: false, on_run: true }
            }
            _ => Dependence::default(),
        }
    }

    fn with(self, other: Dependence) -> Dependence {
        Dependence { on_columns: self.on_columns || other.on_columns, on_run: self.on_run || other.on_run }
    }
}

impl Evaluation<'_> {
    /// The mask of an expression whose [`sources`] have been replaced by their masks.
    fn mask_from_sources(&mut self, id: ExprRef) -> Result<Value> {
        let graph = self.graph;
        let Expr { op, args, ty, .. } = graph.expr(id);
        match op {
            Op::Value(_) | Op::OnText(_) => {
                sources(graph, id).into_iter().try_fold(Value::scalar(0.0), |mask, source| {
                    elementwise::apply(&Op::Binary(Binary::Max), &[&mask, self.value(source)], &ty.axes, &self.shapes)
                })
            }
            Op::JoinAlong(axis) => {
                let parts = self.value(args[0]);
                reduce::reduce(
                    parts,
                    Reduce::Max,
                    &[*axis],
                    (false, 0.0),
                    &ty.axes,
                    (&self.shapes, None),
                    Nones::Propagated,
                )
            }
            Op::Pick(_) | Op::Top { .. } | Op::Restrict(_) => self.eval_selection(id),
            _ => self.eval_op(id),
        }
    }
}

/// The operands or the definition from which an expression takes the text of its answers.
fn sources(graph: &Graph, id: ExprRef) -> Vec<ExprRef> {
    let Expr { op, args, .. } = graph.expr(id);
    let elem = |arg: &ExprRef| graph.expr(*arg).ty.elem;
    let is_source = |(position, arg): &(usize, &ExprRef)| match op {
        // Conditions and indices choose among texts, and add nothing to them.
        _ if matches!(elem(arg), Elem::Bool | Elem::Int | Elem::Float) => false,
        // A text becomes a message of the system or the user.
        Op::OnText(TextOp::System | TextOp::Reply) => elem(arg) == Elem::Chat,
        Op::OnText(TextOp::Concat | TextOp::CommonPrefix) => true,
        // The second operand is a pattern, a prefix, a separator or an option.
        Op::OnText(_) | Op::JoinAlong(_) => *position == 0,
        _ => true,
    };
    args.iter().enumerate().filter(is_source).map(|(_, arg)| *arg).chain(graph.definition(id)).collect()
}
