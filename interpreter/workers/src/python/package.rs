//! The workers' Python package, as an archive on a child's standard input. `importer.py` imports it from memory.

use std::process::Command;

use serde_json::Value as Json;

use super::Script;

/// Files as pairs of a path and a source.
type Files = &'static [(&'static str, &'static str)];

macro_rules! embed {
    ($($path:literal),* $(,)?) => { &[$(($path, include_str!(concat!("../", $path)))),*] };
}

const IMPORTER: Script = Script(include_str!("importer.py"));

const COMMON: Files = embed![
    "__init__.py",
    "python/importer.py",
    "process/__init__.py",
    "process/archive.py",
    "process/failures.py",
    "process/gpu.py",
    "process/guard.py",
    "process/hidden_variables.py",
    "process/images.py",
    "process/import_log.py",
    "process/log_callback.py",
    "process/pinned_code.py",
    "process/protocol.py",
    "process/seeding.py",
    "process/termination.py",
    "process/user_code.py",
];
const REWARD: Files =
    embed!["reward/__init__.py", "reward/calling.py", "reward/columns.py", "reward/command.py", "reward/driver.py",];
const EPISODES: Files = embed![
    "episodes/__init__.py",
    "episodes/adapters.py",
    "episodes/agent.py",
    "episodes/agent_address.py",
    "episodes/agent_process.py",
    "episodes/chat_api.py",
    "episodes/chat_server.py",
    "episodes/client_variables.py",
    "episodes/deliveries.py",
    "episodes/episode_keys.py",
    "episodes/episode_worker.py",
    "episodes/http_listener.py",
    "episodes/messages_api.py",
    "episodes/observations.py",
    "episodes/openenv_client.py",
    "episodes/preload.py",
    "episodes/protocol.py",
    "episodes/request_fields.py",
    "episodes/responses_api.py",
    "episodes/supervisor.py",
    "episodes/tool_schema.py",
    "episodes/trl_environment.py",
];

/// A module of the package that a process runs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum EntryPoint {
    RewardWorker,
    RewardCommand,
    Supervisor,
}

impl EntryPoint {
    /// Makes a Python command run this module. Returns the text with which its standard input must begin.
    ///
    /// The module's `settings` travel in the archive. They may hold secrets, and every user can read a command line.
    #[must_use]
    pub(crate) fn prepare(self, command: &mut Command, settings: &Json) -> String {
        let (module, files) = match self {
            EntryPoint::RewardWorker => ("reward.driver", REWARD),
            EntryPoint::RewardCommand => ("reward.command", REWARD),
            EntryPoint::Supervisor => ("episodes.supervisor", EPISODES),
        };

        // Paths and sources alternate. Python allows no NUL in a source, and JSON escapes it.
        let json = settings.to_string();
        let files = COMMON.iter().chain(files).chain(rlhf_stdlib::PYTHON_MODULES).copied();
        let files = files.chain([("settings.json", &*json)]);
        let archive = Vec::from_iter(files.flat_map(|(path, source)| [path, source])).join("\0");

        command.args(IMPORTER.arguments()).arg(module).arg(archive.len().to_string());
        // The user's file identifies the process in `ps`.
        command.args(settings["file"].as_str());
        [IMPORTER.0, &archive].concat()
    }
}
