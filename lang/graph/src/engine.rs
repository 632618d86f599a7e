//! The inference servers that sample for `generate` calls, and those that score for a model which no rank loads.

use serde::{Deserialize, Serialize};

use super::{Dtype, ForwardOutput, Graph, ModelId, NodeId, NodeKind, RolloutId, Sampling, ValueId};
use crate::source::Span;

/// An inference engine: `engine: vllm(server)`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Engine {
    pub kind: EngineKind,
    /// The URLs of its servers, separated by spaces.
    pub url: String,
    /// Seconds for which a server may go without answering any request.
    pub timeout: f64,
    /// Concurrent requests per server.
    pub workers: usize,
    /// The environment variable with the API key.
    pub token: Option<String>,
    /// The environment variable with SGLang's admin key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub admin: Option<String>,
    #[serde(default)]
    pub transfer: Transfer,
    /// The `vllm(…)` or `sglang(…)` call.
    pub span: Span,
}

/// A model that only its servers hold: `model teacher = causal(name, engine: vllm(server))`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ServedModel {
    pub name: String,
    /// The checkpoint and the dtype for the command that starts a server. The run reads neither.
    pub checkpoint: String,
    pub dtype: Option<Dtype>,
    pub engine: Engine,
}

/// A call of `logp` that the servers of a model answer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Served {
    pub model: ServedModel,
    /// The rollout whose tokens are scored.
    pub rollout: RolloutId,
    /// The requested outputs. The `Distribution` has only the `top_k` likeliest tokens.
    pub outputs: Vec<(ForwardOutput, ValueId)>,
    pub top_k: usize,
}

impl ServedModel {
    /// The environment variable whose URLs replace those of its engine, such as `RLHF_SERVERS_TEACHER`.
    pub fn urls_variable(&self) -> String {
        format!("{}_{}", Engine::URLS_VARIABLE, self.name.to_uppercase())
    }
}

/// Supported inference servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EngineKind {
    Vllm,
    Sglang,
}

/// Transport of weights to a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Transfer {
    /// Files in the run directory.
    #[default]
    Disk,
    /// A broadcast between GPUs.
    Nccl,
}

impl Engine {
    /// The environment variable whose URLs replace those of a program's engine.
    pub const URLS_VARIABLE: &str = "RLHF_SERVERS";
    /// The environment variable from which SGLang's own clients read the admin key.
    pub const ADMIN_VARIABLE: &str = "SGLANG_ADMIN_API_KEY";

    /// The distinct URLs in a text that separates them by spaces or commas, without a final slash.
    pub fn split_urls(text: &str) -> Vec<String> {
        let mut urls: Vec<String> = vec![];
        for url in text.replace(",http", " http").split_whitespace().map(|url| url.trim_end_matches([',', '/'])) {
            if !urls.iter().any(|known| known == url) {
                urls.push(url.into());
            }
        }
        urls
    }

    /// The URLs that the program names.
    pub fn urls(&self) -> Vec<String> {
        Engine::split_urls(&self.url)
    }

    /// The environment variable with the key that loads weights.
    pub fn admin_variable(&self) -> Option<&str> {
        let default = (self.kind == EngineKind::Sglang).then_some(Engine::ADMIN_VARIABLE);
        self.admin.as_deref().or(self.token.as_deref()).or(default)
    }
}

/// A help message if `text` is not a valid server URL.
pub fn url_mistake(text: &str) -> Option<&'static str> {
    let Some(address) = text.strip_prefix("http://").or(text.strip_prefix("https://")) else {
        return Some("a URL begins with `http://` or `https://`, as in `\"http://localhost:8000\"`");
    };

    let (_, port) = address.split(['/', '?', '#']).next()?.rsplit_once(':')?;
    (port.parse::<u128>().ok()? > u16::MAX.into()).then_some("a port is a number up to 65535")
}

impl EngineKind {
    /// The product's name.
    pub fn name(self) -> &'static str {
        match self {
            EngineKind::Vllm => "vLLM",
            EngineKind::Sglang => "SGLang",
        }
    }

    /// Whether the server's log-probabilities differ from the full softmax at the call's temperature. Both servers mask
    /// the end tokens before `min_tokens`. vLLM also renormalizes after its filters, and raises temperatures to 0.01.
    /// SGLang ignores the temperature with `top_k: 1`.
    pub(super) fn alters_logp(self, sampling: &Sampling) -> bool {
        let raises_temperature = sampling.temperature > 0.0 && sampling.temperature < 0.01;
        let alters_distribution = match self {
            EngineKind::Vllm => sampling.truncation().is_some() || raises_temperature,
            EngineKind::Sglang => sampling.top_k == Some(1),
        };
        sampling.min_tokens > 0 || alters_distribution
    }

    /// The filter that the server applies in a different order, relative to `top_p`, than our forward passes do.
    /// SGLang applies top-p before top-k, and vLLM applies it after min-p.
    pub fn reordered_filter(self, sampling: &Sampling) -> Option<&'static str> {
        let filters = sampling.truncation().filter(|filters| filters.top_p.is_some())?;
        match self {
            EngineKind::Vllm => filters.min_p.and(Some("min_p")),
            EngineKind::Sglang => filters.top_k.and(Some("top_k")),
        }
    }
}

impl Graph {
    /// The `generate` calls that have an engine, with their models.
    pub fn engines(&self) -> impl Iterator<Item = (NodeId, ModelId, &Engine)> {
        self.dag.order().filter_map(|id| match &self.dag.node(id).kind {
            NodeKind::Generate { model, engine, .. } => Some((id, *model, engine.as_deref()?)),
            _ => None,
        })
    }

    /// The calls of served models.
    pub fn served_calls(&self) -> impl Iterator<Item = (NodeId, &Served)> {
        self.dag.order().filter_map(|id| Some((id, self.dag.node(id).kind.served()?)))
    }

    /// The other calls that use a server of this call.
    pub fn calls_sharing_servers(&self, call: NodeId) -> Vec<NodeId> {
        let NodeKind::Generate { engine: Some(engine), .. } = &self.dag.node(call).kind else {
            return vec![];
        };
        let urls = engine.urls();
        self.engines()
            .filter(|(id, _, other)| *id != call && other.urls().iter().any(|url| urls.contains(url)))
            .map(|(id, ..)| id)
            .collect()
    }

    /// Whether the program has an engine, and all its calls name the same servers.
    pub fn has_one_engine(&self) -> bool {
        let mut engines = self.engines().map(|(.., engine)| (engine.kind, engine.urls()));
        engines.next().is_some_and(|first| engines.all(|other| other == first))
    }
}
