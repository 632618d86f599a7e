//! The host memory and the processes that a run's responses, pools and episodes need on one machine.

use std::collections::BTreeMap;
use std::ops::Range;

use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::graph::display::number;
use rlhf_lang::graph::{AxisId, Graph, NodeKind, RolloutId, Schedule};
use rlhf_lang::source::Span;
use rlhf_plan::estimate::memory::DECODING_ROWS;
use rlhf_plan::placement::Placement;

/// Bytes of a response beside its tokens, and of each token in all its copies.
const RESPONSE_BYTES: f64 = 1000.0;
const TOKEN_BYTES: f64 = 16.0;
/// Further bytes of a response of the current batch, while it is sampled and trained on.
const WORKING_BYTES: f64 = 2000.0;
/// Bytes that an environment's supervisor and each of its workers have for themselves.
const SUPERVISOR_BYTES: f64 = 40e6;
const WORKER_BYTES: f64 = 3.5e6;
/// Bytes of an agent's process with the `openai` client.
const AGENT_BYTES: f64 = 16e6;

/// The needs of a machine's ranks beside their tensors.
#[derive(Default)]
pub struct HostNeeds {
    response_bytes: f64,
    /// The largest needs of each environment's calls.
    environments: BTreeMap<u32, EpisodeNeeds>,
    span: Span,
}

#[derive(Default)]
struct EpisodeNeeds {
    bytes: f64,
    /// The processes of the episodes that are being sampled. Paused ones give theirs up if need be.
    processes: f64,
}

impl HostNeeds {
    /// The needs of the ranks `here`. Responses count at their limit, and half of the episodes of later batches as paused.
    pub fn new(graph: &Graph, placement: &Placement, here: &Range<usize>) -> HostNeeds {
        let span = graph.models.first().map(|model| model.span).unwrap_or_default();
        let mut needs = HostNeeds { span, ..HostNeeds::default() };
        let iterations = match graph.schedule {
            Schedule::Iterations(count) => count as f64,
            Schedule::Epochs(_) => f64::INFINITY,
        };
        for id in graph.dag.order() {
            let node = graph.dag.node(id);
            if let NodeKind::Append(append) = &node.kind {
                let rows = graph.pool(append.data).map_or(0, |pool| pool.size) as f64;
                // No run adds more rows than its iterations make.
                let added = iterations * size(graph, append.axes.iter().copied());
                for (_, rollout) in &append.rollouts {
                    let group = graph.rollout(*rollout).group.filter(|axis| !append.axes.contains(axis));
                    needs.response_bytes +=
                        rows.min(added) * size(graph, group) * response_bytes(graph, *rollout) / 2.0;
                }
            }
            let (NodeKind::Generate { rollout, with, engine, .. }, Some(mesh)) = (&node.kind, placement.mesh(id))
            else {
                continue;
            };
            let replicas = if engine.is_some() { 1 } else { mesh.layout.dp };
            let ranks = here.clone().filter_map(|rank| mesh.coordinates(rank));
            let local = ranks.filter(|at| at.tp == 0 && at.pp == 0 && at.dp < replicas).count() as f64;
            let batch = size(graph, graph.rollout(*rollout).axes()) / replicas as f64;
            let later = batch * graph.staleness(node).lookahead() as f64;
            needs.response_bytes += local * (batch + later) * response_bytes(graph, *rollout);
            needs.response_bytes += local * batch * WORKING_BYTES;
            if needs.environments.is_empty() {
                needs.span = node.span;
            }
            if let Some(with) = with {
                let env = &graph.rewards[with.env.0 as usize];
                let rows = engine.as_ref().map(|engine| engine.workers * engine.urls().len()).or(mesh.layout.decode);
                let running =
                    (batch + later / 2.0).min(env.workers.or(rows).map_or(DECODING_ROWS as f64, |rows| rows as f64));
                let agents = f64::from(env.options.agent.is_some());
                let open = (running + later / 2.0).min(batch + later / 2.0);
                let own = needs.environments.entry(with.env.0).or_default();
                own.bytes = own.bytes.max(local * (SUPERVISOR_BYTES + open * (WORKER_BYTES + agents * AGENT_BYTES)));
                own.processes = own.processes.max(local * running * (1.0 + agents));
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

    /// P201 if these needs exceed the `memory` that tensors leave, or the limit on `processes`.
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
    let of_user = number_after("/proc/self/limits", "Max processes").filter(|_| !is_root);
    of_user.into_iter().chain(number_after("/sys/fs/cgroup/pids.max", "")).min()
}

fn size(graph: &Graph, axes: impl IntoIterator<Item = AxisId>) -> f64 {
    axes.into_iter().map(|axis| graph.most(axis).unwrap_or(1) as f64).product()
}

fn response_bytes(graph: &Graph, rollout: RolloutId) -> f64 {
    RESPONSE_BYTES + TOKEN_BYTES * size(graph, [graph.rollout(rollout).tokens])
}
