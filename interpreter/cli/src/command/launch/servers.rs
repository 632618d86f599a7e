//! The inference servers that a job starts on each of its nodes.

use rlhf_driver::servers::ServerCommand;
use rlhf_driver::{Error, Result};

use crate::args::{ClusterRun, Servers};

/// One server of a node.
pub struct NodeServer {
    /// A command for bash.
    pub command: String,
    pub port: u16,
}

/// The servers of one node. Their ports count up from that of the program's first URL.
pub fn on_node(cluster: &ClusterRun, args: &Servers) -> Result<Vec<NodeServer>> {
    let Some(count) = args.servers else {
        return Ok(vec![]);
    };
    let program = super::program(&cluster.run)?;
    let graph = program
        .compile()
        .graph
        .filter(|graph| graph.has_one_engine());
    let all = graph.map(|graph| {
        ServerCommand::all(&graph, &program.folder, cluster.run.dtype.map(Into::into))
    });
    let Some(first) = all.iter().flatten().next() else {
        return Err(Error::usage(
            format!(
                "`--servers` needs a valid program with one engine, and `{}` is not one",
                program.name
            ),
            "write `engine: vllm(\"http://localhost:8000\")` in `generate`, with the same URL in all calls; `rlhf check` shows errors",
        ));
    };
    let start = first.port.clamp(1024, u16::MAX - count);
    let server = |port| {
        let mut command = format!(
            "{} --tensor-parallel-size {}",
            first.listening_at("0.0.0.0", port),
            args.server_gpus
        );
        command.extend(
            args.server_options
                .iter()
                .map(|options| format!(" {options}")),
        );
        NodeServer { command, port }
    };
    Ok((start..start + count).map(server).collect())
}
