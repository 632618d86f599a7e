//! The program as a static dataflow graph: the result of lowering and the input of every later stage.
//!
//! Nodes are model function calls, rewards, maps and training; edges carry data or a model version. The graph holds no
//! syntax: params are folded to their values, functions are inlined, axes are numbered. It is serialisable, so one
//! compilation can be sent to every rank.
//!
//! Spans, diagnostics and number formatting are here too, so that the runtime does not depend on `rlhf-lang`.

mod arithmetic;
mod dag;
mod data_part;
pub mod diag;
pub mod display;
mod engine;
mod eval;
mod expr;
mod format;
mod functions;
mod inspection;
mod metric;
mod mixture;
mod model;
mod node;
pub mod numbers;
mod op_properties;
mod place;
mod pool;
mod removed_step;
mod reward_columns;
mod reward_record;
mod rollout;
mod rounds;
pub mod show;
pub mod source;
mod staleness;
mod start;
mod text_functions;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

pub use dag::{Dag, NodeId};
pub use data_part::DataPart;
pub use engine::{Engine, EngineKind, Served, ServedModel, Transfer, url_mistake};
pub use eval::{Eval, StandardError};
pub use expr::{Binary, Elem, Expr, ExprRef, KeyMatch, Op, Type};
pub use format::{DataFormat, listed_paths};
pub use functions::{Builtin, Reduce, TextOp, Unary};
pub use inspection::{Assertion, Binding, BoundValue, Inspection, LossTerm};
pub use metric::{CHOSEN_LOGP, Direction, HELD_CHOSEN_LOGP, MetricFacts};
pub use mixture::{MixedTask, Mixture, name_in_mixture, name_in_task};
pub use model::{
    Agent, Base, Dtype, HELD_MEASURE, Init, Judge, Lora, Model, ModelKind, Moments, Optim, Per, PythonOptions, Reward,
    RewardSource, Rounding, Thoughts, header_variables,
};
pub use node::{
    Case, Forward, ForwardOutput, LongResponses, Member, Node, NodeKind, Sampling, Scope, Selection, Train, Truncation,
    With,
};
pub use op_properties::ReduceProperties;
pub use place::{Cluster, Placed, Setting, WrittenPlan, idle_replicas};
pub use pool::{Append, Pool, PoolColumn, Priority};
pub use removed_step::{EVALUATION_BATCH, RemovedStep};
pub use reward_columns::RewardColumns;
pub use reward_record::{RewardOrigin, RewardRecord, RolloutReward, Scorer};
pub use rollout::Rollout;
pub use staleness::{Stale, Staleness};
pub use start::{Prefix, Start};
pub use text_functions::{Primitive, common_text};

use source::Span;

/// Index into [`Graph::axes`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AxisId(pub u32);
/// Index into [`Graph::values`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ValueId(pub u32);
/// Index into [`Graph::models`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ModelId(pub u32);
/// Index into [`Graph::data`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DataId(pub u32);
/// Index into [`Graph::rewards`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RewardId(pub u32);
/// Index into [`Graph::rollouts`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RolloutId(pub u32);

/// Index into [`Graph::states`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StateId(pub u32);

/// A checked program with its params resolved.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Graph {
    /// The program's name: its file's stem.
    pub name: String,
    /// The program's `//!` documentation.
    pub doc: String,
    /// Params in order, with the values of this run.
    pub params: Vec<Param>,
    /// All axes.
    pub axes: Vec<Axis>,
    /// Datasets.
    pub data: Vec<Data>,
    /// Models.
    pub models: Vec<Model>,
    /// External rewards and environments.
    pub rewards: Vec<Reward>,
    /// Numbers carried from one iteration to the next.
    pub states: Vec<State>,
    /// Rollouts: the results of `generate` and `answer`, and selections of them.
    pub rollouts: Vec<Rollout>,
    /// Named values and the anonymous outputs of nodes.
    pub values: Vec<Value>,
    /// The expression arena; operands precede their users.
    pub exprs: Vec<Expr>,
    /// Length of the run.
    pub schedule: Schedule,
    /// Order in which the step reads rows.
    pub order: RowOrder,
    /// The selection for which the step reads further batches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refill: Option<Refill>,
    /// Nodes and edges of the step and of every eval.
    pub dag: Dag,
    /// Metrics that the step logs outside `train`.
    pub metrics: Vec<Metric>,
    /// The evaluations.
    pub evals: Vec<Eval>,
    /// The calls of `standard_error`, whose bodies are inlined.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub standard_errors: Vec<StandardError>,
    /// The program's `place` block.
    pub place: Option<WrittenPlan>,
    /// Imported functions in use, such as `std.kl.k3`. For display only: their bodies are inlined.
    pub imports: Vec<String>,
    /// The assertions of the step outside `train`. Each condition is the value of a node that precedes every update.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub assertions: Vec<Assertion>,
    /// The contents of a recorded batch.
    #[serde(default)]
    pub inspection: Inspection,
    /// The reward of each sampled rollout.
    #[serde(default)]
    pub reward_record: RewardRecord,
    /// Present if the run has several tasks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mixture: Option<Mixture>,
    /// Present if the run only evaluates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removed_step: Option<RemovedStep>,
}

/// Dynamic sampling: `rows D = B where …, limit: 8, rounds: 4`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Refill {
    /// `B`, which grows by a batch in every round.
    pub rows: AxisId,
    /// A boolean per row.
    pub condition: ValueId,
    /// Number of rows that must satisfy the condition.
    pub limit: usize,
    /// Maximum number of batches per iteration.
    pub rounds: usize,
}

/// A resolved param.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Param {
    /// The name.
    pub name: String,
    /// The type as written: `int`, `float`, `"a" | "b"`, …
    pub ty: String,
    /// The range as written, if any.
    pub range: Option<String>,
    /// The doc line.
    pub doc: String,
    /// The default as written.
    pub default: Option<String>,
    /// The value of this run.
    pub value: Const,
    /// Whether the user overrode the default.
    pub overridden: bool,
    /// The declaration.
    pub span: Span,
}

/// The override, as in `held=none`, that disables a dataset and its evaluations.
pub const NO_DATA: &str = "none";

/// Whether the value of a param may be shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Secrecy {
    /// The type `secret`: masked where it is shown, and sealed where it is stored.
    Secret,
    /// The type `public`, a choice, a number, a bool, a checkpoint or a path.
    Public,
    /// Any other text, which is judged by its name and its value.
    Undeclared,
}

impl Param {
    /// The secrecy that the type declares.
    pub fn secrecy(&self) -> Secrecy {
        match &*self.ty {
            "secret" => Secrecy::Secret,
            "public" | "int" | "float" | "bool" | "checkpoint" | "path" | "data" => Secrecy::Public,
            _ if self.alternatives().next().is_some() => Secrecy::Public,
            _ => Secrecy::Undeclared,
        }
    }

    /// The alternatives of a choice as written, without their quotes. Other types have none.
    pub fn alternatives(&self) -> impl Iterator<Item = &str> {
        self.ty.split('"').skip(1).step_by(2)
    }

    /// The value, if this replaces the source of an item. `ty` is then the item's keyword.
    pub fn source(&self) -> Option<&str> {
        match (&*self.ty, &self.value) {
            ("data" | "reward" | "env", Const::Text(text)) => Some(text),
            _ => None,
        }
    }
}

/// A constant.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Const {
    /// true or false.
    Bool(bool),
    /// An integer.
    Int(i64),
    /// A real number.
    Float(f64),
    /// Text, a path, a checkpoint or an enum case.
    Text(String),
}

impl std::fmt::Display for Const {
    fn fmt(&self, f: &mut std::fmt::Formatter) -> std::fmt::Result {
        match self {
            Const::Bool(value) => value.fmt(f),
            Const::Int(value) => value.fmt(f),
            Const::Float(value) => value.fmt(f),
            Const::Text(value) => write!(f, "{value:?}"),
        }
    }
}

impl Const {
    /// The numeric value, if the constant is a number.
    pub fn number(&self) -> Option<f64> {
        match self {
            Const::Int(value) => Some(*value as f64),
            Const::Float(value) => Some(*value),
            _ => None,
        }
    }

    /// The element type of the constant.
    pub fn elem(&self) -> Elem {
        match self {
            Const::Bool(_) => Elem::Bool,
            Const::Int(_) => Elem::Int,
            Const::Float(_) => Elem::Float,
            Const::Text(_) => Elem::Text,
        }
    }
}

/// A named axis.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Axis {
    /// The name; empty for the implicit row axis of `eval … over d`.
    pub name: String,
    /// The axis size.
    pub size: AxisSize,
    /// The axes it is ragged over, outermost first; empty unless it is ragged.
    pub parents: Vec<AxisId>,
    /// The axis that this one is selected from: `B` for `D` after `rows D = B where …`, or the token axis of all
    /// responses for the token axis of a picked one.
    pub of: Option<AxisId>,
    /// The span that introduces the axis.
    pub span: Span,
}

/// The size of an axis.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum AxisSize {
    /// A constant size.
    Fixed(usize),
    /// The number of rows of a dataset.
    Rows(DataId),
    /// A length per row, up to this limit.
    Ragged(usize),
    /// The rows that `rows … where …` keeps, at most this many.
    Subset(Option<usize>),
    /// One row per element of this ragged axis of steps, in order, so that a step can be a prompt.
    Steps(AxisId),
    /// The vocabulary, or its top-k tokens. No type has this axis: see [`Op::Vocabulary`].
    Vocabulary(Option<usize>),
}

/// A dataset.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Data {
    /// The name.
    pub name: String,
    pub format: DataFormat,
    /// The path as written, relative to the program's folder or to the working directory; the id of
    /// an `hf` dataset.
    pub path: String,
    /// The split of an `hf` dataset, or the sheet of a workbook.
    pub split: Option<String>,
    /// The configuration (subset) of an `hf` dataset.
    pub config: Option<String>,
    /// Columns.
    pub columns: Vec<Column>,
    /// Present for [`DataFormat::Pool`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<Pool>,
    /// Whether the program has a reward in Python, which may ask for columns that are not declared.
    #[serde(default)]
    pub has_python_reward: bool,
    /// Conversions of its rows.
    #[serde(default)]
    pub options: DataOptions,
    /// The declaration.
    pub span: Span,
    /// The path literal.
    pub path_span: Span,
}

impl Data {
    /// Whether its rows are read from a source of its own, unlike those of a pool, a mixture or a dataset that the run does not read.
    pub fn has_source(&self) -> bool {
        self.pool.is_none() && self.format != DataFormat::Mixture
    }

    /// Whether a column is declared as `image` or `image[]`.
    pub fn has_images(&self) -> bool {
        self.columns.iter().any(|column| column.elem.is_image())
    }

    /// Whether two datasets are read from the same files.
    pub fn has_same_source(&self, other: &Data) -> bool {
        self.path == other.path && self.split == other.split && self.config == other.config
    }

    /// Whether two datasets have the same rows: they have one source, and are not the two sides of its held-out share.
    pub fn has_same_rows(&self, other: &Data) -> bool {
        let is_other_side = self.options.part.is_some_and(|part| other.options.part == Some(part.complement()));
        self.has_same_source(other) && !is_other_side
    }
}

/// The options of a dataset beside its source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct DataOptions {
    /// Present if rows may have any of TRL's forms.
    pub trl: Option<TextPrompts>,
    /// Whether a reward may ask for any column, so that all are read.
    pub reads_all_columns: bool,
    /// Present if the source is split into training rows and held-out rows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub part: Option<DataPart>,
    /// Whether the run began before format 7. It keeps its split, its evaluated rows and the length of its epochs.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub predates_identities: bool,
    /// Whether the run began before format 9. It continues with rows that a new run refuses for what they leave unread.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub predates_message_check: bool,
}

/// The column that names the benchmark or the task of a row, as in verl.
pub const DATA_SOURCE: &str = "data_source";

/// The meaning of a prompt that is text, in a `chat` column.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TextPrompts {
    /// A user's message.
    Chat,
    /// A text to continue, without the chat template.
    Plain,
}

/// A column.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Column {
    /// The name in the program.
    pub name: String,
    /// The name in the file.
    pub source: String,
    /// The element type.
    pub elem: Elem,
    /// The declaration.
    pub span: Span,
    /// Whether the task has this column only because the algorithm imports it, as `hpt` does `demonstration`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_added: bool,
}

/// A number carried between iterations.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct State {
    /// The name.
    pub name: String,
    /// `float`, `int` or `bool`.
    pub elem: Elem,
    /// The value in the first iteration.
    pub init: Const,
    /// The dataset of a per-row state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per: Option<DataId>,
    /// The key column in `per`: rows with equal keys share a value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<usize>,
    /// The declaration.
    pub span: Span,
}

/// An output of a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Value {
    /// The name in the program: `adv`, `roll.text`, `question`.
    pub name: String,
    /// The type.
    pub ty: Type,
    /// The span of the binding.
    pub span: Span,
}

/// A logged number.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Metric {
    /// The name.
    pub name: String,
    /// A scalar.
    pub expr: ExprRef,
    /// The span of the name.
    pub span: Span,
}

/// The length of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Schedule {
    /// A number of iterations.
    Iterations(usize),
    /// A number of passes over the data.
    Epochs(usize),
}

/// The order in which the step reads its rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RowOrder {
    /// Reshuffled in every epoch, from the seed.
    #[default]
    Shuffled,
    /// The dataset's own order, in every epoch.
    Data,
}

/// An edge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Edge {
    /// A dependency on a value.
    Data(ValueId),
    /// A dependency on a rollout.
    Rollout(RolloutId),
    /// An ordering on a model's weights: a read precedes the update that overwrites them, or follows the update that
    /// produces them.
    Version(ModelId),
}

impl Graph {
    /// The nodes of a scope in an order in which every input precedes its use.
    pub fn order(&self, scope: Scope) -> Vec<NodeId> {
        self.dag.order().filter(|id| self.dag.node(*id).scope == scope).collect()
    }

    /// The metrics of an evaluation, or those that the step logs outside `train`.
    pub fn metrics_in(&self, scope: Scope) -> &[Metric] {
        match scope {
            Scope::Step => &self.metrics,
            Scope::Eval(index) => &self.evals[index as usize].metrics,
        }
    }

    /// An expression.
    pub fn expr(&self, id: ExprRef) -> &Expr {
        &self.exprs[id.0 as usize]
    }

    /// An axis.
    pub fn axis(&self, id: AxisId) -> &Axis {
        &self.axes[id.0 as usize]
    }

    /// A value.
    pub fn value(&self, id: ValueId) -> &Value {
        &self.values[id.0 as usize]
    }

    /// A model.
    pub fn model(&self, id: ModelId) -> &Model {
        &self.models[id.0 as usize]
    }

    /// Whether the program updates a model: by `train`, or by `next` for a frozen one.
    pub fn changes(&self, id: ModelId) -> bool {
        self.kinds().any(|kind| kind.changes() == Some(id))
    }

    /// The kind of a model; for a frozen model, the kind of its origin.
    pub fn head(&self, id: ModelId) -> &ModelKind {
        match &self.model(id).kind {
            ModelKind::Frozen(of) => match self.models.get(of.0 as usize) {
                Some(origin) => &origin.kind,
                None => &self.model(id).kind,
            },
            kind => kind,
        }
    }

    /// The original axis that `axis` was selected from, through any number of selections.
    pub fn origin(&self, axis: AxisId) -> AxisId {
        let mut origin = axis;
        while let Some(source) = self.axis(origin).of {
            origin = source;
        }
        origin
    }

    /// A rollout.
    pub fn rollout(&self, id: RolloutId) -> &Rollout {
        &self.rollouts[id.0 as usize]
    }

    /// The `generate` or `answer` that produced a rollout, looking through selections.
    pub fn maker(&self, rollout: RolloutId) -> Option<&NodeKind> {
        match self.kinds().find(|kind| kind.rollout() == Some(rollout))? {
            NodeKind::Select { from, .. } if *from != rollout => self.maker(*from),
            kind => Some(kind),
        }
    }

    /// The sampling options of a forward call's rollout, if the call's own model sampled it.
    pub fn own_sampling(&self, forward: &Forward) -> Option<&Sampling> {
        match self.maker(forward.rollout)? {
            kind @ NodeKind::Generate { model, sampling, .. }
                if *model == forward.model || kind.other_models().contains(&forward.model) =>
            {
                Some(sampling)
            }
            _ => None,
        }
    }

    /// All environments that a rollout's episodes may have.
    pub fn environments(&self, rollout: RolloutId) -> Vec<RewardId> {
        self.maker(rollout).into_iter().flat_map(NodeKind::environments).map(|with| with.env).collect()
    }

    /// The most turns of a rollout's episodes; `None` without an environment.
    pub fn max_turns(&self, rollout: RolloutId) -> Option<usize> {
        self.environments(rollout).into_iter().filter_map(|env| self.rewards[env.0 as usize].turns).max()
    }

    /// Whether any node calls a reward or an environment.
    pub fn calls(&self, reward: RewardId) -> bool {
        self.kinds().any(|kind| kind.externals().contains(&reward))
    }

    /// The environment of a rollout's episodes, or one of them if its call has several.
    pub fn environment(&self, rollout: RolloutId) -> Option<RewardId> {
        match self.maker(rollout)? {
            NodeKind::Generate { with, .. } => Some(with.as_ref()?.env),
            _ => None,
        }
    }

    /// Whether the token axis of an `answer` also has the tokens that are not the assistant's, which are otherwise only context.
    pub fn has_tokens_of_all_roles(&self, rollout: RolloutId) -> bool {
        self.reads(rollout, Member::Assistant)
            || matches!(self.maker(rollout), Some(NodeKind::Answer { is_unmasked: true, .. }))
    }

    /// Whether the program reads a member of a sampled rollout, or of a selection from it.
    pub fn reads(&self, sampled: RolloutId, wanted: Member) -> bool {
        let readers = self.kinds().filter(|kind| kind.members().iter().any(|(member, _)| *member == wanted));
        readers.filter_map(|kind| self.maker(kind.rollout()?)?.rollout()).any(|rollout| rollout == sampled)
    }

    /// Whether the program reads the rewards of an environment's episodes.
    pub fn reads_reward(&self, env: RewardId) -> bool {
        let readers = self.kinds().filter(|kind| kind.members().iter().any(|(member, _)| member.is_reward()));
        let is_unread = |case: &Case| !case.is_reward_read && case.with.as_ref().is_some_and(|with| with.env == env);
        readers.filter_map(NodeKind::rollout).any(|rollout| {
            let cases = self.maker(rollout).map_or(&[][..], NodeKind::cases);
            self.environments(rollout).contains(&env) && !cases.iter().any(is_unread)
        })
    }

    /// The rollout whose tokens a prompt begins with.
    pub fn continued(&self, prompt: ExprRef) -> Option<RolloutId> {
        let expr = self.expr(prompt);
        match expr.op {
            Op::Value(value) => self.kinds().find(|kind| kind.members().contains(&(Member::History, value)))?.rollout(),
            _ => self.continued(*expr.args.first()?),
        }
    }

    /// The datasets that the step or an evaluation reads, each with its row axis and its row filter.
    pub fn loads(&self, scope: Scope) -> impl Iterator<Item = (DataId, AxisId, Option<ExprRef>)> {
        self.order(scope).into_iter().filter_map(|id| match self.dag.node(id).kind {
            NodeKind::Load { data, axis, filter, .. } => Some((data, axis, filter)),
            _ => None,
        })
    }

    /// The `by` or `weight` of the batch along an axis.
    pub fn priority(&self, rows: AxisId) -> Option<Priority> {
        self.kinds().find_map(|kind| match *kind {
            NodeKind::Load { axis, priority, .. } if axis == rows => priority,
            _ => None,
        })
    }

    /// The pool settings of a dataset, if it is a pool.
    pub fn pool(&self, data: DataId) -> Option<Pool> {
        self.data[data.0 as usize].pool
    }

    /// The node that produces a value.
    pub fn node_of(&self, value: ValueId) -> Option<NodeId> {
        self.dag.order().find(|id| self.dag.node(*id).kind.values().contains(&value))
    }

    /// Upper bound on the rows that a `train` reads per iteration, or per round in a step with `rounds:`.
    pub fn trained_rows(&self, train: &Train) -> Option<usize> {
        let first = train.forwards.first().map(|f| self.origin(self.rollout(f.rollout).rows));
        self.most(train.over.or(first)?)
    }

    /// Upper bound on the responses in one update; `None` if that depends on the data.
    pub fn responses_per_update(&self, train: &Train) -> Option<usize> {
        let rounds = match self.refill {
            Some(refill) if train.over.is_none() => refill.rounds,
            _ => 1,
        };
        let rows = train.minibatch.or(self.trained_rows(train).map(|rows| rows.saturating_mul(rounds)))?;

        let responses_per_row = |forward: &Forward| {
            let axes = self.rollout(forward.rollout).axes();
            // `axes[0]` is the row axis. If it has one row per step, a row of the data counts once for each of its
            // steps.
            let inner_axes = self.steps(axes[0]).into_iter().chain(axes.into_iter().skip(1));
            inner_axes.fold(1, |count: usize, axis| count.saturating_mul(self.most(axis).unwrap_or(1)))
        };
        Some(rows.saturating_mul(train.forwards.iter().map(responses_per_row).fold(0, usize::saturating_add)))
    }

    /// If `axis` has one row for each step (or turn) of some split responses, the ragged axis of those steps.
    pub fn steps(&self, axis: AxisId) -> Option<AxisId> {
        match self.axis(axis).size {
            AxisSize::Steps(steps) => Some(steps),
            _ => None,
        }
    }

    /// Upper bound on the size of an axis.
    pub fn most(&self, axis: AxisId) -> Option<usize> {
        match self.axis(axis).size {
            AxisSize::Fixed(n) | AxisSize::Ragged(n) | AxisSize::Subset(Some(n)) => Some(n),
            AxisSize::Subset(None) => self.most(self.axis(axis).of?),
            AxisSize::Steps(steps) => {
                let mut size = self.most(steps)?;
                for parent in &self.axis(steps).parents {
                    size = size.saturating_mul(self.most(*parent)?);
                }
                Some(size)
            }
            AxisSize::Vocabulary(top_k) => top_k,
            AxisSize::Rows(_) => None,
        }
    }

    /// An expression and all its subexpressions, operands first. Bound names are expanded to their definitions.
    pub fn unfolded(&self, root: ExprRef) -> BTreeSet<ExprRef> {
        let mut parts = BTreeSet::new();
        let mut pending = vec![root];
        while let Some(id) = pending.pop() {
            if parts.insert(id) {
                pending.extend(self.expr(id).args.iter().copied().chain(self.definition(id)));
            }
        }
        parts
    }

    /// The values that an expression reads, also through bound names, each with its node.
    pub fn unfolded_values(&self, root: ExprRef) -> impl Iterator<Item = (ValueId, NodeId)> {
        self.unfolded(root).into_iter().filter_map(|part| match self.expr(part).op {
            Op::Value(value) => Some((value, self.node_of(value)?)),
            _ => None,
        })
    }

    /// For every expression, whether it reaches one of `values` through the operands that `operands` selects.
    pub fn depends_on(&self, values: &BTreeSet<ValueId>, operands: impl Fn(&Expr) -> &[ExprRef]) -> Vec<bool> {
        let mut depends: Vec<bool> = Vec::with_capacity(self.exprs.len());
        for expr in &self.exprs {
            depends.push(match expr.op {
                Op::Value(value) => values.contains(&value),
                _ => operands(expr).iter().any(|arg| depends[arg.0 as usize]),
            });
        }
        depends
    }

    /// The definition of a name that is bound to a pure expression.
    pub fn definition(&self, name: ExprRef) -> Option<ExprRef> {
        let Op::Value(bound) = self.expr(name).op else {
            return None;
        };
        self.kinds().find_map(|kind| match kind {
            NodeKind::Map { expr, value } if *value == bound => Some(*expr),
            _ => None,
        })
    }

    /// The kinds of all nodes, inputs before their uses.
    pub fn kinds(&self) -> impl Iterator<Item = &NodeKind> {
        self.dag.order().map(|id| &self.dag.node(id).kind)
    }

    /// A type as the language writes it: `float[B, G, T]`.
    pub fn show_type(&self, ty: &Type) -> String {
        show_type(&self.axes, ty)
    }
}

/// A type with the names of its axes.
pub fn show_type(axes: &[Axis], ty: &Type) -> String {
    let elem = ty.elem.name();
    if ty.axes.is_empty() {
        return elem.to_string();
    }
    let names: Vec<&str> = ty
        .axes
        .iter()
        .map(|a| match axes[a.0 as usize].name.as_str() {
            "" => "rows",
            name => name,
        })
        .collect();
    format!("{elem}[{}]", names.join(", "))
}
