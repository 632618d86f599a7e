//! Graph nodes: the calls of a program.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::engine::Served;
use super::{
    Append, Assertion, AxisId, DataId, Engine, ExprRef, Metric, ModelId, PoolColumn, Priority, RewardId, RolloutId,
    Stale, Start, StateId, ValueId,
};
use crate::source::Span;

/// The block that a node belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Scope {
    /// The step, which runs in every iteration.
    Step,
    /// The evaluation with this index.
    Eval(u32),
}

/// A node: one call.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Node {
    /// The name in plans, traces, metrics and errors: `roll`, `ref`, `train policy`.
    pub name: String,
    /// The enclosing step or evaluation.
    pub scope: Scope,
    /// The operation.
    pub kind: NodeKind,
    /// The statement.
    pub span: Span,
}

/// The operation of a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum NodeKind {
    /// Takes the next rows of a dataset.
    Load {
        /// The dataset.
        data: DataId,
        /// The row axis.
        axis: AxisId,
        /// Column index in the dataset and the value it becomes; only the columns in use.
        columns: Vec<(usize, ValueId)>,
        /// Row filter, evaluated one row at a time; rows for which it is false are skipped.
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
        /// Whether the chat template is applied, with its generation prompt.
        chat: bool,
        /// Sampling parameters.
        sampling: Sampling,
        /// The age of the weights that sample; see [`super::Graph::staleness`].
        stale: Stale,
        /// The environment that answers each turn. With `cases`, it is one of theirs.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        with: Option<With>,
        /// The external inference engine; `None` samples on the ranks.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        engine: Option<Box<Engine>>,
        /// The options `where:`, `prefix:` and `keep:`.
        #[serde(default, skip_serializing_if = "Start::is_plain")]
        start: Start,
        /// The ways in which prompts are sampled, if their rows choose among several. Each prompt takes the first whose
        /// condition holds.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        cases: Vec<Case>,
        /// The resulting rollout.
        rollout: RolloutId,
        /// The members in use.
        members: Vec<(Member, ValueId)>,
    },
    /// Tokenises texts of the data as responses, EOS appended.
    Answer {
        /// The model whose tokenizer is used.
        model: ModelId,
        /// Text or chat, over the row axis.
        prompt: ExprRef,
        /// Whether the chat template is applied.
        chat: bool,
        /// The responses' text.
        text: ExprRef,
        /// Whether each response gets its end token; `None` if all do.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        end: Option<ExprRef>,
        /// The treatment of responses beyond the limit of the token axis.
        #[serde(default, skip_serializing_if = "LongResponses::is_truncated")]
        long: LongResponses,
        /// Whether the program allows D318, and so trains on the messages of all roles.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_unmasked: bool,
        /// Whether the program allows D305, and so trains on blank answers.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        allows_blanks: bool,
        /// The resulting rollout.
        rollout: RolloutId,
        /// The members in use.
        members: Vec<(Member, ValueId)>,
    },
    /// Derives a rollout from the tokens of another.
    Select {
        /// The source rollout.
        from: RolloutId,
        /// The selection.
        by: Selection,
        /// The resulting rollout.
        rollout: RolloutId,
        /// The members in use.
        members: Vec<(Member, ValueId)>,
    },
    /// Runs a model over a rollout: one pass, however many outputs.
    Forward(Forward),
    /// Calls an external reward.
    Reward {
        /// The reward.
        reward: RewardId,
        /// Arguments, all broadcast to the result's axes.
        args: Vec<ExprRef>,
        /// `where:`. The reward is called only where it holds, and is 0, false or empty elsewhere.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        condition: Option<ExprRef>,
        /// The result.
        value: ValueId,
    },
    /// Reads a pool's column along the rows of its `per:`.
    Latest {
        of: PoolColumn,
        /// The value for rows without an entry; 0, false or empty if absent.
        otherwise: Option<ExprRef>,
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
        /// The state.
        state: StateId,
        /// A scalar, or one number per row for a per-row state.
        expr: ExprRef,
    },
    /// Adds rows to a pool, for later iterations.
    Append(Append),
    /// EMA update of a frozen model's weights w towards another's v: w + rate · (v - w). It reads v at the end of the
    /// iteration.
    #[serde(rename = "Blend")] // Stored jobs, and the digests of graphs, have this name.
    EmaUpdate {
        /// The updated model.
        model: ModelId,
        /// The target model.
        toward: ModelId,
        /// A scalar from 0 to 1.
        rate: ExprRef,
    },
    /// Has the servers of a model score a rollout.
    Served(Box<Served>),
}

impl NodeKind {
    /// All expressions that the node contains.
    pub fn exprs(&self) -> Vec<ExprRef> {
        match self {
            NodeKind::Load { filter, priority, .. } => {
                filter.iter().copied().chain(priority.map(Priority::expr)).collect()
            }
            NodeKind::Append(append) => append.values.iter().map(|(_, e, _)| *e).chain([append.condition]).collect(),
            NodeKind::Forward(_) | NodeKind::Served(_) => vec![],
            NodeKind::Latest { otherwise, .. } => Vec::from_iter(*otherwise),
            NodeKind::Generate { prompt, cases, .. } => {
                let args = self.environments().into_iter().flat_map(|with| &with.args);
                let args = args.chain(cases.iter().flat_map(|case| &case.condition));
                std::iter::once(prompt).chain(args).copied().chain(self.start().operands().map(|e| *e)).collect()
            }
            NodeKind::Answer { prompt, text, end, .. } => [*prompt, *text].into_iter().chain(*end).collect(),
            NodeKind::Reward { args, condition, .. } => args.iter().chain(condition).copied().collect(),
            NodeKind::Map { expr, .. } | NodeKind::Next { expr, .. } => vec![*expr],
            NodeKind::EmaUpdate { rate, .. } => vec![*rate],
            &NodeKind::Select { mut by, .. } => Vec::from_iter(by.operand().copied()),
            NodeKind::Train(train) => train.roots().chain(train.condition).collect(),
        }
    }

    /// The model that the node samples from, runs or trains; `None` for a reward or a served model.
    pub fn model(&self) -> Option<ModelId> {
        match self {
            NodeKind::Generate { model, .. } => Some(*model),
            NodeKind::Forward(forward) => Some(forward.model),
            NodeKind::Train(train) => Some(train.model),
            _ => None,
        }
    }

    /// Whether a plan places the node: it calls a model, an external reward or a served model.
    pub fn is_placed(&self) -> bool {
        self.model().is_some() || matches!(self, NodeKind::Reward { .. } | NodeKind::Served(_))
    }

    /// The models that play roles of a `generate` node's agent, other than the node's primary model.
    pub fn other_models(&self) -> BTreeSet<ModelId> {
        match self {
            NodeKind::Generate { model, with: Some(with), .. } => {
                with.roles.values().copied().filter(|other| other != model).collect()
            }
            _ => BTreeSet::new(),
        }
    }

    /// The cases of a `generate` node; none if it samples all prompts alike.
    pub fn cases(&self) -> &[Case] {
        if let NodeKind::Generate { cases, .. } = self { cases } else { &[] }
    }

    /// The sampling options of a `generate` node: those of each case, or its only ones.
    pub fn samplings(&self) -> impl Iterator<Item = &Sampling> {
        let own = match self {
            NodeKind::Generate { sampling, cases, .. } if cases.is_empty() => Some(sampling),
            _ => None,
        };
        self.cases().iter().map(|case| &case.sampling).chain(own)
    }

    /// The environments of a `generate` node.
    pub fn environments(&self) -> Vec<&With> {
        match self {
            NodeKind::Generate { with, cases, .. } if cases.is_empty() => with.iter().collect(),
            _ => self.cases().iter().flat_map(|case| &case.with).collect(),
        }
    }

    /// The reward that the node calls, or its environments.
    pub fn externals(&self) -> Vec<RewardId> {
        match self {
            NodeKind::Reward { reward, .. } => vec![*reward],
            _ => self.environments().into_iter().map(|with| with.env).collect(),
        }
    }

    /// The forward passes that the node runs.
    pub fn forwards(&self) -> &[Forward] {
        match self {
            NodeKind::Forward(forward) => std::slice::from_ref(forward),
            NodeKind::Train(train) => &train.forwards,
            _ => &[],
        }
    }

    pub fn served(&self) -> Option<&Served> {
        if let NodeKind::Served(served) = self { Some(served) } else { None }
    }

    /// The rollouts that the node scores, by forward passes or through servers, each with its outputs.
    pub fn scorings(&self) -> impl Iterator<Item = (RolloutId, &[(ForwardOutput, ValueId)])> {
        let passes = self.forwards().iter().map(|forward| (forward.rollout, &forward.outputs[..]));
        passes.chain(self.served().map(|served| (served.rollout, &served.outputs[..])))
    }

    /// The number of likeliest tokens that a `generate` node stores for each token that it samples.
    pub fn top_logprobs(&self) -> usize {
        let count = |(member, _): &(Member, ValueId)| if let Member::Likeliest(k) = member { *k } else { 0 };
        self.members().iter().map(count).max().unwrap_or(0)
    }

    /// All values that the node produces, including those that only it reads.
    pub fn values(&self) -> Vec<ValueId> {
        match self {
            NodeKind::Load { columns, .. } => columns.iter().map(|(_, v)| *v).collect(),
            NodeKind::Generate { members, .. }
            | NodeKind::Answer { members, .. }
            | NodeKind::Select { members, .. } => members.iter().map(|(_, v)| *v).collect(),
            NodeKind::Next { .. } | NodeKind::Append(_) | NodeKind::EmaUpdate { .. } => vec![],
            NodeKind::Forward(_) | NodeKind::Train(_) | NodeKind::Served(_) => {
                self.scorings().flat_map(|(_, outputs)| outputs).map(|(_, v)| *v).collect()
            }
            NodeKind::Reward { value, .. } | NodeKind::Latest { value, .. } | NodeKind::Map { value, .. } => {
                vec![*value]
            }
        }
    }

    /// The model that the node updates, by training or by an EMA update.
    pub fn changes(&self) -> Option<ModelId> {
        match self {
            NodeKind::Train(train) => Some(train.model),
            NodeKind::EmaUpdate { model, .. } => Some(*model),
            _ => None,
        }
    }

    /// Whether the node only reads rows or evaluates an expression. It is quick, and needs no model or worker.
    pub fn is_local(&self) -> bool {
        matches!(self, NodeKind::Load { .. } | NodeKind::Map { .. } | NodeKind::Latest { .. })
    }

    /// Whether the node writes a state or a pool, of which every section has a copy.
    pub fn carries(&self) -> bool {
        matches!(self, NodeKind::Next { .. } | NodeKind::Append(_))
    }

    /// The used members of the rollout that the node produces.
    pub fn members(&self) -> &[(Member, ValueId)] {
        match self {
            NodeKind::Generate { members, .. }
            | NodeKind::Answer { members, .. }
            | NodeKind::Select { members, .. } => members,
            _ => &[],
        }
    }

    /// Whether the sampler's log-probabilities differ from the definition of `.logp`, so that a forward pass must
    /// recompute them.
    pub fn needs_rescoring(&self) -> bool {
        match self {
            NodeKind::Generate { sampling, engine, .. } => {
                let mut options = self.samplings();
                sampling.scored_truncation().is_some()
                    || engine.as_ref().is_some_and(|engine| options.any(|options| engine.kind.alters_logp(options)))
            }
            _ => false,
        }
    }

    /// Whether the likeliest tokens of a `generate` node come from a forward pass of the weights that sampled. Only an engine
    /// returns them with its samples.
    pub fn rescores_likeliest(&self) -> bool {
        self.top_logprobs() > 0 && (self.needs_rescoring() || matches!(self, NodeKind::Generate { engine: None, .. }))
    }

    /// The rollout that the node produces, if any.
    pub fn rollout(&self) -> Option<RolloutId> {
        match self {
            NodeKind::Generate { rollout, .. }
            | NodeKind::Answer { rollout, .. }
            | NodeKind::Select { rollout, .. } => Some(*rollout),
            _ => None,
        }
    }
}

/// One way in which a `generate` call samples: that of a task of a mixture, or of a branch of `with: if …`.
///
/// The cases of a call agree on all options that change how its responses are scored, such as the temperature.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Case {
    /// A boolean per prompt, which depends only on the columns of its row. `None` holds for all prompts.
    pub condition: Option<ExprRef>,
    pub sampling: Sampling,
    pub with: Option<With>,
    /// The most tokens of a response, which is at most the limit of the response axis.
    pub max_tokens: usize,
    /// The index of its task in a mixture.
    pub task: Option<usize>,
    /// Whether the program or that task reads the rewards of its environment.
    pub is_reward_read: bool,
}

impl Case {
    /// The condition, and the arguments of the environment.
    pub fn operands(&mut self) -> impl Iterator<Item = &mut ExprRef> {
        self.with.iter_mut().flat_map(|with| &mut with.args).chain(&mut self.condition)
    }
}

/// The environment of a `generate` call: `with: shop(goal)`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct With {
    /// The environment.
    pub env: RewardId,
    /// Reset arguments of each episode, over the axes of the prompts.
    pub args: Vec<ExprRef>,
    /// The model that answers each role of an agent; empty if the call's model answers all. That model is one of them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub roles: BTreeMap<String, ModelId>,
}

/// The derivation of one rollout from another.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Selection {
    /// The response at `index`; the axis is removed.
    Pick {
        /// The axis of responses.
        axis: AxisId,
        /// One index per row.
        index: ExprRef,
    },
    /// The top-k responses by `by`, in descending order; ties keep their order.
    Top {
        /// The axis of responses.
        axis: AxisId,
        /// A number per response.
        by: ExprRef,
        /// The axis of the selected responses.
        into: AxisId,
    },
    /// All responses, with different prompts.
    Prompt {
        /// Text or chat, over some of the axes of the responses.
        prompt: ExprRef,
        /// Whether the chat template is applied.
        chat: bool,
        /// The model whose template is used.
        model: ModelId,
    },
    /// Every step of every response, with the preceding text as its prompt.
    Steps {
        /// The text that ends a step, or a boolean per token that starts one; `None` for the turns of episodes.
        separator: Option<ExprRef>,
        /// The ragged axis of the steps.
        axis: AxisId,
    },
    /// The rollout's responses from earlier iterations, in this column of a pool's batch.
    Pooled(usize),
    /// The rollout's responses to the same rows from earlier iterations. It may come before that rollout in the step.
    Latest(PoolColumn),
}

impl Selection {
    /// The expression that the selection reads.
    pub fn operand(&mut self) -> Option<&mut ExprRef> {
        match self {
            Selection::Pick { index: e, .. } | Selection::Top { by: e, .. } | Selection::Prompt { prompt: e, .. } => {
                Some(e)
            }
            Selection::Steps { separator, .. } => separator.as_mut(),
            Selection::Pooled(_) | Selection::Latest(_) => None,
        }
    }
}

/// A forward pass of a model over a rollout.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Forward {
    /// The model.
    pub model: ModelId,
    /// The input rollout.
    pub rollout: RolloutId,
    /// The requested outputs.
    pub outputs: Vec<(ForwardOutput, ValueId)>,
    /// Temperature of `logp` and `entropy`.
    pub temperature: f64,
    /// Truncation of `logp` and `entropy`, for a rollout with `renormalize: true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub truncation: Option<Truncation>,
    /// The call.
    pub span: Span,
}

impl Forward {
    /// The value that stands for the distributions over the vocabulary, if the call requests them.
    pub fn distribution(&self) -> Option<ValueId> {
        self.outputs.iter().find(|(output, _)| *output == ForwardOutput::Distribution).map(|(_, value)| *value)
    }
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
    /// The next-token distribution at each response token, stored as the final hidden state.
    Distribution,
}

impl ForwardOutput {
    /// The verb or member that requests the output.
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
    /// Mask of the assistant's tokens, in a response that is a conversation.
    Assistant,
    /// The total reward of an episode.
    Reward,
    /// The reward of each turn, on its last token.
    TurnReward,
    /// The turn of each token, from 0.
    Turn,
    /// The number of turns of an episode.
    Turns,
    /// The messages after the prompt.
    Chat,
    /// The whole conversation with its tokens, for a prompt that continues it. Programs write the rollout's name.
    History,
    /// The response text before each step; only for steps.
    Before,
    /// The step index of each token of the whole responses, from 0; only for steps.
    Step,
    /// Weight versions since each token was sampled.
    Age,
    /// The environment's text before each turn; only for turns.
    Observation,
    /// The `model` named in the request of each token or turn; only for agents.
    Role,
    /// The number of separate contexts of an episode.
    Threads,
    /// The text after the thought.
    Answer,
    /// The reasoning, without its marks.
    Thought,
    /// Whether an episode had a failure.
    Failed,
    /// Whether each token comes from `prefix:`.
    Given,
    /// The sampler's distribution at each token, of which this many likeliest tokens are stored.
    Likeliest(usize),
}

impl Member {
    /// Whether the member is the text of a response, or a part of it.
    pub fn is_text(self) -> bool {
        matches!(self, Member::Text | Member::Answer | Member::Thought)
    }

    /// Whether the member is a reward from an environment.
    pub fn is_reward(self) -> bool {
        matches!(self, Member::Reward | Member::TurnReward)
    }
}

/// Sampling parameters. All are constant once the graph exists.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sampling {
    /// Softmax temperature; 0 is greedy.
    pub temperature: f64,
    /// Smallest set of most likely tokens with at least this mass.
    pub top_p: Option<f64>,
    /// Number of most likely tokens to keep.
    pub top_k: Option<usize>,
    /// Number of tokens before which EOS is masked.
    pub min_tokens: usize,
    /// Ends a response when its text contains one of these.
    pub stop: Vec<String>,
    /// Minimum probability, as a fraction of the most likely token's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_p: Option<f64>,
    /// Whether `.text` ends before the stop string.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub excludes_stop: bool,
    /// Whether the rollout's log-probabilities are those of the truncated distribution.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub renormalize: bool,
    /// Whether the model's passes over the rollout use the MoE experts that sampled it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replay_routing: bool,
}

impl Sampling {
    /// The active top-k, top-p and min-p filters, if any.
    pub fn truncation(&self) -> Option<Truncation> {
        let filters = Truncation { top_k: self.top_k, top_p: self.top_p.filter(|p| *p < 1.0), min_p: self.min_p };
        (self.temperature > 0.0 && filters != Truncation::default()).then_some(filters)
    }

    /// The truncation under which the rollout is scored.
    pub fn scored_truncation(&self) -> Option<Truncation> {
        self.truncation().filter(|_| self.renormalize)
    }
}

/// The treatment of an `answer`'s response beyond the limit of its token axis. A plain document, which has no prompt, is
/// always truncated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LongResponses {
    /// The response is truncated.
    #[default]
    Truncated,
    /// The row is left out.
    LeftOut,
    /// The response is kept, so that only the model's context bounds its length.
    Whole,
}

impl LongResponses {
    /// Whether this is [`LongResponses::Truncated`].
    pub fn is_truncated(&self) -> bool {
        *self == LongResponses::Truncated
    }
}

/// The filters of a next-token distribution, in the order in which they apply; see [`Sampling`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Truncation {
    pub top_k: Option<usize>,
    pub top_p: Option<f64>,
    pub min_p: Option<f64>,
}

/// A `train` block: the gradient updates of one model.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Train {
    /// The model.
    pub model: ModelId,
    /// The row axis to train on; `None` means the rows of the step's first dataset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub over: Option<AxisId>,
    /// The condition that selects `over`, if it comes from `rows`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<ExprRef>,
    /// Rows per update; `None` means all.
    pub minibatch: Option<usize>,
    /// Passes over the rollout.
    pub epochs: usize,
    /// Whether rows are reshuffled in each epoch.
    pub shuffle: bool,
    /// Differentiable forward passes; their outputs are leaves of `loss` and `metrics`.
    pub forwards: Vec<Forward>,
    /// A scalar.
    pub loss: ExprRef,
    /// Logged metrics, averaged over the updates.
    pub metrics: Vec<Metric>,
    /// Conditions that are checked before each optimizer step.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub assertions: Vec<Assertion>,
}

impl Train {
    /// The expressions that each update evaluates: the loss, the metrics and the assertions.
    pub fn roots(&self) -> impl Iterator<Item = ExprRef> {
        let metrics = self.metrics.iter().map(|metric| metric.expr);
        let conditions = self.assertions.iter().map(|assertion| assertion.condition);
        std::iter::once(self.loss).chain(metrics).chain(conditions)
    }

    /// Whether any of its forward passes outputs distributions over the vocabulary.
    pub fn reads_vocabulary(&self) -> bool {
        self.forwards.iter().any(|forward| forward.distribution().is_some())
    }
}
