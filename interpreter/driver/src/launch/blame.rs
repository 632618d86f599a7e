//! The blame for a failed run, from which its launcher decides whether other machines would help.

use std::path::Path;

use rlhf_base::{disk, untrusted};

/// The origin of a failure, as one process sees it. A task is a process of the run, by its index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blame {
    /// An error that would recur on any machine.
    Program,
    /// A rank of this process was killed or is frozen.
    OwnRank,
    /// A rank of another task is frozen or unreachable.
    SilentTask(usize),
    /// Contact with other ranks was lost, for a reason that their processes may know.
    Peers,
}

impl Blame {
    /// Writes the blame into the launcher's folder `dir`, in a file named after this process's index `task`. The file
    /// has one line: `program`, `cluster`, or `cluster N` if task N is suspected.
    pub fn record(self, dir: &Path, task: usize) -> std::io::Result<()> {
        let line = match self {
            Blame::Program => "program\n".into(),
            Blame::OwnRank => format!("cluster {task}\n"),
            Blame::SilentTask(suspect) => format!("cluster {suspect}\n"),
            Blame::Peers => "cluster\n".into(),
        };
        untrusted::folder(dir)?;
        disk::put(&dir.join(task.to_string()), line.as_bytes())
    }
}
