//! Gives the directory of a branch its first state and its history. The parent's files are only read and linked.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use rlhf_base::save_index::{INDEX, SaveIndex};
use rlhf_base::{disk, secrets, untrusted};
use rlhf_plan::job::{JOB, Job, LENGTHS, LineStamp, METRICS, PARENT_METRICS, RESUME, STAGING, STATE};
use rlhf_reports::{Change, Parent};
use serde_json::{Value, json};

use super::NewBranch;
use crate::run_dir::manifest::Manifest;
use crate::run_dir::resume::StoredRun;
use crate::{Error, Result, RunDir};

/// Attempts to link a state that a running parent may replace meanwhile.
const ATTEMPTS: usize = 3;

impl NewBranch {
    /// Completes the directory of `job`, and returns the lines that describe the branch. The state appears last, so after a
    /// kill `--continue` finds either a whole branch or none.
    pub fn write(&self, job: &Job, manifest: &mut Manifest) -> Result<Vec<String>> {
        let out = Path::new(&job.out);
        let staging = tempfile::Builder::new().prefix(STAGING).tempdir_in(out).map_err(|e| unwritable(out, e))?;
        let state = staging.path().join(RESUME);
        let parent = self.link_state(&state)?;

        let index = SaveIndex::open(&state)?;
        self.rewrite_state(&state, index, &parent, job)
            .and_then(|()| self.write_history(out, &parent, manifest))
            .and_then(|()| File::open(&state)?.sync_all())
            .and_then(|()| fs::rename(&state, out.join(RESUME)))
            .map_err(|e| unwritable(out, e))?;
        Ok(self.lines(parent.iteration))
    }

    /// Links all files of one save as the folder `state`.
    fn link_state(&self, state: &Path) -> Result<StoredRun> {
        let stamp = |dir: &Path| [STATE, INDEX].map(|name| untrusted::read(&dir.join(name)).ok());
        for _ in 0..ATTEMPTS {
            let parent = self.from.read()?;
            if parent.is_complete && !self.is_from_end {
                let message = format!("`{}` has completed meanwhile", parent.dir.display());
                return Err(Error::failed(
                    message,
                    "branch from its end with a greater `steps=`, or from a kept state",
                ));
            }

            let before = stamp(&parent.state_dir);
            let source = parent.state_dir.canonicalize();
            let linked = source
                .and_then(|source| disk::link_as(&source, state))
                .and_then(|()| parent.link_exported_models(state));

            let iteration = before[0].as_deref().and_then(LineStamp::of).map(|stamp| stamp.iteration);
            if stamp(&parent.state_dir) == before && iteration == Some(parent.iteration) {
                return linked.map(|()| parent).map_err(|e| unwritable(state, e));
            }
            // If this fails, so does the next attempt.
            let _ = fs::remove_dir_all(state);
        }
        Err(Error::failed(
            format!("`{}` replaces its state faster than it can be copied", self.from.run.display()),
            "branch from a kept state, or choose an `--out` on the same file system",
        ))
    }

    /// Replaces `state.json` and `job.json` by new files, which leaves the parent's as they are.
    fn rewrite_state(&self, dir: &Path, index: Option<SaveIndex>, parent: &StoredRun, job: &Job) -> io::Result<()> {
        let mut state: Value = serde_json::from_str(&untrusted::read(&dir.join(STATE))?)?;
        let checksum = |name: &String| {
            state["data"].get(parent.job.graph.data.iter().position(|data| data.name == *name)?).cloned()
        };
        state["data"] = job.graph.data.iter().map(|data| checksum(&data.name).unwrap_or(0.into())).collect();
        state["evaluated"] = false.into();
        state["scheduled"] = Value::Null;
        state["inheritance"] = json!(self.differences.inheritance);

        let files = [(STATE, format!("{state:#}")), (JOB, format!("{:#}", secrets::sealed_json(job)?))];
        let Some(mut index) = index else {
            return files.iter().try_for_each(|(name, text)| disk::put(&dir.join(name), text.as_bytes()));
        };
        files.iter().try_for_each(|(name, text)| index.write(name, text))?;
        index.finish()
    }

    fn write_history(&self, out: &Path, parent: &StoredRun, manifest: &mut Manifest) -> io::Result<()> {
        let run = RunDir::new(&parent.dir);
        let Manifest { branched_from, mut change_history, .. } = run.manifest()?;
        let parent_start = branched_from.map(|from| from.iteration);
        let is_ancestral =
            |line: &String| LineStamp::of(line).is_some_and(|stamp| Some(stamp.iteration) <= parent_start);
        let metrics = String::from_iter(run.lines(PARENT_METRICS).filter(is_ancestral).chain(run.lines(METRICS)));
        disk::put(&out.join(PARENT_METRICS), metrics.as_bytes())?;
        if let Ok(lengths) = untrusted::open(&parent.dir.join(LENGTHS)) {
            disk::put_from(&out.join(LENGTHS), lengths)?;
        }

        let iteration = parent.iteration;
        change_history.retain(|change| change.after_iteration < iteration);
        let items = self.differences.changed.clone();
        change_history.push(Change {
            after_iteration: iteration,
            items,
            measured_from: Some(iteration),
            other_rows_from: None,
        });
        manifest.change_history = change_history;
        manifest.branched_from =
            Some(Parent { run: self.from.run.display().to_string(), iteration, overridden: self.overridden.clone() });
        manifest.extended_to = self.extended_to;
        manifest.save(out)
    }

    fn lines(&self, iteration: usize) -> Vec<String> {
        let found = &self.differences;
        let changed = if found.changed.is_empty() { "nothing".into() } else { found.changed.join("; ") };
        let mut lines = vec![
            format!("from  {} after iteration {iteration}", self.from.run.display()),
            format!("      changed: {changed}"),
            format!("      inherited: {}", found.inherited.join("; ")),
        ];
        lines.extend((!found.anew.is_empty()).then(|| format!("      anew: {}", found.anew.join("; "))));
        if !found.inherited_params.is_empty() {
            lines.push(format!("      the parent's settings: {}", found.inherited_params.join(" ")));
        }
        lines.extend(found.new_stage.iter().map(|advice| format!("      a branch continues its parent; {advice}")));
        lines
    }
}

fn unwritable(path: &Path, error: io::Error) -> Error {
    Error::unwritable(path, error, "the parent is unchanged; on its file system a branch needs no copy of the state")
}
