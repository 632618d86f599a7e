//! Weight sync with inference servers: finds the weights that each server lacks, sends them, and periodically verifies
//! them with a probe.
//!
//! A model with LoRA is sent as its base, once, and then as adapters. The base comes from the ranks rather than from the server's own
//! checkpoint, which an earlier run may have replaced, and which differs from an NF4 base or one with an adapter merged in.
//!
//! The *leader* is the first rank of a call, which alone talks to the servers. A *label* is the name under which a
//! server reports its weights. A *probe* has a server sample one response, and compares its log-probabilities with
//! those that the ranks compute.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::time::Instant;

use rlhf_graph::diag::Diagnostic;
use rlhf_graph::{Engine, ModelId, NodeId, Scope, Transfer};
use rlhf_plan::weight_sync::{self, PROBE_EVERY};
use rlhf_workers::engine::{LABEL_PREFIX, Server, WeightVersion};

use super::broadcast::BroadcastGroup;
use super::external::SyncedServers;
use super::folders::VersionFolders;
use super::in_parallel;
use super::probe::Probes;
use super::tasks::CallRanks;
use crate::events;
use crate::fault::{Fault, Result};
use crate::frame::WeightSyncCost;
use crate::model::{AdapterBase, WeightForm};
use crate::save::{Writers, export};

/// The first loads into a server, all of which are probed.
const PROBED_LOADS: usize = 2;

/// The suffix of weights that never change: a frozen model, or the base under adapters. They are written once.
const BASE: &str = "-base";

/// Whether the servers took the weights. The error is a refused adapter or a failed probe. It is kept apart from other
/// faults because an adapter that fails in this way can still be sent as merged weights.
type Acceptance = rlhf_base::Result<()>;

/// A leader's knowledge of its servers, between calls.
pub struct SyncState {
    /// The prefix of all labels, unique to this launch: a version name such as `policy-3` recurs in other runs.
    prefix: String,
    folders: VersionFolders,
    /// The contents of each server that was loaded, by URL.
    loaded: HashMap<String, ServerContents>,
    /// Probes by URL and model.
    probes: HashMap<(String, ModelId), Probes>,
    /// Models whose adapters a server has refused or misread.
    merged: HashSet<ModelId>,
    broadcast: Option<BroadcastGroup>,
}

#[derive(Default)]
struct ServerContents {
    version: WeightVersion,
    /// The server's failed requests before `version` was last confirmed.
    failures: u64,
    /// Loads of each model and form since the server started.
    loads: HashMap<(ModelId, WeightForm), usize>,
}

/// The weight sync of one call, on its leader.
pub struct WeightSync<'a, 'r> {
    engine: &'a Engine,
    servers: &'a [Server],
    ranks: &'a mut CallRanks<'r>,
    state: &'a mut SyncState,
    /// The model's name, and the iterations that it was trained for: `policy-3`.
    version: String,
    /// A prompt for probes.
    prompt: &'a [u32],
    pub cost: WeightSyncCost,
}

impl SyncState {
    pub fn new(rank: usize, writers: &Writers) -> Result<SyncState> {
        Ok(SyncState {
            prefix: format!("{LABEL_PREFIX}{:016x}-", writers.token),
            folders: VersionFolders::new(rank, writers)?,
            loaded: HashMap::new(),
            probes: HashMap::new(),
            merged: HashSet::new(),
            broadcast: None,
        })
    }
}

impl<'a, 'r> WeightSync<'a, 'r> {
    /// Gives all servers the weights that a call of an iteration reads.
    pub fn run(
        engine: &'a Engine,
        servers: &'a [Server],
        call: NodeId,
        iteration: usize,
        prompt: &'a [u32],
        ranks: &'a mut CallRanks<'r>,
        state: &'a mut SyncState,
    ) -> Result<Self> {
        let graph = ranks.model.setup.graph;
        let model = ranks.model.id;
        let node = graph.dag.node(call);
        let lag = graph.staleness(node).lag();
        let name = &graph.model(model).name;
        let version = match node.scope {
            _ if !graph.changes(model) => format!("{name}-0{BASE}"),
            Scope::Step => format!("{name}-{}", iteration.saturating_sub(1 + lag)),
            Scope::Eval(_) => format!("{name}-{iteration}"),
        };

        let mut sync = WeightSync { engine, servers, ranks, state, version, prompt, cost: WeightSyncCost::default() };
        sync.update(&Vec::from_iter(servers))?;
        Ok(sync)
    }

    /// Brings some servers up to date: with an adapter if they take it, and else with merged weights.
    fn update(&mut self, servers: &[&Server]) -> Result<()> {
        let model = self.ranks.model;
        let mut sends_adapter = model.shard.adapters().is_some_and(|adapters| !adapters.changes_tables())
            && self.engine.transfer == Transfer::Disk
            && weight_sync::servers_read_adapters(&model.shard.config)
            && !self.state.merged.contains(&model.id);
        if sends_adapter && let Err(refusal) = self.deliver(servers, WeightForm::Base)? {
            let message = format!("every version is sent as merged weights, because {}", refusal.message);
            events::emit(Fault::from(Box::new(Diagnostic { message, ..*refusal })).warning());
            self.state.merged.insert(model.id);
            sends_adapter = false;
        }
        if !sends_adapter {
            let acceptance = self.deliver(servers, WeightForm::Merged)?;
            // Merged weights have no fallback.
            acceptance?;
        }

        // Remove the folders that no server uses any more.
        let SyncState { prefix, folders, loaded, .. } = &mut *self.state;
        let labels =
            || loaded.values().flat_map(|contents| contents.version.adapter.iter().chain([&contents.version.label]));
        folders
            .retain(|name| name.ends_with(BASE) || labels().any(|label| label.strip_prefix(&**prefix) == Some(name)));
        Ok(())
    }

    /// Sends what the servers lack: the full weights in `form`, and the adapter if these are the base. The inner error is a refused
    /// adapter or a failed probe.
    fn deliver(&mut self, servers: &[&Server], form: WeightForm) -> Result<Acceptance> {
        let model = self.ranks.model;
        let (name, adapter) = match form {
            WeightForm::Merged => (self.version.clone(), None),
            WeightForm::Base => {
                (format!("{}{BASE}", model.setup.graph.model(model.id).name), Some(format!("{}-adapter", self.version)))
            }
        };
        let wanted = WeightVersion { label: self.label(&name), adapter: adapter.as_ref().map(|name| self.label(name)) };

        self.confirm(servers)?;
        let servers_where = |differs: &dyn Fn(&WeightVersion) -> bool| {
            Vec::from_iter(servers.iter().copied().filter(|server| differs(&self.state.loaded[&server.url].version)))
        };
        let outdated = servers_where(&|version| *version != wanted);
        let lacking_weights = servers_where(&|version| version.label != wanted.label);

        // Test whether the servers accept an adapter before writing a base for it. The adapter is loaded again below,
        // after the base.
        if let Err(refusal) = self.load_adapter(&lacking_weights, adapter.as_deref())? {
            return Ok(Err(refusal));
        }
        self.load_weights(&lacking_weights, &name, form)?;

        let mut to_probe = vec![];
        for server in &outdated {
            let contents = self.state.loaded.entry(server.url.clone()).or_default();
            contents.version = wanted.clone();
            let loads = contents.loads.entry((model.id, form)).or_default();
            *loads += 1;
            // A new adapter has no effect yet, so the first probes cannot show that a server misreads it. Adapters are
            // therefore also probed at loads 4, 8, 16 and so on.
            let is_early = *loads <= PROBED_LOADS || adapter.is_some() && loads.is_power_of_two();
            if is_early || loads.is_multiple_of(PROBE_EVERY) {
                to_probe.push(*server);
            }
        }

        if let Err(refusal) = self.load_adapter(&outdated, adapter.as_deref())? {
            return Ok(Err(refusal));
        }
        self.probe(&to_probe)
    }

    /// Asks the servers which weights they have, and forgets the contents of those that have restarted.
    fn confirm(&mut self, servers: &[&Server]) -> Result<()> {
        let answers = in_parallel(servers, |server| Ok((server.label()?, server.failures())))?;
        for (server, (label, failures)) in servers.iter().zip(answers) {
            let contents = self.state.loaded.entry(server.url.clone()).or_default();
            if !contents.loads.is_empty() && label != contents.version.label {
                if label.starts_with(LABEL_PREFIX) && !label.starts_with(&self.state.prefix) {
                    return Err(server
                        .fault("has the weights of another run", "each run needs servers of its own")
                        .into());
                }
                let restart = server
                    .fault("has lost its weights, and gets them again", "it was probably restarted; check its log");
                events::emit(Fault::from(restart).warning());
                *contents = ServerContents::default();
                self.state.broadcast = None;
            }
            contents.failures = failures;
        }
        Ok(())
    }

    fn load_weights(&mut self, servers: &[&Server], name: &str, form: WeightForm) -> Result<()> {
        let label = self.label(name);
        match self.engine.transfer {
            _ if servers.is_empty() => Ok(()),
            Transfer::Disk => {
                let folder = self.folder(name, |ranks, folder| ranks.write(form, folder))?;
                timed(&mut self.cost.load, || in_parallel(servers, |server| server.load(&folder, &label))).map(drop)
            }
            Transfer::Nccl => timed(&mut self.cost.load, || {
                let group = match self.state.broadcast.take().filter(|group| group.has(servers)) {
                    Some(group) => group,
                    None => BroadcastGroup::connect(self.engine, servers, self.ranks.model.setup.device)?,
                };
                self.cost.bytes += self.state.broadcast.insert(group).send(self.ranks, &label)?;
                Ok(())
            }),
        }
    }

    /// Loads the adapter if it has a `name`. The inner error is a server's refusal.
    fn load_adapter(&mut self, servers: &[&Server], name: Option<&str>) -> Result<Acceptance> {
        let model = self.ranks.model;
        let Some((name, adapters)) = name.zip(model.shard.adapters()) else {
            return Ok(Ok(()));
        };
        if servers.is_empty() {
            return Ok(Ok(()));
        }

        // Servers get the adapters of dense models only, and every rank has all of those.
        let folder = self.folder(name, |ranks, folder| {
            let flat = export::finite(name, model.shard.trained().shallow_clone())?;
            let base = &model.setup.job.checkpoints[model.id.0 as usize];
            adapters.save(&ranks.writers.out.join(folder), &AdapterBase::named(base))?;
            Ok((flat.numel() * flat.kind().elt_size_in_bytes()) as u64)
        })?;

        let label = self.label(name);
        let answers =
            timed(&mut self.cost.load, || in_parallel(servers, |server| server.load_adapter(&folder, &label)))?;
        Ok(answers.into_iter().collect())
    }

    /// The folder of a version. If it is new, `write` fills it and returns its bytes.
    fn folder(&mut self, name: &str, write: impl FnOnce(&mut CallRanks, PathBuf) -> Result<u64>) -> Result<PathBuf> {
        self.state.folders.get_or_write(name, |folder| {
            self.cost.bytes += timed(&mut self.cost.write, || write(self.ranks, folder))?;
            Ok(())
        })
    }

    /// Probes servers. The inner error says that one has other weights.
    fn probe(&mut self, servers: &[&Server]) -> Result<Acceptance> {
        let model = self.ranks.model;
        for server in servers {
            let contents = &self.state.loaded[&server.url];
            let probes = self.state.probes.entry((server.url.clone(), model.id));
            let probes =
                probes.or_insert_with(|| Probes::new(self.prompt, server.context.min(model.shard.config.positions)));

            let verdict = timed(&mut self.cost.probe, || {
                match server.sample(&probes.request, &contents.version, contents.failures)? {
                    Some(sampled) => probes.check(server, sampled, &self.version, self.ranks),
                    // The server has restarted. Its first request notices that too, and leads to a new load and probe.
                    None => Ok(Ok(())),
                }
            })?;
            if verdict.is_err() {
                return Ok(verdict);
            }
        }
        Ok(Ok(()))
    }

    fn label(&self, name: &str) -> String {
        format!("{}{name}", self.state.prefix)
    }
}

impl SyncedServers for WeightSync<'_, '_> {
    fn all(&self) -> &[Server] {
        self.servers
    }

    fn version(&self, server: usize) -> (WeightVersion, u64) {
        let contents = &self.state.loaded[&self.servers[server].url];
        (contents.version.clone(), contents.failures)
    }

    fn restore(&mut self, server: usize) -> Result<()> {
        self.update(&[&self.servers[server]])
    }
}

/// Adds the time of some work to `seconds`.
fn timed<T>(seconds: &mut f64, work: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    let result = work();
    *seconds += start.elapsed().as_secs_f64();
    result
}
