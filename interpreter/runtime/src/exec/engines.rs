//! The servers that sample for a run: how each version of the weights gets there, and whether they sample with it.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::path::{Path, PathBuf};

use rlhf_lang::graph::{Engine, EngineKind, ModelId, Node, NodeId, NodeKind, Scope};
use rlhf_plan::job::Job;
use rlhf_workers::engine::{Ask, Server, Written};

use super::export;
use crate::batch::TokenBatch;
use crate::fault::{Fault, Result};
use crate::generate::{
    Environment, External, Generated, GenerationProgress, GenerationRequest, TokenizerInfo,
};
use crate::model::Model;
use crate::value::to_f64s;

/// Above 1 a probe meets unlikely tokens, which tell weights and temperatures apart, and rounding counts less.
const TEMPERATURE: f64 = 1.5;
/// Tokens of a probe's prompt and of its response.
const TOKENS: usize = 32;
/// Median difference of log-probabilities that other kernels and types do not explain.
const APART: f64 = 0.1;
/// A change of them that a server cannot miss in every bit.
const CHANGED: f64 = 1e-3;

/// A server with what it was given.
pub struct Served {
    server: Server,
    kind: EngineKind,
    /// Where the versions are written. It goes with this value.
    folder: PathBuf,
    /// The weights that it has loaded.
    version: String,
    /// The same for all probes.
    prompt: Vec<u32>,
    /// Of the first version, which a restarted server has again, and of the latest two.
    probes: Vec<Probe>,
}

/// A response of the server, and its log-probabilities by the weights that should have written it.
struct Probe {
    version: String,
    written: Written,
    own: Vec<f64>,
}

/// R408 where two ranks would load weights into one server.
pub(super) fn check_leaders(job: &Job) -> Result<()> {
    let mut led: Vec<(&Engine, usize)> = vec![];
    for id in job.graph.dag.order() {
        if let (
            NodeKind::Generate {
                engine: Some(engine),
                ..
            },
            Some(mesh),
        ) = (&job.graph.dag.node(id).kind, job.placement.mesh(id))
        {
            if let Some((_, other)) = led
                .iter()
                .find(|(known, first)| known.url == engine.url && *first != mesh.first)
            {
                let message = format!(
                    "ranks {other} and {} would both load weights into this engine",
                    mesh.first
                );
                return Err(Fault::code("R408", message)
                    .at(engine.span)
                    .help("place the calls that share a server on the same ranks"));
            }
            led.push((engine, mesh.first));
        }
    }
    Ok(())
}

/// The name of the weights that a call samples with: the model, and the iterations that it has behind it.
pub(super) fn version(
    job: &Job,
    node: &Node,
    (model, stale): (ModelId, usize),
    iteration: usize,
) -> String {
    let done = match node.scope {
        _ if !job.graph.changes(model) => 0,
        Scope::Step => iteration.saturating_sub(1 + stale.min(1)),
        Scope::Eval(_) => iteration,
    };
    format!("{}-{done}", job.graph.model(model).name)
}

impl Served {
    /// The one with an engine's address. A new one is named after its first `call`, and probed with `prompt`.
    pub(super) fn among<'s>(
        all: &'s mut HashMap<String, Served>,
        engine: &Engine,
        out: &Path,
        call: NodeId,
        prompt: &[u32],
    ) -> Result<&'s mut Served> {
        let new = match all.entry(engine.url.clone()) {
            Entry::Occupied(known) => return Ok(known.into_mut()),
            Entry::Vacant(new) => new,
        };
        let folder = std::path::absolute(out.join(format!("engine-{}", call.0)))?;
        // What a killed run has left.
        let _ = std::fs::remove_dir_all(&folder);
        Ok(new.insert(Served {
            server: Server::new(engine)?,
            kind: engine.kind,
            folder,
            version: String::new(),
            prompt: prompt[..prompt.len().min(TOKENS)].to_vec(),
            probes: vec![],
        }))
    }

    /// Makes sure that the server samples with `model`, which is whole.
    pub(super) fn serve(
        &mut self,
        model: &Model,
        version: &str,
        source: export::Source,
    ) -> Result<()> {
        // It may have been restarted since the last call.
        if self.version == version && self.verify(model).is_ok() {
            return Ok(());
        }
        let folder = self.folder.join(version);
        if self.version != version {
            export::finite(version, model.trained().shallow_clone()).map(drop)?;
            std::fs::create_dir_all(&folder)?;
            export::write(&folder, model, source)?;
        }
        self.server.load(&folder, version)?;
        let before = std::mem::replace(&mut self.version, version.into());
        if !before.is_empty() && before != version {
            std::fs::remove_dir_all(self.folder.join(before))?;
        }
        self.verify(model)
    }

    /// The responses of the server, if it still has `model` after them.
    pub(super) fn generate(
        &mut self,
        model: &Model,
        ending: TokenizerInfo,
        request: &GenerationRequest,
        environment: Option<&mut dyn Environment>,
        poll: &mut dyn FnMut(GenerationProgress) -> bool,
    ) -> Result<Generated> {
        let external = External {
            server: &self.server,
            version: &self.version,
            model,
            ending,
            request,
        };
        let generated = external.generate(environment, poll)?;
        self.verify(model)?;
        Ok(generated)
    }

    /// R408 unless a response of the server has the log-probabilities that `model` gives it.
    fn verify(&mut self, model: &Model) -> Result<()> {
        let ask = Ask {
            prompt: self.prompt.clone(),
            max_tokens: TOKENS
                .min(model.config.positions.saturating_sub(self.prompt.len() + 1))
                .max(1),
            temperature: TEMPERATURE,
            ..Ask::default()
        };
        let written = self.server.sample(&ask, &self.version)?;
        let folder = self.folder.join(&self.version);
        let other_weights = |how: String| {
            let help = format!(
                "it has not loaded `{}`, or reads another folder under that path, or quantises it",
                folder.display()
            );
            Err(self
                .server
                .fault(
                    &format!("has other weights than `{}`: {how}", self.version),
                    &help,
                )
                .into())
        };
        if let Some(token) = written
            .tokens
            .iter()
            .find(|token| **token as usize >= model.config.vocab)
        {
            return other_weights(format!(
                "it wrote token {token}, and the model has {}",
                model.config.vocab
            ));
        }
        let rows = TokenBatch {
            responses: vec![written.tokens.clone()],
            ..TokenBatch::unanswered(vec![ask.prompt.into()])
        };
        let scored = |temperature| to_f64s(&model.score(&rows, temperature, false).logp);
        let (own, theirs) = (
            scored(TEMPERATURE)?,
            Vec::from_iter(written.logp.iter().map(|x| f64::from(*x))),
        );
        if let Some(old) = self
            .probes
            .iter()
            .find(|p| p.written == written && distance(&p.own, &own) > CHANGED)
        {
            let does = format!(
                "samples with a stale version: it answers as `{}` did, not as `{}`",
                old.version, self.version
            );
            return Err(self.server.fault(&does, "it was restarted, ignored the new weights, or somebody else loads weights into it").into());
        }
        let apart = distance(&own, &theirs);
        if apart > CHANGED && distance(&scored(1.0)?, &theirs) < APART.min(apart / 2.0) {
            let help = match self.kind {
                EngineKind::Vllm => "start vLLM with `--logprobs-mode processed_logprobs`",
                EngineKind::Sglang => "start SGLang without SGLANG_RETURN_ORIGINAL_LOGPROB",
            };
            return Err(self
                .server
                .fault(
                    &format!(
                        "gives the log-probabilities of temperature 1 when asked for {TEMPERATURE}"
                    ),
                    help,
                )
                .into());
        }
        if apart > APART {
            return other_weights(format!(
                "its log-probabilities are off by {apart:.2} per token"
            ));
        }
        if self
            .probes
            .last()
            .is_none_or(|last| last.version != self.version)
        {
            if self.probes.len() == 3 {
                self.probes.remove(1);
            }
            self.probes.push(Probe {
                version: self.version.clone(),
                written,
                own,
            });
        }
        Ok(())
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        // What stays is removed by the next start.
        let _ = std::fs::remove_dir_all(&self.folder);
    }
}

/// The median difference: a router that rounds another way changes a few tokens by much.
fn distance(a: &[f64], b: &[f64]) -> f64 {
    let mut all: Vec<f64> = a.iter().zip(b).map(|(a, b)| (a - b).abs()).collect();
    all.sort_by(f64::total_cmp);
    all[all.len() / 2]
}
