//! One rank without a run directory, for `rlhf chat`, `rlhf export` and `rlhf eval`.

use std::ffi::OsStr;
use std::time::Duration;

use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_plan::job::{Event, JOB, rank_log};
use serde::Serialize;
use tempfile::TempDir;

use super::{Inbox, Launcher, Message, RankProcess, StopHandle, Target};
use crate::{Error, Result};

/// A rank whose job and log are in a temporary directory. Dropping it kills the rank.
pub struct SingleRank {
    /// The rank's process.
    pub process: RankProcess,
    inbox: Inbox,
    _folder: TempDir,
}

impl SingleRank {
    /// Starts `rlhf-rank VERB JOB`.
    pub fn start(verb: &str, job: &impl Serialize, threads: usize, target: &Target) -> Result<SingleRank> {
        let launcher = Launcher::find(None, target)?;
        let folder = tempfile::tempdir().map_err(Error::no_temp_dir)?;
        let job_path = folder.path().join(JOB);
        let log = folder.path().join(rank_log(0));

        let inbox = Inbox::default();
        let start = || {
            std::fs::write(&job_path, serde_json::to_vec(job)?)?;
            let words = [OsStr::new(verb), job_path.as_os_str()];
            launcher.start(None, &words, &log, threads, &inbox)
        };
        Ok(SingleRank { process: start().map_err(|e| launcher.start_error(&e))?, inbox, _folder: folder })
    }

    /// Returns a handle that makes [`SingleRank::next_event`] return `None`.
    pub fn stop_handle(&self) -> StopHandle {
        self.inbox.stop_handle()
    }

    /// Waits for the next event. R402 if the rank exits instead.
    pub fn next_event(&mut self) -> Result<Option<Event>> {
        match self.inbox.receive(Duration::MAX) {
            Some(Message::Event(_, event)) => Ok(Some(*event)),
            Some(Message::Exited(_, exit)) => {
                let diagnostic = Diagnostic::bare(Code::RankLost, format!("the rank ended without an answer ({exit})"));
                Err(diagnostic.help(self.process.log_tail(8)).into())
            }
            _ => Ok(None),
        }
    }
}
