//! What comes from outside besides data: models, how they are trained, and external rewards.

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
    /// What it is.
    pub kind: ModelKind,
    /// Storage and compute type of the parameters; `None` lets the machine decide.
    pub dtype: Option<Dtype>,
    /// How it is trained, for a model that is.
    pub optim: Option<Optim>,
    /// Trained through low-rank adapters rather than in full.
    pub lora: Option<Lora>,
    /// Weight of the MoE load-balancing loss; `None` leaves it to the checkpoint's `config.json`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balance: Option<f64>,
    /// Where its weights come from.
    pub init: Init,
    /// The declaration.
    pub span: Span,
}

impl super::Graph {
    /// The variables of the environment that the program names: for rewards, headers and engines.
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
        names
    }

    /// The adapters of a model, or of the one whose frozen copy it is.
    pub fn lora(&self, id: ModelId) -> Option<&Lora> {
        match self.model(id).kind {
            ModelKind::Frozen(origin) => self.lora(origin),
            _ => self.model(id).lora.as_ref(),
        }
    }
}

/// What a model is.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ModelKind {
    /// A causal language model from a checkpoint.
    Causal {
        /// A directory or a hub id.
        checkpoint: String,
        /// The text that names it.
        span: Span,
    },
    /// A model that gives a number instead of a distribution: a critic or a reward model.
    Scalar {
        /// A directory or a hub id.
        checkpoint: String,
        /// What one number belongs to.
        per: Per,
        /// The text that names the checkpoint.
        span: Span,
    },
    /// The initial weights of another model.
    Frozen(ModelId),
}

impl ModelKind {
    /// What the program calls its checkpoint; a frozen model has its origin's.
    pub fn checkpoint(&self) -> Option<&str> {
        Some(self.checkpoint_at()?.0)
    }

    /// The checkpoint, with the text that names it.
    pub fn checkpoint_at(&self) -> Option<(&str, Span)> {
        match self {
            ModelKind::Causal { checkpoint, span } | ModelKind::Scalar { checkpoint, span, .. } => {
                Some((checkpoint, *span))
            }
            ModelKind::Frozen(_) => None,
        }
    }
}

/// What one number of a scalar model belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Per {
    /// A token: the value of the state before it.
    Token,
    /// A response: its score.
    Response,
}

impl Per {
    /// The word of the language.
    pub fn name(self) -> &'static str {
        match self {
            Per::Token => "token",
            Per::Response => "response",
        }
    }
}

/// Where a model's weights come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Init {
    /// The checkpoint's.
    Checkpoint,
    /// Drawn anew; only the checkpoint's configuration is read.
    Random,
}

/// Low-rank adaptation (Hu et al., 2022, arXiv:2106.09685): W + alpha/rank · B·A with A and B trained.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Lora {
    /// Rows of A.
    pub rank: usize,
    /// The numerator of the scale.
    pub alpha: f64,
    /// Names of the adapted projections; empty adapts every linear layer of the body.
    pub targets: Vec<String>,
    /// How the frozen matrices of the layers are held.
    #[serde(default)]
    pub base: Base,
}

/// How the matrices of a model's layers are held.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Base {
    /// In the model's type.
    #[default]
    Full,
    /// In four bits: NormalFloat (Dettmers et al., 2023, arXiv:2305.14314).
    Nf4,
}

/// How an optimizer holds its moments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Moments {
    /// In f32.
    #[default]
    Full,
    /// In a byte each.
    Bytes,
}

/// Parameter types.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Dtype {
    F32,
    Bf16,
}

impl Dtype {
    /// As programs write it.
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
    /// How the moments are held.
    #[serde(default)]
    pub moments: Moments,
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
    /// Of an environment, the turns of an episode at most.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub turns: Option<usize>,
    /// How it is called.
    pub source: RewardSource,
    /// Seconds one call may take; `None` waits for ever.
    pub timeout: Option<f64>,
    /// The result of a call that fails; `None` stops the run.
    pub otherwise: Option<super::Const>,
    /// Worker processes; `None` lets the machine decide.
    pub workers: Option<usize>,
    /// Variables of the environment that it gets although they hold secrets. Of `http`, the one with its bearer token.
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
}

/// An environment that owns its loop, and calls the model through the OpenAI API.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Agent {
    /// The most tokens in all threads of an episode, prompts included.
    pub tokens: Option<usize>,
}

/// How a reward is called.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RewardSource {
    /// `python("file.py:fn")`
    Python {
        /// A module, or a file relative to the program's folder or to the working directory.
        file: String,
        /// The function in it.
        function: String,
        /// The literal.
        span: Span,
    },
    /// `http("url")`: one POST per batch, JSON in and out. Of an environment, `openenv("url")`.
    Http {
        /// Where.
        url: String,
        /// The literal.
        span: Span,
        /// Names and values; `$NAME` in a value stands for a variable of the environment.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        headers: Vec<(String, String)>,
        /// Of `grade(…)`, whose requests are chat completions.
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
    /// As the service calls it.
    pub model: String,
    /// `{name}` stands for an argument of the reward.
    pub prompt: String,
    /// The result is the first group of its last match in the answer.
    pub pattern: Option<String>,
    /// `None` leaves it to the service: some models refuse any other.
    pub temperature: Option<f64>,
    /// The lowest and the highest score; a number outside them is no score.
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

/// Where a header's value has `$NAME` or `${NAME}`, and the name.
pub fn header_variables(value: &str) -> impl Iterator<Item = (Range<usize>, &str)> {
    static VARIABLE: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"\$\{(\w+)\}|\$(\w+)").expect("it is written here"));
    VARIABLE.find_iter(value).map(|found| (found.range(), found.as_str().trim_matches(['$', '{', '}'])))
}
