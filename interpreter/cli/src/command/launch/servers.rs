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

/// Returns the commands of the `--servers` servers of one node, which listen at `host`. Their ports count up from the
/// port in the program's first engine URL. Fails if the program does not have exactly one engine, or if an environment
/// variable that should hold one of the engine's API keys is not set.
pub fn on_node(cluster: &ClusterRun, args: &Servers, host: &str) -> Result<Vec<NodeServer>> {
    let Some(count) = args.servers else {
        return Ok(vec![]);
    };

    let program = super::program(&cluster.run)?;
    let graph = program.compile().graph.filter(|graph| graph.has_one_engine());
    let engines = graph.iter().flat_map(|graph| graph.engines());
    let key_variables = Vec::from_iter(
        engines.flat_map(|(.., engine)| engine.token.as_deref().into_iter().chain(engine.admin_variable())),
    );
    if let Some(key) = key_variables.iter().find(|key| std::env::var_os(key).is_none()) {
        return Err(Error::usage(
            format!("the servers need a key in `{key}`, which is not set"),
            format!("`export {key}=$(openssl rand -hex 16)` makes one"),
        ));
    }

    let commands = graph.map(|graph| ServerCommand::all(&graph, &program.folder, cluster.run.dtype.map(Into::into)));
    let commands = commands.transpose()?;
    let Some(first) = commands.iter().flatten().next() else {
        return Err(Error::usage(
            format!("`--servers` needs a valid program with one engine, and `{}` is not one", program.name),
            "write `engine: vllm(\"http://localhost:8000\")` in `generate`, with the same URL in all calls; `rlhf check` shows errors",
        ));
    };

    let first_port = first.port.clamp(1024, u16::MAX - count);
    let server = |port| {
        let mut command = format!("{} --tensor-parallel-size {}", first.listening_at(host, port), args.server_gpus);
        command.extend(args.server_options.iter().map(|options| format!(" {options}")));
        NodeServer { command, port }
    };
    Ok((first_port..first_port + count).map(server).collect())
}
