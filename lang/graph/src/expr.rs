//! Pure expressions as a shared DAG: the computations of `Map` nodes and the losses of `Train` nodes.
//!
//! Functions are inlined, params are folded, names are resolved. A node may be used by several others and is computed
//! once. All numbers are real; `none` is a missing value.

use serde::{Deserialize, Serialize};

use super::{AxisId, Reduce, StateId, TextOp, Unary, ValueId};
use crate::source::Span;

/// Index of an expression in [`super::Graph::exprs`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ExprRef(pub u32);

/// Element type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Elem {
    /// A real number, or none.
    Float,
    /// An integer.
    Int,
    /// true or false.
    Bool,
    /// A string, or none.
    Text,
    /// A list of `{role, content}` messages.
    Chat,
    /// A list of strings.
    TextList,
    /// A list of integers.
    IntList,
    /// A list of real numbers.
    FloatList,
    /// Any value of a row, for rewards and environments.
    Json,
    /// An image, or none.
    Image,
    /// A list of images.
    ImageList,
}

impl Elem {
    /// The type's name in the language.
    pub fn name(self) -> &'static str {
        match self {
            Elem::Float => "float",
            Elem::Int => "int",
            Elem::Bool => "bool",
            Elem::Text => "text",
            Elem::Chat => "chat",
            Elem::TextList => "text[]",
            Elem::IntList => "int[]",
            Elem::FloatList => "float[]",
            Elem::Json => "json",
            Elem::Image => "image",
            Elem::ImageList => "image[]",
        }
    }

    /// Whether values are images, which go only to `chat`, rewards and environments.
    pub fn is_image(self) -> bool {
        matches!(self, Elem::Image | Elem::ImageList)
    }

    /// Whether values are lists or objects, which programs pass on unchanged.
    pub fn is_json(self) -> bool {
        matches!(self, Elem::TextList | Elem::IntList | Elem::FloatList | Elem::Json)
    }
}

/// Element type and named axes, outermost first. A ragged axis is always last and always comes with
/// the axes it is ragged over.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Type {
    /// Element type.
    pub elem: Elem,
    /// Axes, as in `[B, G, T]`.
    pub axes: Vec<AxisId>,
}

impl Type {
    /// A type without axes.
    pub fn scalar(elem: Elem) -> Self {
        Type { elem, axes: vec![] }
    }
}

/// One operation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Expr {
    /// The operation.
    pub op: Op,
    /// Operands; every one has a smaller index than this expression.
    pub args: Vec<ExprRef>,
    /// The result type. Operands are broadcast to its axes by name.
    pub ty: Type,
    /// Source location.
    pub span: Span,
}

/// Operations. `x` is the first operand. Unless said otherwise the result has the union of the
/// operands' axes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Op {
    /// A constant.
    Number(f64),
    /// A constant.
    Bool(bool),
    /// A constant.
    Text(String),
    /// The output of a node. Gradients leave a loss through these leaves.
    Value(ValueId),
    /// A number carried over from the previous iteration.
    State(StateId),
    /// The current iteration, from 1.
    Iteration,
    /// The number of iterations of the run.
    Iterations,
    /// Element-wise on one operand.
    Unary(Unary),
    /// Element-wise on two operands.
    Binary(Binary),
    /// `if args[0] then args[1] else args[2]`, element-wise.
    Select,
    /// `x` limited to `args[1]..=args[2]`.
    Clamp,
    /// `x` as a constant: no gradient passes.
    Stop,
    /// Removes `axes`. `mean`/`sum`/`count` of booleans count the true ones.
    Reduce {
        /// The kind of reduction.
        op: Reduce,
        /// The axes removed; never empty.
        axes: Vec<AxisId>,
        /// `std`/`var` divide by n instead of n−1.
        biased: bool,
    },
    /// `y_t = x_{t-by}` along the ragged `axis`; where that lies outside the row, `args[1]`.
    Shift {
        /// The sequence axis.
        axis: AxisId,
        /// Offset: positive shifts towards later positions.
        by: i64,
    },
    /// The row's first element; the axis is removed. Zero for an empty row.
    First(AxisId),
    /// The row's last element; the axis is removed. Zero for an empty row.
    Last(AxisId),
    /// `x` (without `axis`) on the last element of each row, 0 on the others.
    AtLast(AxisId),
    /// `y_t = x_t + args[1]_t · y_{t+1}`, `y` after the end is 0.
    SuffixSum(AxisId),
    /// `y_t = x_t + args[1]_t · y_{t-1}`, `y` before the start is 0.
    PrefixSum(AxisId),
    /// The number of elements of each row of `x` along the ragged axis, which is removed.
    Len(AxisId),
    /// The position along `axis`, from 0. No operand.
    Index(AxisId),
    /// The element of `x` at `args[1]` along the fixed `axis`, which is removed. A ragged axis over it
    /// becomes the one of the picked responses.
    Pick(AxisId),
    /// The top-k elements of `x` along the fixed `axis`, by `args[1]`, on the axis `into`. Sorted in descending order;
    /// ties keep their order.
    Top {
        /// The axis selected from.
        axis: AxisId,
        /// The axis of the selected elements.
        into: AxisId,
    },
    /// The rows of `x` where `args[1]` holds, in their order, along the axis of the subset; no more
    /// than its limit.
    Restrict(AxisId),
    /// Converts `x` between this ragged axis of steps and one row per step, in either direction.
    Regroup(AxisId),
    /// Broadcasts the per-step `x` to tokens; `args[1]` is the step index of each token.
    AtSteps,
    /// Log-probabilities over the whole vocabulary; `x` is the `Distribution` of a forward pass. Only element-wise
    /// operations and `Likeliest` may occur between it and an `OverVocabulary`, which evaluates them in chunks of
    /// tokens.
    Vocabulary(AxisId),
    /// `x` at the top-k vocabulary entries of `args[1]`, where k is the size of the axis.
    Likeliest(AxisId),
    /// Reduces the vocabulary axis by sum, mean, min or max.
    OverVocabulary(Reduce, AxisId),
    /// Element-wise on text.
    OnText(TextOp),
    /// For each element, the reduction of `x` over the elements along `axes` whose key, `args[1]`, matches its own. It has no gradient.
    Keyed { op: Reduce, axes: Vec<AxisId>, biased: bool, matching: KeyMatch },
    /// The texts along the axis, which is removed, with the separator `args[1]` between them.
    JoinAlong(AxisId),
    /// Uniform random numbers in [0, 1) from the stream with this number. The operands only give its axes their lengths.
    Uniform(u32),
}

/// The elements that a keyed reduction takes. A key that is none matches nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyMatch {
    /// `by:`
    Equal,
    /// `upto:`
    AtMost,
}

/// Element-wise operations on two operands. A comparison with none is false, `Ne` included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Binary {
    Add,
    Sub,
    Mul,
    Div,
    Rem,
    Pow,
    Min,
    Max,
    Eq,
    Ne,
    Lt,
    Le,
    Gt,
    Ge,
    And,
    Or,
}
