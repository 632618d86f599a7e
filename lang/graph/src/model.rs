//! Declarations of models, their optimizers, external rewards and environments.

use std::ops::Range;
use std::sync::LazyLock;

use regex::Regex;
use serde::{Deserialize, Serialize};

use super::{Elem, ExprRef, ModelId};
use crate::source::Span;

/// A model.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Model {
    /// The name.
    pub name: String,
    /// Architecture and checkpoint.
    pub kind: ModelKind,
    /// Storage and compute type of the parameters; `None` selects it by device.
    pub dtype: Option<Dtype>,
    /// The optimizer of a trained model.
    pub optim: Option<Optim>,
    /// LoRA settings; `None` trains all weights.
    pub lora: Option<Lora>,
    /// Weight of the MoE load-balancing loss; `None` leaves it to the checkpoint's `config.json`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balance: Option<f64>,
    /// Whether the residual stream of a bf16 model is in f32. A frozen model takes its origin's.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub f32_residual: bool,
    /// Weight initialisation.
    pub init: Init,
    /// The declaration.
    pub span: Span,
    /// The path of a chat template that replaces the checkpoint's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
    /// That template's text as a resumed run stored it, which replaces the file.
    #[serde(skip)]
    pub stored_template: Option<String>,
    /// Maximum tokens of an image; `None` leaves it to the checkpoint's processor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_tokens: Option<usize>,
}

impl super::Graph {
    /// The `template:` of a model, or of a frozen model's origin.
    pub fn template(&self, id: ModelId) -> Option<&str> {
        match self.model(id).kind {
            ModelKind::Frozen(origin) => self.models.get(origin.0 as usize)?.template.as_deref(),
            _ => self.model(id).template.as_deref(),
        }
    }

    /// The `image_tokens:` of a model, or of a frozen model's origin.
    pub fn image_tokens(&self, id: ModelId) -> Option<usize> {
        match self.model(id).kind {
            ModelKind::Frozen(origin) => self.models.get(origin.0 as usize)?.image_tokens,
            _ => self.model(id).image_tokens,
        }
    }

    /// Whether the program has a column of images, or a model with `image_tokens:`.
    pub fn declares_images(&self) -> bool {
        self.data.iter().any(super::Data::has_images) || self.models.iter().any(|model| model.image_tokens.is_some())
    }

    /// The environment variables that the program names for rewards, headers and engines.
    pub fn secrets(&self) -> Vec<&str> {
        let mut names = vec![];
        for reward in &self.rewards {
            names.extend(reward.secrets.iter().map(String::as_str));
            if let RewardSource::Http { headers, .. } = &reward.source {
                names.extend(headers.iter().flat_map(|(_, value)| header_variables(value)).map(|(_, name)| name));
            }
        }

        for (.., engine) in self.engines() {
            names.extend(engine.token.as_deref().into_iter().chain(engine.admin_variable()));
        }
        names.extend(self.served_calls().filter_map(|(_, call)| call.model.engine.token.as_deref()));
        names
    }

    /// The bf16 rounding of a model. A frozen model uses its origin's. Any other model without an optimizer uses that of
    /// the first trained model with the same checkpoint, so that a policy and its reference start with equal weights.
    /// If there is no such model, it uses that of the first trained model.
    pub fn rounding(&self, id: ModelId) -> Option<Rounding> {
        let model = self.model(id);
        if let ModelKind::Frozen(origin) = model.kind {
            return self.rounding(origin);
        }

        let same_checkpoint = self.models.iter().filter(|other| other.kind.checkpoint() == model.kind.checkpoint());
        std::iter::once(model)
            .chain(same_checkpoint)
            .chain(&self.models)
            .find_map(|model| model.optim.as_ref())?
            .rounding
    }

    /// The LoRA settings of a model; for a frozen copy, those of its origin.
    pub fn lora(&self, id: ModelId) -> Option<&Lora> {
        match self.model(id).kind {
            ModelKind::Frozen(origin) => self.lora(origin),
            _ => self.model(id).lora.as_ref(),
        }
    }
}

/// The kind of a model.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ModelKind {
    /// A causal language model from a checkpoint.
    Causal {
        /// A directory or a hub id.
        checkpoint: String,
        /// The span of the checkpoint argument.
        span: Span,
    },
    /// A model with a scalar head: a critic or a reward model.
    Scalar {
        /// A directory or a hub id.
        checkpoint: String,
        /// Granularity of the output.
        per: Per,
        /// The span of the checkpoint argument.
        span: Span,
    },
    /// The initial weights of another model.
    Frozen(ModelId),
}

impl ModelKind {
    /// The checkpoint as named in the program; `None` for a frozen model, which uses its origin's.
    pub fn checkpoint(&self) -> Option<&str> {
        Some(self.checkpoint_at()?.0)
    }

    /// The checkpoint, with the span of its argument.
    pub fn checkpoint_at(&self) -> Option<(&str, Span)> {
        match self {
            ModelKind::Causal { checkpoint, span } | ModelKind::Scalar { checkpoint, span, .. } => {
                Some((checkpoint, *span))
            }
            ModelKind::Frozen(_) => None,
        }
    }
}

/// Output granularity of a scalar model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Per {
    /// One value per token, for the state before it.
    Token,
    /// One score per response.
    Response,
}

impl Per {
    /// The keyword in programs.
    pub fn name(self) -> &'static str {
        match self {
            Per::Token => "token",
            Per::Response => "response",
        }
    }
}

/// Weight initialisation of a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Init {
    /// Weights from the checkpoint.
    Checkpoint,
    /// Random weights; only the checkpoint's configuration is read.
    Random,
}

/// Low-rank adaptation (Hu et al., 2022, arXiv:2106.09685): W + alpha/rank · B·A with A and B trained.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Lora {
    /// Rows of A.
    pub rank: usize,
    /// The numerator of the scale.
    pub alpha: f64,
    /// Names of the adapted modules. None, or `all-linear` among them, means every linear layer of the body.
    pub targets: Vec<String>,
    /// Storage format of the frozen base weights.
    #[serde(default)]
    pub base: Base,
    /// Tokens whose rows of the embedding and the LM head are trained in full.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tokens: Vec<String>,
}

/// Storage format of a model's layer matrices.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Base {
    /// The model's dtype.
    #[default]
    Full,
    /// 4-bit NormalFloat (Dettmers et al., 2023, arXiv:2305.14314).
    Nf4,
}

/// Storage format of an optimizer's moments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Moments {
    /// f32 moments.
    #[default]
    Full,
    /// 8-bit moments.
    Bytes,
}

/// The rounding of a model's weights to bf16.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Rounding {
    /// With a fixed random threshold per weight, so that small updates are kept in expectation.
    Stochastic,
    /// To the nearest bf16 number, as in PyTorch.
    Nearest,
}

/// Parameter types.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Dtype {
    F32,
    Bf16,
}

impl Dtype {
    /// The dtype's name in programs.
    pub fn name(self) -> &'static str {
        match self {
            Dtype::F32 => "f32",
            Dtype::Bf16 => "bf16",
        }
    }
}

/// AdamW (Loshchilov and Hutter, 2019).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Optim {
    /// Learning rate: an expression of `iteration` and `iterations`.
    pub lr: ExprRef,
    /// Decay of the first moment.
    pub beta1: f64,
    /// Decay of the second moment.
    pub beta2: f64,
    /// Added to the root of the second moment.
    pub eps: f64,
    /// Decoupled weight decay.
    pub weight_decay: f64,
    /// Largest global gradient norm; `None` does not clip.
    pub clip_norm: Option<f64>,
    /// Storage format of the moments.
    #[serde(default)]
    pub moments: Moments,
    /// Rounding of the model's weights to bf16; `None` takes the run's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rounding: Option<Rounding>,
}

/// An external reward, or an environment, which also answers the turns of a conversation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Reward {
    /// The name.
    pub name: String,
    /// Argument names and element types.
    pub params: Vec<(String, Elem)>,
    /// `float`, `int` or `bool`.
    pub result: Elem,
    /// Maximum number of turns per episode; present only for an environment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub turns: Option<usize>,
    /// The implementation to call.
    pub source: RewardSource,
    /// Time limit of one call, in seconds; `None` means no limit.
    pub timeout: Option<f64>,
    /// The result of a call that fails; `None` stops the run.
    pub otherwise: Option<super::Const>,
    /// Number of worker processes; `None` selects it by machine.
    pub workers: Option<usize>,
    /// Secret environment variables that are passed to the worker. For `http`, the variable with the bearer token.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
    #[serde(default)]
    pub options: PythonOptions,
    /// The declaration.
    pub span: Span,
}

/// Options of a reward or an environment that its Python worker reads.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PythonOptions {
    /// Keyword arguments of the class, factory or function.
    pub args: Option<serde_json::Map<String, serde_json::Value>>,
    /// The path of the observation's field that the model reads.
    pub show: Option<String>,
    /// The methods of an environment that are tools; `None` leaves that to its class.
    pub tools: Option<Vec<String>>,
    /// Present for `agent(…)`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agent: Option<Agent>,
    /// How the model's reasoning is passed. With `None`, it stays inline unless special tokens mark it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub thoughts: Option<Thoughts>,
    /// The roles of an agent that are trained; empty leaves that to the run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub roles: Vec<String>,
    /// The modules that are imported once for all episodes of an agent.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub preload: Vec<String>,
    /// The paths of an environment's reward functions over `environments`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rewards: Vec<String>,
    /// Whether a reward's undeclared parameters are filled from the row's columns of the same names.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub columns: bool,
    /// Whether the run has replaced the declared code. A reward then gets only the `args` that it takes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_replaced: bool,
    /// Whether the reward is a term of a task's `score`, whose first argument is the response.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_score: bool,
    /// Whether `otherwise` also replaces a result of none. True if the command line sets it for a `score`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replaces_none: bool,
    /// True for `unscored: true`: a function of one response returns none on purpose, to leave the response unscored.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unscored: bool,
    /// True for `otherwise: worst`: a failed call gets the worst score of its batch, if that is worse than 0.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fails_as_worst: bool,
    /// The weight of the reward in a task's `score`, unless it is 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<f64>,
    /// Whether `completions` and `prompts` are lists of messages, or texts. With `None`, they follow the row's prompt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub messages: Option<bool>,
    /// Whether the reward is one of several in `score=`. A response that it leaves unscored then gets 0 from it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_summand: bool,
    /// True for `per: response`: a service gets one request for each response.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_per_response: bool,
    /// The folder that replaces the program's for a command that a task declares.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command_folder: Option<String>,
}

/// The place of a thought in the turns that an environment or a reward gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Thoughts {
    /// In the text, before the answer.
    Inline,
    /// In a message's `reasoning_content`; the text is the answer.
    Separate,
}

impl Reward {
    /// Whether functions over `environments` score this environment: those of `reward:`, or those of a TRL script.
    pub fn has_reward_functions(&self) -> bool {
        !self.options.rewards.is_empty()
            || matches!(&self.source, RewardSource::Python { function, .. } if function == "GRPOTrainer")
    }

    /// Whether none and NaN are results rather than failures.
    pub fn accepts_none(&self) -> bool {
        self.options.is_score && matches!(self.result, Elem::Float | Elem::Int)
    }

    /// Whether a result of none stays none, instead of becoming `otherwise`.
    pub fn may_leave_unscored(&self) -> bool {
        self.accepts_none() && !self.options.replaces_none
    }

    /// Whether the first argument is a response that is passed without its thought.
    pub fn reads_answers(&self) -> bool {
        matches!(&self.source, RewardSource::Python { file, .. } if file == "std.maths" || file == "std.envs")
            || self.options.is_score && self.options.thoughts == Some(Thoughts::Separate)
    }
}

/// An environment that owns its loop, and calls the model through the OpenAI API.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Agent {
    /// Maximum number of tokens in all threads of an episode, prompts included.
    pub tokens: Option<usize>,
}

/// The implementation of a reward.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RewardSource {
    /// `python("file.py:fn")`
    Python {
        /// A module, or a file relative to the program's folder or to the working directory.
        file: String,
        /// The function's name.
        function: String,
        /// The literal.
        span: Span,
    },
    /// `http("url")`: one POST per batch, JSON in and out. For an environment, `openenv("url")`.
    Http {
        /// The endpoint.
        url: String,
        /// The literal.
        span: Span,
        /// Header names and values; `$NAME` in a value expands to an environment variable.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        headers: Vec<(String, String)>,
        /// Present for `grade(…)`, whose requests are chat completions.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        judge: Option<Box<Judge>>,
    },
    /// `command("words")`: one JSON object per line in, one number per line out.
    Command {
        /// The command line.
        command: String,
        /// The literal.
        span: Span,
    },
}

/// A language model behind an API that grades responses.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Judge {
    /// The model's name in the service.
    pub model: String,
    /// The prompt template; `{name}` expands to an argument of the reward.
    pub prompt: String,
    /// A regular expression: the result is the first group of its last match in the answer.
    pub pattern: Option<String>,
    /// Sampling temperature; `None` uses the service's default, the only one that some models accept.
    pub temperature: Option<f64>,
    /// The lowest and the highest score; a number outside them is rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range: Option<(f64, f64)>,
    /// The system message, with the placeholders of `prompt`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub system: Option<String>,
    /// Further fields of every request, `max_tokens` among them.
    #[serde(default, skip_serializing_if = "serde_json::Map::is_empty")]
    pub body: serde_json::Map<String, serde_json::Value>,
    /// The URL of a proxy, or empty for a direct connection. `None` leaves the choice to the environment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<String>,
}

/// The range and name of each `$NAME` or `${NAME}` in a header value.
pub fn header_variables(value: &str) -> impl Iterator<Item = (Range<usize>, &str)> {
    static VARIABLE: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"\$\{(\w+)\}|\$(\w+)").expect("the pattern is a valid constant"));
    VARIABLE.find_iter(value).map(|variable| (variable.range(), variable.as_str().trim_matches(['$', '{', '}'])))
}

/// The metric of `measure=`, which leads the summary of a run.
pub const HELD_MEASURE: &str = "held_measure";
