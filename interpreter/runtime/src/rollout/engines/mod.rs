//! Sampling through inference servers (vLLM, SGLang).
//!
//! The first rank of a call, its leader, alone talks to the servers. The other ranks wait for its [tasks](tasks), so weights can be
//! loaded at any moment, also into a server that restarts in the middle of the call.

mod broadcast;
mod external;
mod folders;
mod probe;
mod served;
mod sync;
mod tasks;

use std::collections::HashMap;
use std::sync::Arc;

use rlhf_graph::diag::Code;
use rlhf_graph::{Engine, Graph, NodeId, Transfer};
use rlhf_workers::engine::Server;

use super::episode::with_environment;
use super::sampler::{SampleCall, Sampled, Sampler};
use crate::fault::{Fault, Result};
use crate::generate::Generated;
use crate::model::ProcessGroups;
use crate::ranks::Messages;
use crate::save::Writers;
use crate::save::live_export::LiveExport;
use crate::setup::Setup;
use external::External;
pub use served::ServedModels;
use sync::{SyncState, WeightSync};
use tasks::{CallEnd, CallRanks};

/// The inference servers of a run, as one rank knows them.
pub struct Engines {
    /// The servers of the calls that this rank leads.
    servers: HashMap<NodeId, Vec<Server>>,
    writers: Arc<Writers>,
    state: SyncState,
}

/// Samples one call through its servers. The leader has the responses.
pub struct RemoteSampler<'a> {
    pub id: NodeId,
    pub engine: &'a Engine,
    pub engines: &'a mut Engines,
    pub model: LiveExport<'a>,
    pub messages: &'a mut Messages,
}

impl Engines {
    /// Waits for the servers of the calls that this rank leads, and checks that they can be used.
    pub fn connect(setup: &Setup, writers: Arc<Writers>) -> Result<Engines> {
        let mut servers = HashMap::new();
        for (id, _, engine) in setup.graph.engines() {
            if engine.transfer == Transfer::Nccl && !setup.device.is_cuda() {
                let message = "`transfer: \"nccl\"` needs GPUs, and this run is on CPUs";
                return Err(Fault::code(Code::EngineFailed, message)
                    .at(engine.span)
                    .help("add `--device cuda`, or remove `transfer:`"));
            }

            let leader = setup.job.placement.mesh(id).map_or(0, |mesh| mesh.first);
            let urls = urls(setup.graph, engine)?;
            if leader == setup.rank {
                servers.insert(id, in_parallel(&urls, |url| Server::connect(engine, url))?);
            }
        }
        Ok(Engines { state: SyncState::new(setup.rank, &writers)?, servers, writers })
    }

    /// The shortest context of a call's servers, on its leader.
    pub fn context(&self, call: NodeId) -> Option<usize> {
        self.servers.get(&call)?.iter().map(|server| server.context).min()
    }
}

impl Sampler for RemoteSampler<'_> {
    fn max_rows(&self) -> usize {
        self.engine.workers
    }

    fn sample(&mut self, call: SampleCall) -> Result<Sampled> {
        let request = call.request;
        let ending = call.ending;
        let poll = call.poll;
        let mut config = self.model.shard.config.clone();
        config.positions = config.positions.min(self.engines.context(self.id).unwrap_or(usize::MAX));
        let Engines { servers, writers, state } = &mut *self.engines;
        let mut ranks = CallRanks { model: self.model, writers, messages: self.messages };

        let mut sampled = Sampled::default();
        let mut likeliest = vec![];
        let mut end = CallEnd::default();
        let call_kind = &self.model.setup.graph.dag.node(self.id).kind;
        if let Some(servers) = servers.get(&self.id) {
            sampled = with_environment(call.episodes, &config, &ProcessGroups::alone(), usize::MAX, |environment| {
                // If no response has anything to sample, skip the weight sync. Otherwise the first prompt serves for
                // its probes.
                let Some(prompt) = request.active_slices().next().and(request.prompts.first()) else {
                    let count = request.slices.len();
                    return Ok(Generated {
                        responses: vec![vec![]; count],
                        finished: vec![false; count],
                        ..Generated::default()
                    });
                };
                if prompt.iter().any(|id| rlhf_image::tokens::is_image(*id)) {
                    return Err(rlhf_image::unsupported_by_engine().into());
                }

                let iteration = request.key.iteration as usize;
                let mut sync = WeightSync::run(self.engine, servers, self.id, iteration, prompt, &mut ranks, state)?;
                let mut external = External {
                    servers: &mut sync,
                    model: self.model.shard,
                    positions: config.positions,
                    ending,
                    request,
                    top_logprobs: if call_kind.rescores_likeliest() { 0 } else { call_kind.top_logprobs() },
                };
                let answered = external.generate(environment, poll)?;
                likeliest = answered.likeliest;
                end = CallEnd { inexact: answered.with_bans, cost: sync.cost };
                Ok(answered.generated)
            })?;
            ranks.finish(end.clone())?;
        } else {
            end = ranks.follow()?;
        }

        Ok(Sampled { likeliest, inexact: end.inexact, weight_sync: Some(end.cost), ..sampled })
    }
}

/// The URLs of an engine's servers. The environment can replace them, since a resumed run keeps its params.
fn urls(graph: &Graph, engine: &Engine) -> Result<Vec<String>> {
    let variable = Engine::URLS_VARIABLE;
    match urls_in(variable, engine)? {
        Some(_) if !graph.has_one_engine() => {
            let message = format!("{variable} replaces the servers of one engine, and this program has several");
            Err(Fault::code(Code::EngineFailed, message).at(engine.span).help("unset it, and give the URLs as params"))
        }
        given => Ok(given.unwrap_or_else(|| engine.urls())),
    }
}

/// The URLs with which an environment variable replaces those of an engine, if it has any.
fn urls_in(variable: &str, engine: &Engine) -> Result<Option<Vec<String>>> {
    let given = Engine::split_urls(&std::env::var(variable).unwrap_or_default());
    match given.iter().find_map(|url| rlhf_graph::url_mistake(url)) {
        Some(help) => {
            Err(Fault::code(Code::EngineFailed, format!("{variable} is not a list of URLs")).at(engine.span).help(help))
        }
        None => Ok(Some(given).filter(|urls| !urls.is_empty())),
    }
}

/// Sends a request for each item at once. Returns the results in order, or the first failure.
fn in_parallel<I: Sync, T: Send>(items: &[I], request: impl Fn(&I) -> rlhf_base::Result<T> + Sync) -> Result<Vec<T>> {
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(items.iter().map(|item| scope.spawn(|| request(item))));
        threads
            .into_iter()
            .map(|thread| Ok(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?))
            .collect()
    })
}
