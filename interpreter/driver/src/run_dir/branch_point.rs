//! The state that `--from RUN@ITERATION` names. Finding it changes nothing in the run, which may still be going.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use rlhf_base::kept_states;
use rlhf_plan::job::{END_STATE, LineStamp, MANIFEST, REPLACED, RESUME, STATE};

use super::RunDir;
use super::resume::StoredRun;
use crate::{Error, Result, shell};

/// Iterations that a message lists.
const LISTED: usize = 12;

/// A run and one of its states.
#[derive(Clone, Debug)]
pub struct BranchPoint {
    pub run: PathBuf,
    /// `None` is the latest state.
    pub iteration: Option<usize>,
}

impl BranchPoint {
    /// Parses `RUN` or `RUN@ITERATION`. A directory whose name has an `@` comes first.
    pub fn parse(word: &Path) -> BranchPoint {
        let parts = word.to_str().filter(|_| !word.exists()).and_then(|word| word.rsplit_once('@'));
        match parts.and_then(|(run, iteration)| Some((run, iteration.parse().ok()?))) {
            Some((run, iteration)) => BranchPoint { run: run.into(), iteration: Some(iteration) },
            None => BranchPoint { run: word.into(), iteration: None },
        }
    }

    /// Reads the run as of that state.
    pub fn read(&self) -> Result<StoredRun> {
        // A running job may replace the state between two of its files.
        self.read_once().or_else(|_| self.read_once())
    }

    fn read_once(&self) -> Result<StoredRun> {
        refuse_part_of_run(&self.run)?;
        let shown = self.run.display();
        if !self.run.join(MANIFEST).exists() {
            let help = "`--from` takes a run and, optionally, an iteration, as in runs/grpo-1@250";
            return Err(Error::usage(format!("`{shown}` is not a run directory"), help));
        }

        let states = state_folders(&self.run);
        let folder = self.iteration.map_or(states.values().next_back(), |iteration| states.get(&iteration));
        let Some(folder) = folder else {
            let which = self.iteration.map_or(String::new(), |iteration| format!(" of iteration {iteration}"));
            return Err(Error::usage(format!("`{shown}` has no state{which}"), advice(&self.run)));
        };
        StoredRun::read_state(&RunDir::new(&self.run), folder)
    }
}

/// The command that branches a run, with the iterations that it can take; `None` without any.
pub fn command(run: &Path) -> Option<(String, String)> {
    let mut iterations = Vec::from_iter(state_folders(run).keys().map(usize::to_string));
    if iterations.len() > LISTED {
        iterations.splice(LISTED / 2..iterations.len() - LISTED / 2, ["…".into()]);
    }
    let command = format!("rlhf run --from {}@N", shell::quoted(&run.display().to_string()));
    (!iterations.is_empty()).then(|| (command, iterations.join(", ")))
}

/// Refuses `RUN/checkpoint-2` or `RUN@2` in place of a run, and says how to go back.
pub(super) fn refuse_part_of_run(path: &Path) -> Result<()> {
    if path.join(MANIFEST).exists() {
        return Ok(());
    }
    let named = BranchPoint::parse(path).run;
    let Some(run) = named.ancestors().take(3).find(|dir| named.exists() && dir.join(MANIFEST).exists()) else {
        return Ok(());
    };
    let message = format!("`{}` is not a run, but a part of `{}`", path.display(), run.display());
    Err(Error::usage(message, advice(run)))
}

fn advice(run: &Path) -> String {
    let branch =
        command(run).map(|(command, iterations)| format!("`{command}` continues from iteration N: {iterations}. "));
    branch.unwrap_or_default()
        + "A checkpoint has no optimizer state, but can be the `base=` of a new run. `--keep-every N` keeps more states"
}

/// The folder of each state within the run, by iteration. Of two, the one that stays and has all tensors is chosen.
fn state_folders(run: &Path) -> BTreeMap<usize, String> {
    let latest =
        [END_STATE.into(), format!("{RESUME}.{REPLACED}"), RESUME.into()].into_iter().filter_map(|folder: String| {
            Some((RunDir::new(run).json::<LineStamp>(Path::new(&folder).join(STATE)).ok()?.iteration, folder))
        });
    let kept = kept_states::iterations(run).into_iter().map(|at| (at, format!("{}/{at}", kept_states::FOLDER)));
    latest.chain(kept).collect()
}
