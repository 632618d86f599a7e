//! Weight sync by NCCL: the leader broadcasts each tensor to the GPU workers of all vLLM servers at once.

use std::time::Duration;

use rlhf_comm::CommError;
use rlhf_comm::nccl::Broadcaster;
use rlhf_graph::Engine;
use rlhf_graph::diag::Code;
use rlhf_workers::engine::{Server, TensorInfo};
use tch::{Device, Kind};

use super::in_parallel;
use super::tasks::CallRanks;
use crate::fault::{Fault, Result, guarded};

/// An NCCL communicator with some servers.
pub struct BroadcastGroup {
    servers: Vec<Server>,
    sender: Broadcaster,
}

impl BroadcastGroup {
    /// Creates the communicator. A server leaves the one that it was in.
    pub fn connect(engine: &Engine, servers: &[&Server], device: Device) -> Result<BroadcastGroup> {
        let Device::Cuda(ordinal) = device else {
            return Err(Fault::internal("NCCL broadcast: the rank has no GPU"));
        };

        let sizes = in_parallel(servers, |server| server.world_size())?;
        // This rank is rank 0 of the communicator. The GPU workers follow, server by server.
        let ranks_before = |server: usize| 1 + sizes[..server].iter().sum::<usize>();
        let size = ranks_before(servers.len());
        let group = BroadcastGroup {
            servers: servers.iter().copied().cloned().collect(),
            sender: Broadcaster::new(ordinal, size, Duration::from_secs_f64(engine.timeout))
                .map_err(broadcast_fault)?,
        };

        let id = group.sender.id();
        group.run_collective(
            |server_index| servers[server_index].join_broadcast(&id, ranks_before(server_index), size),
            || group.sender.join().map_err(broadcast_fault),
        )?;
        Ok(group)
    }

    /// Whether the group consists of exactly these servers.
    pub fn has(&self, servers: &[&Server]) -> bool {
        self.servers.iter().map(|server| &server.url).eq(servers.iter().map(|server| &server.url))
    }

    /// Sends the call's weights, with adapters merged, and returns their bytes.
    pub fn send(&self, ranks: &CallRanks, label: &str) -> Result<u64> {
        let export = ranks.model.plan(1)?;
        let tensors = Vec::from_iter(export.files.tensors().map(|tensor| TensorInfo {
            name: tensor.name.clone(),
            dtype: match tensor.kind {
                Kind::BFloat16 => "bfloat16",
                Kind::Half => "float16",
                Kind::Double => "float64",
                Kind::Int64 => "int64",
                _ => "float32",
            },
            shape: tensor.shape.clone(),
        }));

        self.run_collective(
            |server| self.servers[server].receive_broadcast(&tensors, label),
            || {
                // After a failure the leader still takes part in the collectives of the call's other ranks.
                let mut sent = Ok(());
                ranks.stream(&export, &mut |tensor| sent = sent.clone().and_then(|()| self.sender.send(&tensor)))?;
                sent.map_err(broadcast_fault)
            },
        )?;
        Ok(export.files.sizes().iter().sum())
    }

    /// Runs this rank's side of a collective, `local`, while `request` makes each server run its side. If either fails,
    /// the collective is aborted.
    fn run_collective(
        &self,
        request: impl Fn(usize) -> rlhf_base::Result<()> + Sync,
        local: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let servers = Vec::from_iter(0..self.servers.len());
        std::thread::scope(|scope| {
            let remote =
                scope.spawn(|| in_parallel(&servers, |server| request(*server).inspect_err(|_| self.sender.abort())));
            let local = guarded(local).inspect_err(|_| self.sender.abort());
            let remote = remote.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));

            // A server's error explains an aborted broadcast better than NCCL's does.
            match local {
                Err(cause) if cause.diagnostic.code != Code::EngineFailed => Err(cause),
                local => remote.and(local),
            }
        })
    }
}

fn broadcast_fault(error: CommError) -> Fault {
    Fault::code(Code::EngineFailed, format!("the NCCL broadcast to the engine failed: {error}"))
        .help("NCCL_DEBUG=WARN shows the cause; without `transfer:` the weights go through the run directory")
}
