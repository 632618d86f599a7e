//! The message of a call that runs out of memory: the call, its longest row, the plan's forecast and the ways out.

use rlhf_graph::display::number;
use rlhf_graph::{Node, NodeId, NodeKind, RolloutId};
use rlhf_plan::job::{Job, PlanOrigin};
use rlhf_plan::micro_batch::Lengths;
use tch::Device;

use super::Rank;
use crate::device;
use crate::fault::{Fault, FaultKind};
use crate::frame::Frame;
use crate::rollout::RolloutCall;

/// A prompt of a batch, with its response if that is known.
struct SequenceTokens {
    rollout: RolloutId,
    /// The prompt's index in the rollout.
    prompt: usize,
    prompt_tokens: usize,
    response_tokens: Option<usize>,
}

impl Rank<'_> {
    /// Rewrites the message of a call's failed allocation. Other faults are returned unchanged.
    pub(super) fn explain_out_of_memory(&self, id: NodeId, frame: &Frame, mut fault: Fault) -> Fault {
        let FaultKind::OutOfMemory { detail } = &fault.kind else {
            return fault;
        };

        let job = self.setup.job;
        let rank = self.setup.rank;
        let node = job.graph.dag.node(id);
        let forecast = number::bytes(job.counted.get(rank).copied().unwrap_or(0));
        let capacity = match self.setup.device {
            Device::Cuda(ordinal) => device::memory(ordinal).map(|(_, capacity)| capacity),
            _ => None,
        };

        let of_capacity = capacity.map_or(String::new(), |capacity| format!(" of {}", number::bytes(capacity)));
        let row = self.describe_longest_row(node, frame).map_or(String::new(), |row| format!("{row}; "));
        fault.diagnostic.message = format!(
            "`{}` on rank {rank} ran out of memory; {row}the plan expected {forecast}{of_capacity}: {detail}",
            node.name
        );

        let remedies = self.memory_remedies(id).join(", ");
        let by_hand = format!("to use less memory, try {remedies}; `rlhf plan` forecasts the effect");
        let again = format!("the same command with `--continue --out {}`", job.out);
        fault.help(match job.plan_origin {
            None => by_hand,
            Some(PlanOrigin::Given) => format!("{by_hand}\n{again} tries smaller passes and KV caches"),
            Some(_) => format!("{again} plans with a wider margin; `--restarts N` does so by itself"),
        })
    }

    /// Names the longest row of a call's batch. It needs no other rank, since those may be waiting in a collective.
    fn describe_longest_row(&self, node: &Node, frame: &Frame) -> Option<String> {
        let graph = self.setup.graph;
        let sequences = match node.kind {
            NodeKind::Generate { .. } => self.prompts_to_sample(node, frame)?,
            _ => scored_sequences(node, frame),
        };
        let longest = sequences.iter().max_by_key(|row| row.prompt_tokens + row.response_tokens.unwrap_or(0))?;

        let rows = graph.origin(graph.rollout(longest.rollout).rows);
        let (data, ..) = graph.loads(node.scope).find(|(_, axis, _)| *axis == rows)?;
        let place = if graph.pool(data).is_some() {
            format!("from the pool `{}`", graph.data[data.0 as usize].name)
        } else {
            let row = *frame.prompt_rows(graph, longest.rollout).ok()?.get(longest.prompt)?;
            self.setup.tables[data.0 as usize].place(row)?
        };

        let prompt = number::count(longest.prompt_tokens, "token");
        let response = longest.response_tokens.map_or(String::new(), |tokens| format!(" and a response of {tokens}"));
        Some(format!("the longest row of its batch is {place}, with a prompt of {prompt}{response}"))
    }

    /// The prompts of a `generate` call. `None` if they depend on responses, which other ranks may hold.
    fn prompts_to_sample(&self, node: &Node, frame: &Frame) -> Option<Vec<SequenceTokens>> {
        let call = RolloutCall::of(self.setup, node).ok()?;
        rlhf_text::row::RowCompiler::new(self.setup.graph).compile(call.prompt).known()?;

        let prompts = call.prompts(frame).ok()?;
        let tokenized = call.tokenize(&prompts, 0..prompts.len(), frame).ok()?;
        let sequences = tokenized.iter().enumerate().map(|(prompt, ids)| SequenceTokens {
            rollout: call.rollout,
            prompt,
            prompt_tokens: ids.len(),
            response_tokens: None,
        });
        Some(sequences.collect())
    }

    /// The changes that would lower a call's memory, without the settings that its plan already has.
    fn memory_remedies(&self, id: NodeId) -> Vec<&'static str> {
        let Job { graph, placement, .. } = self.setup.job;
        let layout = |id| placement.mesh(id).map(|mesh| mesh.layout).unwrap_or_default();
        let trains = |id| matches!(graph.dag.node(id).kind, NodeKind::Train(_));
        let samples = matches!(graph.dag.node(id).kind, NodeKind::Generate { .. });
        let keeps_optimizer = |id| trains(id) && layout(id).offload.is_none();

        [
            (trains(id) && !layout(id).recompute, "`recompute: true` in `place`"),
            (graph.dag.order().any(keeps_optimizer), "`offload: optimizer` on `train` in `place`"),
            (samples, "a smaller `decode` in `place`"),
            (true, "shorter prompts or responses"),
            (true, "or more ranks"),
        ]
        .into_iter()
        .filter_map(|(applies, remedy)| applies.then_some(remedy))
        .collect()
    }
}

/// The sequences of a call's forward passes.
fn scored_sequences(node: &Node, frame: &Frame) -> Vec<SequenceTokens> {
    let mut sequences = vec![];
    for forward in node.kind.forwards() {
        let Some(lengths) = frame.rollouts.get(&forward.rollout) else { continue };
        for response in 0..lengths.prompts() * lengths.group() {
            let prompt = response / lengths.group();
            sequences.push(SequenceTokens {
                rollout: forward.rollout,
                prompt,
                prompt_tokens: lengths.prompt(prompt),
                response_tokens: Some(lengths.response(response)),
            });
        }
    }
    sequences
}
