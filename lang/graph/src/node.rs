//! The calls of a program: what each node does.

use serde::{Deserialize, Serialize};

use super::{
    Append, AxisId, DataId, Engine, ExprRef, Metric, ModelId, Priority, RewardId, RolloutId, Stale, StateId, ValueId,
};
use crate::source::Span;

/// When a node runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Scope {
    /// In every iteration.
    Step,
    /// In the evaluation of this index.
    Eval(u32),
}

/// A node: one call.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Node {
    /// The name in plans, traces, metrics and errors: `roll`, `ref`, `train policy`.
    pub name: String,
    /// When it runs.
    pub scope: Scope,
    /// What it does.
    pub kind: NodeKind,
    /// The statement.
    pub span: Span,
}

/// What a node does.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum NodeKind {
    /// Takes the next rows of a data set.
    Load {
        /// Which one.
        data: DataId,
        /// The row axis.
        axis: AxisId,
        /// Column index in the data set and the value it becomes; only the columns in use.
        columns: Vec<(usize, ValueId)>,
        /// Rows for which this is false are passed over. It reads one row at a time.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        filter: Option<ExprRef>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        priority: Option<Priority>,
    },
    /// Samples responses.
    Generate {
        /// The model, at the version of its incoming edge.
        model: ModelId,
        /// Text or chat, over the row axis.
        prompt: ExprRef,
        /// Through the chat template, with its generation prompt.
        chat: bool,
        /// How tokens are drawn.
        sampling: Sampling,
        /// The age of the weights that sample; see [`super::Graph::staleness`].
        stale: Stale,
        /// Who answers its turns.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        with: Option<With>,
        /// Who samples, if not the ranks.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        engine: Option<Box<Engine>>,
        /// What is made.
        rollout: RolloutId,
        /// The members in use.
        members: Vec<(Member, ValueId)>,
    },
    /// Tokenises texts of the data as responses, EOS appended.
    Answer {
        /// The tokenizer is this model's.
        model: ModelId,
        /// Text or chat, over the row axis.
        prompt: ExprRef,
        /// Through the chat template.
        chat: bool,
        /// The responses' text.
        text: ExprRef,
        /// What is made.
        rollout: RolloutId,
        /// The members in use.
        members: Vec<(Member, ValueId)>,
    },
    /// Makes a rollout of the tokens of another.
    Select {
        /// Of which rollout.
        from: RolloutId,
        /// Which ones.
        by: Selection,
        /// What is made.
        rollout: RolloutId,
        /// The members in use.
        members: Vec<(Member, ValueId)>,
    },
    /// Runs a model over a rollout: one pass, however many outputs.
    Forward(Forward),
    /// Calls an external reward.
    Reward {
        /// Which one.
        reward: RewardId,
        /// Its arguments, all broadcast to the result's axes.
        args: Vec<ExprRef>,
        /// The result.
        value: ValueId,
    },
    /// Computes a pure expression.
    Map {
        /// The expression.
        expr: ExprRef,
        /// The result.
        value: ValueId,
    },
    /// Updates a model.
    Train(Train),
    /// Gives a state its value for the next iteration.
    Next {
        /// Which state.
        state: StateId,
        /// A scalar, or one number for each of some rows.
        expr: ExprRef,
    },
    /// Adds rows to a pool, for later iterations.
    Append(Append),
    /// Moves a frozen model's weights towards another's: w + rate · (v - w). The other is read as the
    /// iteration leaves it.
    Blend {
        /// The model that moves.
        model: ModelId,
        /// Where to.
        toward: ModelId,
        /// A scalar from 0 to 1.
        rate: ExprRef,
    },
}

impl NodeKind {
    /// Every expression it holds.
    pub fn exprs(&self) -> Vec<ExprRef> {
        match self {
            NodeKind::Load { filter, priority, .. } => {
                filter.iter().copied().chain(priority.map(Priority::expr)).collect()
            }
            NodeKind::Append(append) => append.values.iter().map(|(_, e, _)| *e).chain([append.condition]).collect(),
            NodeKind::Forward(_) => vec![],
            NodeKind::Generate { prompt, with, .. } => {
                let args = with.iter().flat_map(|with| &with.args);
                std::iter::once(prompt).chain(args).copied().collect()
            }
            NodeKind::Answer { prompt, text, .. } => vec![*prompt, *text],
            NodeKind::Reward { args, .. } => args.clone(),
            NodeKind::Map { expr, .. } | NodeKind::Next { expr, .. } => vec![*expr],
            NodeKind::Blend { rate, .. } => vec![*rate],
            &NodeKind::Select { mut by, .. } => Vec::from_iter(by.operand().copied()),
            NodeKind::Train(t) => {
                let metrics = t.metrics.iter().map(|m| m.expr);
                std::iter::once(t.loss).chain(metrics).chain(t.condition).collect()
            }
        }
    }

    /// The passes of a model over rollouts that it runs.
    pub fn forwards(&self) -> &[Forward] {
        match self {
            NodeKind::Forward(f) => std::slice::from_ref(f),
            NodeKind::Train(t) => &t.forwards,
            _ => &[],
        }
    }

    /// Every value it makes, for itself or for others.
    pub fn values(&self) -> Vec<ValueId> {
        match self {
            NodeKind::Load { columns, .. } => columns.iter().map(|(_, v)| *v).collect(),
            NodeKind::Generate { members, .. }
            | NodeKind::Answer { members, .. }
            | NodeKind::Select { members, .. } => members.iter().map(|(_, v)| *v).collect(),
            NodeKind::Next { .. } | NodeKind::Append(_) | NodeKind::Blend { .. } => vec![],
            NodeKind::Forward(_) | NodeKind::Train(_) => {
                let outputs = self.forwards().iter().flat_map(|f| &f.outputs);
                outputs.map(|(_, v)| *v).collect()
            }
            NodeKind::Reward { value, .. } | NodeKind::Map { value, .. } => vec![*value],
        }
    }

    /// The model whose next version it makes: by training it, or by moving it towards another.
    pub fn changes(&self) -> Option<ModelId> {
        match self {
            NodeKind::Train(train) => Some(train.model),
            NodeKind::Blend { model, .. } => Some(*model),
            _ => None,
        }
    }

    /// Whether it sets a state or a pool, of which every section has a copy.
    pub fn carries(&self) -> bool {
        matches!(self, NodeKind::Next { .. } | NodeKind::Append(_))
    }

    /// The members in use of the rollout that it makes.
    pub fn members(&self) -> &[(Member, ValueId)] {
        match self {
            NodeKind::Generate { members, .. }
            | NodeKind::Answer { members, .. }
            | NodeKind::Select { members, .. } => members,
            _ => &[],
        }
    }

    /// Whether this call's sampler reports other log-probabilities than `.logp` stands for, so that a forward pass has to give them.
    pub fn needs_rescoring(&self) -> bool {
        match self {
            NodeKind::Generate { sampling, engine, .. } => {
                sampling.scored_truncation().is_some()
                    || engine.as_ref().is_some_and(|engine| engine.kind.alters_logp(sampling))
            }
            _ => false,
        }
    }

    /// The rollout it makes, if it makes one.
    pub fn rollout(&self) -> Option<RolloutId> {
        match self {
            NodeKind::Generate { rollout, .. }
            | NodeKind::Answer { rollout, .. }
            | NodeKind::Select { rollout, .. } => Some(*rollout),
            _ => None,
        }
    }
}

/// `with: shop(goal)`
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct With {
    /// The environment.
    pub env: RewardId,
    /// What each episode is reset with, over the axes of the prompts.
    pub args: Vec<ExprRef>,
}

/// How a rollout is made of another.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Selection {
    /// The one at `index`; the axis is removed.
    Pick {
        /// The axis of responses.
        axis: AxisId,
        /// An index a row.
        index: ExprRef,
    },
    /// The `k` with the largest `by`, largest first, earlier first among equals.
    Top {
        /// The axis of responses.
        axis: AxisId,
        /// A number per response.
        by: ExprRef,
        /// The axis of those that are kept.
        into: AxisId,
    },
    /// All of them, behind other prompts.
    Prompt {
        /// Text or chat, over some of the axes of the responses.
        prompt: ExprRef,
        /// Through the chat template.
        chat: bool,
        /// Whose template.
        model: ModelId,
    },
    /// Every step of every response, with all that stands before it as its prompt.
    Steps {
        /// The text with which a step ends, or a boolean per token with which one begins; none for the turns of episodes.
        separator: Option<ExprRef>,
        /// The ragged axis of the steps.
        axis: AxisId,
    },
    /// The rollout's responses from earlier iterations, in this column of a pool's batch.
    Pooled(usize),
}

impl Selection {
    /// The expression that it reads.
    pub fn operand(&mut self) -> Option<&mut ExprRef> {
        match self {
            Selection::Pick { index: e, .. } | Selection::Top { by: e, .. } | Selection::Prompt { prompt: e, .. } => {
                Some(e)
            }
            Selection::Steps { separator, .. } => separator.as_mut(),
            Selection::Pooled(_) => None,
        }
    }
}

/// A forward pass of a model over a rollout.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Forward {
    /// The model.
    pub model: ModelId,
    /// What it reads.
    pub rollout: RolloutId,
    /// What it gives.
    pub outputs: Vec<(ForwardOutput, ValueId)>,
    /// Temperature of `logp` and `entropy`.
    pub temperature: f64,
    /// Truncation of `logp` and `entropy`, for a rollout with `renormalize: true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub truncation: Option<Truncation>,
    /// The call.
    pub span: Span,
}

/// One result of a forward pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ForwardOutput {
    /// Log-probability of each response token.
    Logp,
    /// Entropy of the next-token distribution at each response token.
    Entropy,
    /// Value of the state before each response token.
    Value,
    /// Value of the state after the last response token.
    End,
    /// The score of each response.
    Score,
    /// The next-token distribution at each response token, kept as the hidden state that it follows from.
    Distribution,
}

impl ForwardOutput {
    /// The verb or member that asks for it.
    pub fn name(self) -> &'static str {
        match self {
            ForwardOutput::Logp | ForwardOutput::Distribution => "logp",
            ForwardOutput::Entropy => "entropy",
            ForwardOutput::Value => "value",
            ForwardOutput::End => "end",
            ForwardOutput::Score => "score",
        }
    }
}

/// A rollout's members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Member {
    /// The decoded responses.
    Text,
    /// Log-probability of each token as sampled, at its temperature.
    Logp,
    /// Ended by EOS or a stop string rather than by the limit.
    Finished,
    /// Whether each token is one that the assistant says, in a response that is a conversation.
    Assistant,
    /// What an episode earned.
    Reward,
    /// What each turn earned, on its last token.
    TurnReward,
    /// The turn of each token, from 0.
    Turn,
    /// The turns of an episode.
    Turns,
    /// The messages after the prompt.
    Chat,
    /// The whole conversation with its tokens, for a prompt that continues it. Programs write the rollout's name.
    History,
    /// Of steps: the text of the response before each.
    Before,
    /// Of steps: the step of each token of the whole responses, from 0.
    Step,
    /// Weight versions since each token was sampled.
    Age,
    /// Of turns: the environment's text before each.
    Observation,
    /// Of an agent: the `model` that the request of each token, or of each turn, has named.
    Role,
    /// The separate contexts of an episode.
    Threads,
}

impl Member {
    /// Whether an environment gives it as a reward.
    pub fn is_reward(self) -> bool {
        matches!(self, Member::Reward | Member::TurnReward)
    }
}

/// How tokens are drawn. Everything is constant by the time the graph exists.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sampling {
    /// 0 is greedy.
    pub temperature: f64,
    /// Smallest set of most likely tokens with at least this mass.
    pub top_p: Option<f64>,
    /// So many most likely tokens.
    pub top_k: Option<usize>,
    /// EOS is not drawn before this many tokens.
    pub min_tokens: usize,
    /// Ends a response when its text contains one of these.
    pub stop: Vec<String>,
    /// Leaves out tokens that are less likely than this share of the likeliest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_p: Option<f64>,
    /// Whether `.text` ends before the stop string.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub excludes_stop: bool,
    /// Whether the rollout's log-probabilities are those of the truncated distribution.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub renormalize: bool,
}

impl Sampling {
    /// The filters that remove tokens before a draw, if any does.
    pub fn truncation(&self) -> Option<Truncation> {
        let filters = Truncation { top_k: self.top_k, top_p: self.top_p.filter(|p| *p < 1.0), min_p: self.min_p };
        (self.temperature > 0.0 && filters != Truncation::default()).then_some(filters)
    }

    /// The truncation under which the rollout is scored.
    pub fn scored_truncation(&self) -> Option<Truncation> {
        self.truncation().filter(|_| self.renormalize)
    }
}

/// The filters of a next-token distribution, in the order in which they apply; see [`Sampling`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Truncation {
    pub top_k: Option<usize>,
    pub top_p: Option<f64>,
    pub min_p: Option<f64>,
}

/// The only thing that makes a new version of a model.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Train {
    /// The model.
    pub model: ModelId,
    /// The rows that it is trained on; `None`: those of the step's first data set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub over: Option<AxisId>,
    /// What chooses them, where `rows` does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<ExprRef>,
    /// How many of them an update uses; `None`: all.
    pub minibatch: Option<usize>,
    /// Passes over the rollout.
    pub epochs: usize,
    /// Rows are put in a new order for each pass.
    pub shuffle: bool,
    /// Live passes; their outputs are leaves of `loss` and `metrics`.
    pub forwards: Vec<Forward>,
    /// A scalar.
    pub loss: ExprRef,
    /// What is logged, averaged over the updates.
    pub metrics: Vec<Metric>,
}
