//! Settings for the faults of a cluster, from the environment that a launcher gives to `rlhf` and so to its ranks.

use std::path::PathBuf;
use std::time::Duration;

use rlhf_graph::diag::{Diagnostic, NO_CODE};

use crate::Result;

/// Default of `RLHF_HEARTBEAT_TIMEOUT`. TCP's backoff can double the silence of a partition.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(90);
/// A shorter timeout would expire between two heartbeats.
const MIN_TIMEOUT_SECONDS: u32 = 3;

/// The launcher's reaction to a process that exits after a fault of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relaunch {
    /// All processes are started again, possibly on other machines.
    All,
    /// That process is replaced, and the others wait for its successor.
    One,
}

/// The treatment of lost ranks and machines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultPolicy {
    /// The time without a heartbeat after which a rank counts as lost.
    pub heartbeat_timeout: Duration,
    /// `None` if no launcher is known to start the run again.
    pub relaunch: Option<Relaunch>,
    /// Whether the launcher has asked for exit codes that tell a fault of the cluster from one of the program.
    pub has_exit_codes: bool,
    /// The folder in which each failed process records whom it blames.
    pub failure_dir: Option<PathBuf>,
}

impl FaultPolicy {
    /// Reads the environment. The error names the variable that is invalid.
    pub fn from_env() -> Result<FaultPolicy> {
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let invalid = |message: String, help: &str| Box::new(Diagnostic::bare(NO_CODE, message).help(help));

        let heartbeat_timeout = match variable("RLHF_HEARTBEAT_TIMEOUT").map(|text| (text.parse::<u32>(), text)) {
            None => HEARTBEAT_TIMEOUT,
            Some((Ok(seconds @ MIN_TIMEOUT_SECONDS..), _)) => Duration::from_secs(seconds.into()),
            Some((_, text)) => {
                let help = format!("give a whole number of seconds, at least {MIN_TIMEOUT_SECONDS}");
                return Err(invalid(format!("RLHF_HEARTBEAT_TIMEOUT={text} is not a valid timeout"), &help));
            }
        };

        let declared = match variable("RLHF_RELAUNCH").as_deref() {
            None => None,
            Some("all") => Some(Relaunch::All),
            Some("one") => Some(Relaunch::One),
            Some(text) => {
                let help = "use `all` if the launcher restarts all processes, or `one` if it replaces the failed one";
                return Err(invalid(format!("RLHF_RELAUNCH={text} is neither `all` nor `one`"), help));
            }
        };
        let torchrun_restarts = variable("TORCHELASTIC_MAX_RESTARTS").is_some_and(|limit| limit != "0");

        Ok(FaultPolicy {
            heartbeat_timeout,
            relaunch: declared.or(torchrun_restarts.then_some(Relaunch::All)),
            has_exit_codes: declared.is_some(),
            failure_dir: variable("RLHF_FAILURE_DIR").map(PathBuf::from),
        })
    }

    /// Whether the run leaves an unreachable machine to its launcher, instead of waiting for it.
    pub fn abandons_lost_machines(&self) -> bool {
        self.relaunch == Some(Relaunch::All)
    }
}
