//! Rank processes: finding their executable, spawning them, and receiving their events.

mod blame;
mod driver_quirks;
mod hosts;
mod inbox;
mod launcher_env;
mod libtorch;
mod local_ranks;
pub(crate) mod nccl;
mod process;
mod process_groups;
mod rank_executables;
mod ranks;
mod releases;
mod settings;
mod single_rank;
mod target;

use std::path::{Path, PathBuf};

use rlhf_lang::graph::{Engine, Graph};

use crate::hardware::gpus;
use crate::{Error, Result};
pub use blame::Blame;
use driver_quirks::DriverQuirks;
pub use inbox::{Inbox, Message, StopHandle};
pub use launcher_env::LauncherEnv;
pub use libtorch::Libtorch;
pub use local_ranks::LocalRanks;
pub(crate) use process::library_path;
pub use process::{RankExit, RankProcess};
pub use process_groups::while_ranks_are_suspended;
use rank_executables::RankExecutables;
pub use rank_executables::supported_releases;
pub use ranks::{Cause, Ranks};
pub use releases::{Build, Release, Releases};
pub use single_rank::SingleRank;
pub use target::Target;

/// The executable, libraries and settings with which ranks are spawned on this machine.
#[derive(Clone, Debug)]
pub struct Launcher {
    /// Path of `rlhf-rank`.
    pub rank: PathBuf,
    /// The release of its libtorch, if that states one.
    pub release: Option<&'static Release>,
    /// Folders of its shared libraries.
    pub libraries: Vec<PathBuf>,
    /// The ranks' `CUDA_VISIBLE_DEVICES`, if it differs from that of this process.
    visible_devices: Option<String>,
    quirks: DriverQuirks,
    /// Whether an inference server on another machine joins the ranks through NCCL.
    has_remote_nccl_peer: bool,
    /// Whether NCCL sends data through the host, instead of directly between GPUs.
    pub(crate) avoids_direct_copies: bool,
}

impl Launcher {
    /// Finds a libtorch for the target, and `rlhf-rank` unless `executable` names it.
    pub fn find(executable: Option<&Path>, target: &Target) -> Result<Launcher> {
        let executables = RankExecutables::find(executable)?;
        let torch = Libtorch::find(target, &executables.releases()?).map_err(Error::blame_device)?;
        let libraries = torch.libraries();

        let visible_devices = match target {
            Target::Gpus(chosen) => gpus::visible_devices(chosen),
            Target::Cpu | Target::RemoteGpus => None,
        };
        let quirks = match target {
            Target::Gpus(_) => DriverQuirks::probe(&libraries),
            Target::Cpu | Target::RemoteGpus => DriverQuirks::default(),
        };
        Ok(Launcher {
            rank: executables.path_for(torch.release()).into(),
            release: torch.release(),
            libraries,
            visible_devices,
            quirks,
            has_remote_nccl_peer: false,
            avoids_direct_copies: false,
        })
    }

    /// Fails if `LIBTORCH` names a libtorch that the ranks cannot use even on the CPU.
    pub(crate) fn check_named_libtorch(executable: Option<&Path>) -> Result<()> {
        Libtorch::named(&Target::Cpu, &RankExecutables::find(executable)?.releases()?).map(drop)
    }

    /// The launcher for ranks that run this program.
    pub(crate) fn for_program(&self, graph: &Graph) -> Launcher {
        let replaced_urls = Engine::split_urls(&std::env::var(Engine::URLS_VARIABLE).unwrap_or_default());
        let has_remote_nccl_peer =
            graph.engines().any(|(.., engine)| settings::is_remote_nccl_peer(engine, &replaced_urls));
        Launcher { has_remote_nccl_peer, ..self.clone() }
    }

    /// Makes the error for a rank that could not be spawned.
    pub fn start_error(&self, error: &std::io::Error) -> Error {
        Error::failed(
            format!("`{}` cannot be started: {error}", self.rank.display()),
            "in a checkout, `./rlhf` builds it",
        )
    }
}
