//! Extension of a run: a greater length than it began with, also after it has completed.
//!
//! A run's *length* is its `Schedule`: a number of iterations or of epochs. A complete run has no resume state, but an
//! *end state*, which usually omits the weights and the optimizer state.
//!
//! The end state is `end-state/`. A user who deletes it can still start a new run from the saved model. Without the
//! optimizer state, the master weights, the EMA weights and the older weights for `stale:` are initialized from the
//! saved models.
//!
//! With the optimizer state, an extended run equals one that began with the greater length, except in two cases. The
//! program may depend on the length, as a decaying learning rate does. Or it may use partial rollouts, of which the
//! shorter run has not begun the batches after its last iteration.

use std::path::Path;
use std::{fs, io};

use rlhf_base::saved_files::SavedFiles;
use rlhf_lang::display::number::count;
use rlhf_lang::graph::{Schedule, Scope};
use rlhf_plan::job::RESUME;

use super::earlier_models::saved_iteration;
use super::resume::StoredRun;
use crate::program::Overrides;
use crate::{Error, Program, Result, shell};

impl StoredRun {
    /// Gives the run the length that `params` set. Stores nothing, and changes nothing if it has that length.
    ///
    /// # Errors
    ///
    /// A param is not the length, or makes the run shorter.
    pub(crate) fn extend(&mut self, params: &Overrides) -> Result<()> {
        let before = self.job.graph.schedule;
        let (program, schedule) = self.with_length(params)?;
        if schedule == before {
            return Ok(());
        }

        // Epochs are converted to iterations for the comparison. If their size is unknown, that part of the test is
        // skipped.
        let is_longer = match (before, schedule) {
            (Schedule::Iterations(old), Schedule::Iterations(new)) | (Schedule::Epochs(old), Schedule::Epochs(new)) => {
                new > old
            }
            (Schedule::Epochs(old), Schedule::Iterations(new)) => {
                let scheduled = self.scheduled.or_else(|| Some(old * self.epoch_length()?));
                new > self.iteration && scheduled.is_none_or(|scheduled| new >= scheduled)
            }
            (Schedule::Iterations(old), Schedule::Epochs(new)) => {
                self.epoch_length().is_none_or(|epoch| new * epoch > self.iteration && new * epoch >= old)
            }
        };
        if !is_longer {
            return Err(Error::usage(
                format!(
                    "{} would not extend `{}`, which is at iteration {} of {}",
                    length(schedule),
                    self.dir.display(),
                    self.iteration,
                    length(before)
                ),
                "the length counts from the beginning of the run; `--iterations` stops a run early",
            ));
        }

        self.program = program;
        self.job.graph.schedule = schedule;
        self.extended_from = Some(before);
        Ok(())
    }

    /// The iterations of an epoch over all rows; `None` if the data cannot be read, which they will report.
    fn epoch_length(&self) -> Option<usize> {
        let graph = &self.job.graph;
        let (data, axis, _) = graph.loads(Scope::Step).next()?;
        let table = rlhf_data::load(graph.data.get(data.0 as usize)?, Path::new(&self.job.base), &self.dir).ok()?;
        Some(table.rows().div_ceil(graph.most(axis)?.max(1)))
    }

    /// Applies `params` to the stored program, and returns it with its new length. Refuses a param that is not the
    /// length.
    ///
    /// A program may give its length param any name. So a declared param is tested by compiling the program with and
    /// without it: it is the length if the two schedules differ, and the new one has the param's value.
    fn with_length(&self, params: &Overrides) -> Result<(Program, Schedule)> {
        let compile = |program: &Program| program.compile_graph("there is nothing to extend").map(|(graph, _)| graph);
        let is_declared = |name: &str| self.job.graph.params.iter().any(|param| param.name == name);
        let with_params_except = |omitted: Option<&String>| {
            let kept = params.iter().filter(|(name, _)| is_declared(name) && Some(name) != omitted);
            kept.fold(self.program.clone(), |program, (name, value)| program.with_param(name, value))
        };

        let program = with_params_except(None);
        let mut schedule = self.job.graph.schedule;
        for param @ (name, value) in params {
            let refusal = || {
                Error::usage(
                    format!("`{name}={value}` does not set the length of `{}`", self.dir.display()),
                    format!(
                        "a run keeps its other params; `rlhf run --from {} {}` continues with that value in a branch. \
                         `steps=N` extends the run to N iterations, and `steps=0 epochs=N` to N epochs",
                        shell::quoted(&self.dir.display().to_string()),
                        shell::quoted(&format!("{name}={value}"))
                    ),
                )
            };
            let number = value.parse::<u32>().map_err(|_| refusal())? as usize;

            // The run already has this value, as when a requeued job repeats its command.
            if self.program.params.contains(param) {
                continue;
            }

            schedule = match name.as_str() {
                declared if is_declared(declared) => {
                    let new @ (Schedule::Iterations(length) | Schedule::Epochs(length)) = compile(&program)?.schedule;
                    let without_param = compile(&with_params_except(Some(name)))?;
                    let is_unchanged =
                        without_param.params.iter().any(|p| p.name == *name && p.value.number() == Some(number as f64));
                    if is_unchanged {
                        continue;
                    }
                    // Zero counts too, since `steps=0` leaves the length to `epochs`.
                    let states_length = number == length || number == 0;
                    if without_param.schedule == new || !states_length {
                        return Err(refusal());
                    }
                    new
                }
                // `steps` and `epochs` also extend a program that does not declare them.
                "steps" if number == 0 => continue,
                "steps" => Schedule::Iterations(number),
                "epochs" if number > 0 => Schedule::Epochs(number),
                _ => return Err(refusal()),
            };
        }
        Ok((program, schedule))
    }

    /// The notice that says what an extension carries over.
    pub(crate) fn extension_notice(&self) -> Option<String> {
        let before = length(self.extended_from?);
        let now = length(self.job.graph.schedule);
        let optimizer = if self.exported_models.is_empty() {
            "its weights, optimizer state and position in the data"
        } else {
            "its saved weights and position in the data, but a new optimizer state (`--keep-optimizer` keeps that of a complete run)"
        };
        Some(format!(
            "extending the run from {before} to {now}, with {optimizer}; schedules follow the new length from here on"
        ))
    }

    /// Turns the end state of a complete run into a resume state.
    ///
    /// For weights that it does not hold, an end state relies on the models in the run directory. The next save may
    /// replace those models before it replaces the state, so they are hard-linked into the state first.
    pub(crate) fn reopen(&self) -> Result<()> {
        self.check_exported_models()?;
        let state = &self.state_dir;
        let reopened = self.link_exported_models(state).and_then(|()| fs::rename(state, self.dir.join(RESUME)));
        reopened.map_err(|error| Error::unwritable(state, error, "extending a run needs write permission"))
    }

    /// Refuses an end state whose models are gone, or were replaced.
    pub(crate) fn check_exported_models(&self) -> Result<()> {
        for name in self.exported_models.iter().filter(|_| self.is_complete) {
            let model = self.dir.join(name);
            if !model.is_dir() || saved_iteration(&self.dir, name) != Some(self.iteration) {
                return Err(Error::usage(
                    format!("`{}` no longer holds the model of iteration {}", model.display(), self.iteration),
                    "put it back to extend or branch the run, or start a new run from it with `base=`",
                ));
            }
        }
        Ok(())
    }

    /// Links the models that an end state relies on into the folder `state`.
    pub(crate) fn link_exported_models(&self, state: &Path) -> io::Result<()> {
        for name in self.exported_models.iter().filter(|_| self.is_complete) {
            remove_if_present(&state.join(name))?;
            SavedFiles::link(&self.dir.join(name), &state.join(name))?;
        }
        Ok(())
    }
}

fn remove_if_present(dir: &Path) -> io::Result<()> {
    if dir.exists() { fs::remove_dir_all(dir) } else { Ok(()) }
}

/// Formats a run's length: `30 iterations`, `2 epochs`.
pub(crate) fn length(schedule: Schedule) -> String {
    match schedule {
        Schedule::Iterations(iterations) => count(iterations, "iteration"),
        Schedule::Epochs(epochs) => count(epochs, "epoch"),
    }
}
