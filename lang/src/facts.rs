//! Name resolutions and types of a program: the side table for editors.
//!
//! It is filled during lowering, also when there are errors. A function is lowered at its calls, so the names in its
//! body have the types of its first call.

use crate::graph::{Axis, AxisId, Data, DataId, Model, ModelId, Reward, RewardId, Rollout, RolloutId, Type};
use crate::source::Span;

/// Occurrences of names and the types of expressions.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// Every resolved occurrence of a name, definitions included.
    pub names: Vec<Occurrence>,
    /// The type of every expression, in lowering order; operands first.
    pub values: Vec<(Span, Type)>,
    /// The axes that types refer to.
    pub axes: Vec<Axis>,
    /// The models.
    pub models: Vec<Model>,
    /// The datasets.
    pub data: Vec<Data>,
    /// The rewards.
    pub rewards: Vec<Reward>,
    /// The rollouts.
    pub rollouts: Vec<Rollout>,
    /// The rollouts that have an environment.
    pub episodes: Vec<RolloutId>,
    /// The rollouts whose environment is an agent.
    pub agents: Vec<RolloutId>,
}

/// An occurrence of a name.
#[derive(Clone, Debug)]
pub struct Occurrence {
    /// Source location.
    pub span: Span,
    /// The span of the definition; `span` itself at the definition, `None` for a built-in.
    pub def: Option<Span>,
    /// The resolution of the name.
    pub kind: NameKind,
}

/// The entity that a name resolves to.
#[derive(Clone, Debug, PartialEq)]
pub enum NameKind {
    /// A value: a binding, a column, a param, a member, an argument.
    Value(Type),
    /// One axis.
    Axis(AxisId),
    /// Several axes, as an argument of a function.
    Axes(Vec<AxisId>),
    /// A model.
    Model(ModelId),
    /// The result of `generate` or `answer`.
    Rollout(RolloutId),
    /// A prompt that goes through the chat template.
    Prompt,
    /// A dataset.
    Data(DataId),
    /// An external reward.
    Reward(RewardId),
    /// A function of a file; its definition is its name there.
    Function,
    /// An operator or verb of the language.
    Builtin,
    /// A name of which the graph knows nothing: its definition has an error, or it is a model behind a server.
    Unknown,
}

impl Facts {
    /// A type as the language writes it: `float[B, G, T]`.
    pub fn show_type(&self, ty: &Type) -> String {
        crate::graph::show_type(&self.axes, ty)
    }
}
