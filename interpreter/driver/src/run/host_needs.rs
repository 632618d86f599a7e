//! The host memory and the processes that a run's responses, pools and episodes need on one machine.
//!
//! A *pool* is a dataset to which the program appends rows as it runs. An *episode* is one response's exchange with an
//! environment. It takes a worker process, and a second process if an agent drives it.

use std::collections::BTreeMap;
use std::ops::Range;

use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::graph::display::number;
use rlhf_lang::graph::{AxisId, Graph, NodeKind, RolloutId, Schedule};
use rlhf_lang::source::Span;
use rlhf_plan::equal_rewards::first_equals;
use rlhf_plan::estimate::memory::{CANDIDATES_IN_FLIGHT, DECODING_ROWS};
use rlhf_plan::placement::Placement;

/// Fixed bytes per response, and bytes per token summed over all copies of it.
const RESPONSE_BYTES: f64 = 1000.0;
const TOKEN_BYTES: f64 = 16.0;
/// Further bytes of a response of the current batch, while it is sampled and trained on.
const WORKING_BYTES: f64 = 2000.0;
/// Bytes for each candidate in the replies of a served model, with the requests and the allocator's arenas of their threads.
const CANDIDATE_BYTES: f64 = 40.0;
/// Private memory of an environment's supervisor, and of each of its workers.
const SUPERVISOR_BYTES: f64 = 40e6;
const WORKER_BYTES: f64 = 3.5e6;
/// Bytes of an agent's process with the `openai` client. Together with its worker, an episode takes about 19 MB. The
/// memory of the agent's tools is not counted.
const AGENT_BYTES: f64 = 16e6;

/// The needs of a machine's ranks beside their tensors.
#[derive(Default)]
pub struct HostNeeds {
    response_bytes: f64,
    /// The needs of each environment, by its index in `Graph::rewards`. Of several calls with one environment, the
    /// largest counts.
    environments: BTreeMap<u32, EpisodeNeeds>,
    span: Span,
}

#[derive(Default)]
struct EpisodeNeeds {
    bytes: f64,
    /// Processes of the running episodes. Paused episodes do not count, since they can release their processes.
    processes: f64,
}

impl HostNeeds {
    /// Estimates the needs of `local_ranks`. It assumes that responses reach their length limit, and that half of the
    /// episodes that `stale:` samples ahead are paused.
    pub fn new(graph: &Graph, placement: &Placement, local_ranks: &Range<usize>) -> HostNeeds {
        let span = graph.models.first().map(|model| model.span).unwrap_or_default();
        let mut needs = HostNeeds { span, ..HostNeeds::default() };
        let iterations = match graph.schedule {
            Schedule::Iterations(count) => count as f64,
            Schedule::Epochs(_) => f64::INFINITY,
        };

        // A rank makes one served call at a time.
        let is_asking = |rank: &usize| {
            graph.served_calls().any(|(id, _)| placement.mesh(id).is_some_and(|mesh| mesh.ranks().contains(rank)))
        };
        let asking_ranks = local_ranks.clone().filter(is_asking).count();
        needs.response_bytes += (asking_ranks * CANDIDATES_IN_FLIGHT) as f64 * CANDIDATE_BYTES;

        let first_equals = first_equals(graph);
        for id in graph.dag.order() {
            let node = graph.dag.node(id);
            // The responses that are stored in a pool.
            if let NodeKind::Append(append) = &node.kind {
                let rows = graph.pool(append.data).map_or(0, |pool| pool.size) as f64;
                // No run adds more rows than its iterations make.
                let added = iterations * element_count(graph, append.axes.iter().copied());
                for (_, rollout) in &append.rollouts {
                    let group = graph.rollout(*rollout).group.filter(|axis| !append.axes.contains(axis));
                    needs.response_bytes +=
                        rows.min(added) * element_count(graph, group) * response_bytes(graph, *rollout) / 2.0;
                }
            }

            // The responses of a `generate` call: the current batch, and those that `stale:` samples ahead.
            let (NodeKind::Generate { rollout, engine, .. }, Some(mesh)) = (&node.kind, placement.mesh(id)) else {
                continue;
            };

            let replicas = if engine.is_some() { 1 } else { mesh.layout.dp };
            // A data-parallel replica is counted on the machine that has its first rank.
            let ranks = local_ranks.clone().filter_map(|rank| mesh.coordinates(rank));
            let local_replicas =
                ranks.filter(|position| position.tp == 0 && position.pp == 0 && position.dp < replicas).count() as f64;
            let batch = element_count(graph, graph.rollout(*rollout).axes()) / replicas as f64;
            let lookahead = batch * graph.staleness(node).lookahead() as f64;
            needs.response_bytes += local_replicas * (batch + lookahead) * response_bytes(graph, *rollout);
            needs.response_bytes += local_replicas * batch * WORKING_BYTES;
            if needs.environments.is_empty() {
                needs.span = node.span;
            }

            // The episodes of a call with an environment. `workers:` limits how many run at once; by default as many
            // run as are decoded together.
            for with in node.kind.environments() {
                let env = &graph.rewards[with.env.0 as usize];
                let rows = engine.as_ref().map(|engine| engine.workers * engine.urls().len()).or(mesh.layout.decode);
                let running = (batch + lookahead / 2.0)
                    .min(env.workers.or(rows).map_or(DECODING_ROWS as f64, |rows| rows as f64));
                let agents_per_episode = if env.options.agent.is_some() { 1.0 } else { 0.0 };
                let live_episodes = (running + lookahead / 2.0).min(batch + lookahead / 2.0);
                let env_needs = needs.environments.entry(first_equals[with.env.0 as usize].0).or_default();
                env_needs.bytes = env_needs.bytes.max(
                    local_replicas
                        * (SUPERVISOR_BYTES + live_episodes * (WORKER_BYTES + agents_per_episode * AGENT_BYTES)),
                );
                env_needs.processes = env_needs.processes.max(local_replicas * running * (1.0 + agents_per_episode));
            }
        }
        needs
    }

    pub fn bytes(&self) -> u64 {
        (self.response_bytes + self.episode_bytes()) as u64
    }

    /// The part of [`HostNeeds::bytes`] that is in the ranks' own processes.
    pub fn response_bytes(&self) -> u64 {
        self.response_bytes as u64
    }

    /// The call that a refusal points at, or else the first model.
    pub fn span(&self) -> Span {
        self.span
    }

    pub fn processes(&self) -> usize {
        self.environments.values().map(|env| env.processes).sum::<f64>() as usize
    }

    /// Returns the error P201 if these needs exceed the `memory` left after tensors, or the limit on `processes`.
    pub fn refusal(&self, memory: Option<u64>, processes: Option<usize>) -> Option<Diagnostic> {
        if let Some(limit) = processes.filter(|limit| self.processes() > *limit) {
            let message =
                format!("this run's episodes need about {} processes, and the limit is {limit}", self.processes());
            let help = "lower `workers:` of the `env`, which counts per replica, or raise `ulimit -u` or the container's limit";
            return Some(Diagnostic::error(Code::OutOfMemory, self.span, message).help(help));
        }

        let left = number::bytes(memory.filter(|memory| self.bytes() > *memory)?);
        let message = format!(
            "this run needs about {} of host memory beside its models, and {left} is left",
            number::bytes(self.bytes())
        );
        let [responses, episodes] =
            [self.response_bytes, self.episode_bytes()].map(|bytes| number::bytes(bytes as u64));
        let help = format!(
            "responses and pools {responses} · episodes {episodes}; lower the batch, `stale`, a pool's `size`, or `workers:` of the `env`"
        );
        Some(Diagnostic::error(Code::OutOfMemory, self.span, message).help(help))
    }

    fn episode_bytes(&self) -> f64 {
        self.environments.values().map(|env| env.bytes).sum()
    }
}

/// The smaller of the user's and the cgroup's limit on processes.
pub fn process_limit() -> Option<usize> {
    let number_after = |path: &str, label: &str| -> Option<usize> {
        std::fs::read_to_string(path).ok()?.split_once(label)?.1.split_whitespace().next()?.parse().ok()
    };

    let is_root = number_after("/proc/self/status", "Uid:") == Some(0);
    let user_limit = if is_root { None } else { number_after("/proc/self/limits", "Max processes") };
    user_limit.into_iter().chain(number_after("/sys/fs/cgroup/pids.max", "")).min()
}

/// The product of the axes' maximum sizes. An axis without a known maximum counts as 1.
fn element_count(graph: &Graph, axes: impl IntoIterator<Item = AxisId>) -> f64 {
    axes.into_iter().map(|axis| graph.most(axis).unwrap_or(1) as f64).product()
}

fn response_bytes(graph: &Graph, rollout: RolloutId) -> f64 {
    // Likeliest tokens are held twice: as they arrive, and as a tensor.
    let served = graph.served_calls().filter(|(_, call)| call.rollout == rollout).map(|(_, call)| call.top_k);
    let candidates = graph.maker(rollout).map_or(0, NodeKind::top_logprobs) + served.sum::<usize>();
    RESPONSE_BYTES + (TOKEN_BYTES + 16.0 * candidates as f64) * element_count(graph, [graph.rollout(rollout).tokens])
}
