//! A rank's arguments, and the requests of `eval`, `chat`, `export` and `profile`.
//!
//! The rank answers with the events of `rlhf_plan::job`.

use std::collections::BTreeMap;

use rlhf_graph::{Dtype, Graph};
use serde::{Deserialize, Serialize};

use crate::device::DeviceType;

/// Rank, world size and rendezvous address, from a rank's command line: `rlhf-rank run JOB.json --rank 1 --ranks 4 --meet
/// 127.0.0.1:29500`. Without them the rank runs alone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RankArgs {
    /// This rank.
    pub rank: usize,
    /// World size.
    pub ranks: usize,
    /// Rendezvous address, `host:port`: rank 0 listens there.
    pub meet: String,
}

impl RankArgs {
    /// The command-line arguments that encode it.
    pub fn words(&self) -> [String; 6] {
        let RankArgs { rank, ranks, meet } = self;
        ["--rank", &rank.to_string(), "--ranks", &ranks.to_string(), "--meet", meet].map(str::to_string)
    }

    /// Parses [`RankArgs::words`]; `None` for no arguments.
    pub fn read(words: &[String]) -> Result<Option<RankArgs>, String> {
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let number = |text: &str| {
            let parsed = text.parse::<usize>();
            parsed.map_err(|_| format!("`{text}` is not a number of ranks"))
        };
        match words[..] {
            [] => Ok(None),
            ["--rank", rank, "--ranks", ranks, "--meet", meet] => {
                Ok(Some(RankArgs { rank: number(rank)?, ranks: number(ranks)?, meet: meet.to_string() }))
            }
            _ => Err(format!("expected `--rank R --ranks N --meet HOST:PORT`, not `{}`", words.join(" "))),
        }
    }
}

/// A request to evaluate a pure expression.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EvalJob {
    /// Holds the expression and its inputs, which are the values of the first ids.
    pub graph: Graph,
    /// The expression.
    pub root: rlhf_graph::ExprRef,
    /// Nested lists, one per input.
    pub inputs: Vec<serde_json::Value>,
    /// The inputs with respect to which gradients are wanted.
    pub grad: Vec<rlhf_graph::ValueId>,
}

/// A request to talk to a model. Each line of the rank's input is a conversation, a JSON list of messages; it answers with
/// `Event::Text` and then `Event::Answered`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ChatJob {
    /// The checkpoint's directory.
    pub checkpoint: String,
    /// The directory of a PEFT adapter on it.
    pub adapter: Option<String>,
    /// The model's device.
    pub device: DeviceType,
    /// The dtype of the weights.
    pub dtype: Dtype,
    /// Threads of libtorch and of the kernels.
    pub threads: usize,
    /// Divides the logits; 0 takes the likeliest token.
    pub temperature: f64,
    /// Maximum tokens per answer.
    pub max_tokens: usize,
    /// Seeds sampling.
    pub seed: u64,
    /// Variables of the chat template.
    #[serde(default)]
    pub template_options: BTreeMap<String, serde_json::Value>,
    /// Texts that end an answer.
    #[serde(default)]
    pub stop: Vec<String>,
    /// Whether an answer ends before its stop string.
    #[serde(default)]
    pub excludes_stop: bool,
}

/// A request for a bf16 copy of a saved model. The rank answers with `Event::Saved`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ExportJob {
    /// The model's directory.
    pub checkpoint: String,
    /// An empty directory for the copy.
    pub out: String,
}

/// A request to profile models on this machine. Several ranks get the same one and a [`RankArgs`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ProfileJob {
    /// Directories with a `config.json`, each with the dtype to measure in. No weights are read.
    pub models: Vec<(String, Dtype)>,
    /// The device to profile.
    #[serde(default)]
    pub device: DeviceType,
    /// Threads of libtorch and of the kernels.
    pub threads: usize,
}
