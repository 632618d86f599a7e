//! The row evaluator: expressions over the columns of one row, without libtorch.
//!
//! An operand that only a run has (a rollout, a state, `iteration`, other rows) is unknown, and so is what is computed from
//! it. `and`, `or` and `if` follow three-valued logic, so `solved < 0.9 and chars(question) < 100` still drops a long row.

mod scalar;

use std::collections::HashMap;
use std::sync::OnceLock;

use regex::Regex;
use rlhf_graph::{Binary, Column, Elem, ExprRef, Graph, Member, NodeKind, Op, Schedule, TextOp, ValueId};
use serde::Serialize;

use crate::Tokenizer;
pub use scalar::{Scalar, compare, text_op};

/// A concatenation of more texts than this counts as unknown, since a text can double with every line of the program.
const MAX_PIECES: usize = 1024;

/// The number of times that `join` is taken to repeat its separator, which may be the result of another `join`.
const JOINED_PIECES: usize = 8;

/// A row of a dataset.
pub trait Cells {
    /// The cell named `source` in the file, read as `elem`. `None` if it is missing or has another type.
    fn cell(&self, source: &str, elem: Elem) -> Option<Scalar>;

    /// The tokenizer of the model at an index. Without it, `tokens` is unknown.
    fn tokenizer(&self, _model: usize) -> Option<&Tokenizer> {
        None
    }

    /// The text that stands for the response of [`RowCompiler::with_response`].
    fn response(&self) -> Option<&str> {
        None
    }
}

/// An expression over one dataset, with the step's `where` that selects its rows. It serialises without spans or
/// indices into the graph, so a cache key made from it survives edits elsewhere in the program.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct RowExpr {
    /// Operands precede their users. The expression is `..=root`; the rest of the filter follows.
    nodes: Vec<Node>,
    root: usize,
    filter: Option<usize>,
    data: Option<usize>,
}

/// The result of a [`RowExpr`] on one row.
#[derive(Debug)]
pub struct RowValue {
    /// `None` if it depends on an unknown operand, or on a cell that is missing or has another type.
    pub value: Option<Scalar>,
    /// The step's `where` is false for this row, so no run computes the value.
    pub is_filtered_out: bool,
    /// The value is none, or is a conversation in which a none became an empty message.
    pub has_none: bool,
}

#[derive(Clone, Debug, Serialize)]
struct Node {
    kind: Kind,
    args: Vec<usize>,
    elem: Elem,
    /// An upper bound on the number of texts that the value concatenates.
    pieces: usize,
    /// Compiled on first use, since a check with cached results evaluates nothing.
    #[serde(skip)]
    regex: OnceLock<Option<Regex>>,
}

impl PartialEq for Node {
    fn eq(&self, other: &Node) -> bool {
        (&self.kind, &self.args, self.elem) == (&other.kind, &other.args, other.elem)
    }
}

#[derive(Clone, Debug, PartialEq, Serialize)]
enum Kind {
    Column { name: String, source: String },
    Response,
    Op(Op),
    Unknown(#[serde(skip)] ExprRef),
}

/// Compiles the expressions of a graph to [`RowExpr`]s.
pub struct RowCompiler<'g> {
    graph: &'g Graph,
    columns: HashMap<ValueId, LoadedColumn<'g>>,
    bindings: HashMap<ValueId, ExprRef>,
    /// The members of a rollout that follow from [`Cells::response`].
    members: HashMap<ValueId, Kind>,
}

/// A column that a step loads.
#[derive(Clone, Copy)]
struct LoadedColumn<'g> {
    column: &'g Column,
    /// The index of the dataset.
    data: usize,
    /// The `where` of the step.
    filter: Option<ExprRef>,
}

impl<'g> RowCompiler<'g> {
    /// Indexes the columns and the bindings of a graph.
    pub fn new(graph: &'g Graph) -> RowCompiler<'g> {
        let mut columns = HashMap::new();
        let mut bindings = HashMap::new();
        for kind in graph.kinds() {
            match kind {
                NodeKind::Load { data, columns: loaded, filter, .. } if graph.pool(*data).is_none() => {
                    let data = data.0 as usize;
                    for (column, value) in loaded {
                        let column = &graph.data[data].columns[*column];
                        columns.insert(*value, LoadedColumn { column, data, filter: *filter });
                    }
                }
                NodeKind::Map { expr, value } => bindings.extend([(*value, *expr)]),
                _ => {}
            }
        }
        RowCompiler { graph, columns, bindings, members: HashMap::new() }
    }

    /// Takes the response of a `generate` call to be finished, with the text of [`Cells::response`].
    pub fn with_response(self, call: &NodeKind) -> RowCompiler<'g> {
        let members = call.members().iter().filter_map(|&(member, value)| match member {
            Member::Text | Member::Answer => Some((value, Kind::Response)),
            Member::Finished => Some((value, Kind::Op(Op::Bool(true)))),
            _ => None,
        });
        RowCompiler { members: members.collect(), ..self }
    }

    /// Compiles an expression; [`RowExpr::unknown`] tells whether a row determines it.
    pub fn compile(&self, root: ExprRef) -> RowExpr {
        let mut out = RowExpr::default();
        let mut node_of = HashMap::new();
        out.root = self.add(root, &mut out, &mut node_of);

        let filter = node_of.keys().find_map(|e| self.column(*e)?.filter);
        out.filter = filter.map(|filter| self.add(filter, &mut out, &mut node_of));
        out
    }

    fn column(&self, e: ExprRef) -> Option<LoadedColumn<'g>> {
        match self.graph.expr(e).op {
            Op::Value(value) => self.columns.get(&value).copied(),
            _ => None,
        }
    }

    /// Appends the nodes of `root` in post-order, without recursion: chains of bindings may be long.
    fn add(&self, root: ExprRef, out: &mut RowExpr, node_of: &mut HashMap<ExprRef, usize>) -> usize {
        let mut stack = vec![root];
        while let Some(&current) = stack.last() {
            let expr = self.graph.expr(current);
            // An alias is another expression with the same value. The two share one node.
            let alias = match expr.op {
                Op::Value(value) => self.bindings.get(&value),
                // A selection may keep any row, with its value unchanged.
                Op::Restrict(_) | Op::Top { .. } | Op::Stop => expr.args.first(),
                _ => None,
            };
            let is_elementwise = matches!(
                expr.op,
                Op::Number(_)
                    | Op::Bool(_)
                    | Op::Text(_)
                    | Op::Unary(_)
                    | Op::Binary(_)
                    | Op::Select
                    | Op::Clamp
                    | Op::OnText(_)
            );
            let args = if is_elementwise { &expr.args[..] } else { &[] };

            // The expression stays on the stack until all of its operands have nodes.
            let mut operands = alias.into_iter().chain(args);
            if let Some(operand) = operands.find(|operand| !node_of.contains_key(operand)) {
                stack.push(*operand);
                continue;
            }
            stack.pop();

            if let Some(alias) = alias {
                node_of.insert(current, node_of[alias]);
            } else if !node_of.contains_key(&current) {
                let args: Vec<usize> = args.iter().map(|arg| node_of[arg]).collect();
                let pieces = args.iter().map(|arg| out.nodes[*arg].pieces);
                let pieces = match expr.op {
                    Op::OnText(TextOp::Concat | TextOp::Reply) => pieces.sum(),
                    Op::OnText(TextOp::Join) => pieces.max().unwrap_or(1) * JOINED_PIECES,
                    _ => pieces.max().unwrap_or(1),
                };
                let kind = match (&expr.op, self.graph.schedule, self.column(current)) {
                    (op, ..) if is_elementwise && pieces <= MAX_PIECES => Kind::Op(op.clone()),
                    (Op::Iterations, Schedule::Iterations(n), _) => Kind::Op(Op::Number(n as f64)),
                    (.., Some(LoadedColumn { column, data, .. })) => {
                        out.data = Some(data);
                        Kind::Column { name: column.name.clone(), source: column.source.clone() }
                    }
                    (Op::Value(value), ..) if self.members.contains_key(value) => self.members[value].clone(),
                    _ => Kind::Unknown(current),
                };

                node_of.insert(current, out.nodes.len());
                out.nodes.push(Node {
                    kind,
                    args,
                    elem: expr.ty.elem,
                    pieces: pieces.min(MAX_PIECES),
                    regex: OnceLock::new(),
                });
            }
        }
        node_of[&root]
    }
}

impl RowExpr {
    /// The first operand that only a run has, if any. The filter does not count.
    pub fn unknown(&self) -> Option<ExprRef> {
        self.nodes[..=self.root].iter().find_map(Node::unknown)
    }

    /// The expression, if a row determines it.
    pub fn known(self) -> Option<RowExpr> {
        self.unknown().is_none().then_some(self)
    }

    /// Whether a row determines the value and the filter.
    pub fn is_exact(&self) -> bool {
        self.nodes.iter().all(|node| node.unknown().is_none())
    }

    /// The index of the dataset that it reads, if any.
    pub fn data(&self) -> Option<usize> {
        self.data
    }

    /// The type of the value.
    pub fn elem(&self) -> Elem {
        self.nodes[self.root].elem
    }

    /// The columns that the value reads, from left to right, by their names in the file.
    pub fn columns(&self) -> Vec<&str> {
        let nodes = self.nodes[..=self.root].iter();
        nodes.filter_map(|node| Some(node.column()?.1)).collect()
    }

    /// The names in the program and in the file, if the expression is just a column.
    pub fn as_column(&self) -> Option<(&str, &str)> {
        self.nodes[self.root].column()
    }

    /// The name of the column that the value is a form of, such as `question` of `chat(trim(question), system: s)`.
    pub fn main_column(&self) -> Option<&str> {
        use TextOp::*;
        let mut node = &self.nodes[self.root];
        loop {
            let operand = match node.kind {
                Kind::Op(Op::OnText(System)) => 1,
                Kind::Op(Op::OnText(
                    Trim | Lower | Upper | Text | Join | Opening | RemovePrefix | Options | Images | Plain,
                )) => 0,
                _ => return Some(node.column()?.0),
            };
            node = &self.nodes[node.args[operand]];
        }
    }

    /// Evaluates the expression and its filter on a row.
    pub fn eval(&self, row: &dyn Cells) -> RowValue {
        // Each node's value, and its `RowValue::has_none`.
        let mut values: Vec<(Option<Scalar>, bool)> = Vec::with_capacity(self.nodes.len());
        for node in &self.nodes {
            let arg = |i: usize| values[*node.args.get(i)?].0.as_ref();
            let value = self.apply(node, row, &arg);

            // A conversation inherits `has_none` from its operands; for an `if`, only from the branch that was taken.
            let operands = match (&node.kind, arg(0)) {
                (Kind::Op(Op::Select), Some(Scalar::Bool(true))) => &node.args[1..2],
                (Kind::Op(Op::Select), _) => &node.args[2..],
                _ => &node.args,
            };
            let has_none = match &value {
                Some(Scalar::Chat(_)) => operands.iter().any(|operand| values[*operand].1),
                value => value.as_ref().is_some_and(Scalar::is_none),
            };
            values.push((value, has_none));
        }

        let is_false = |node: usize| values[node].0 == Some(Scalar::Bool(false));
        let is_filtered_out = self.filter.is_some_and(is_false);
        let (value, has_none) = values.swap_remove(self.root);
        RowValue { value, is_filtered_out, has_none }
    }

    fn apply<'v>(&self, node: &Node, row: &dyn Cells, arg: &dyn Fn(usize) -> Option<&'v Scalar>) -> Option<Scalar> {
        let op = match &node.kind {
            Kind::Column { source, .. } => return row.cell(source, node.elem),
            Kind::Response => return Some(Scalar::Text(Some(row.response()?.into()))),
            Kind::Op(op) => op,
            Kind::Unknown(_) => return None,
        };

        let has_operand = |b: bool| [arg(0), arg(1)].contains(&Some(&Scalar::Bool(b)));
        match *op {
            Op::Number(x) => Some(Scalar::Num(x)),
            Op::Bool(b) => Some(Scalar::Bool(b)),
            Op::Text(ref text) => Some(Scalar::Text(Some(text.as_str().into()))),
            Op::Unary(op) => Some(scalar::unary(op, arg(0)?.number()?)),
            Op::Binary(Binary::And) if has_operand(false) => Some(Scalar::Bool(false)),
            Op::Binary(Binary::Or) if has_operand(true) => Some(Scalar::Bool(true)),
            Op::Binary(op) => Some(scalar::binary(op, arg(0)?, arg(1)?)),
            Op::Clamp => {
                let above = scalar::binary(Binary::Max, arg(0)?, arg(1)?);
                Some(scalar::binary(Binary::Min, &above, arg(2)?))
            }
            Op::Select => match arg(if arg(0)?.number()? != 0.0 { 1 } else { 2 })? {
                Scalar::Bool(b) if node.elem != Elem::Bool => Some(Scalar::Num(f64::from(*b))),
                branch => Some(branch.clone()),
            },
            Op::OnText(TextOp::Tokens) => {
                let tokenizer = row.tokenizer(arg(1)?.number()? as usize)?;
                let count = if node.args.len() > 2 {
                    tokenizer.count_after(arg(0)?, arg(2)?)
                } else {
                    tokenizer.count(arg(0)?)
                };
                count.ok().map(Scalar::Num)
            }
            Op::OnText(op) if (0..node.args.len()).all(|i| arg(i).is_some()) => {
                let regex = node.regex.get_or_init(|| match op {
                    TextOp::Matches | TextOp::Extract => Regex::new(arg(1)?.text()?).ok(),
                    _ => None,
                });
                let x = (arg(0)?, self.nodes[node.args[0]].elem);
                text_op(op, x, arg(1), regex.as_ref())
            }
            _ => None,
        }
    }
}

impl Node {
    fn unknown(&self) -> Option<ExprRef> {
        match self.kind {
            Kind::Unknown(e) => Some(e),
            _ => None,
        }
    }

    fn column(&self) -> Option<(&str, &str)> {
        match &self.kind {
            Kind::Column { name, source } => Some((name, source)),
            _ => None,
        }
    }
}
