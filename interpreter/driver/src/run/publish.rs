//! Publication of a run's saved models: model cards, and `--push`.

use std::path::{Path, PathBuf};

use rlhf_lang::diag::{Diagnostic, NO_CODE};
use rlhf_lang::graph::Graph;
use rlhf_plan::job::{BEST, Event};

use super::RunOptions;
use super::reporter::Reporter;
use crate::push::{Repository, Selection, Uploads};
use crate::run_dir::model_card;
use crate::run_dir::saved_model::{SavedModel, first_trained, kept_iteration};
use crate::{Error, Result, shell};

/// Uploader of a run's model to a hub repository.
pub struct Publisher {
    repository: Repository,
    model: String,
    uploads: Option<Uploads>,
}

impl Publisher {
    /// Opens the requested repository, so that a wrong name or token is found before training.
    pub fn requested(options: &RunOptions, graph: &Graph) -> Result<Option<Publisher>> {
        let Some(repository_name) = &options.push else {
            return Ok(None);
        };
        let model = first_trained(graph)
            .ok_or_else(|| Error::usage("the program trains no model that could be pushed", "omit `--push`"))?;

        let repository = Repository::open(repository_name)?;
        Ok(Some(Publisher {
            uploads: options.push_every_save.then(|| Uploads::start(repository.clone())),
            repository,
            model: model.into(),
        }))
    }

    pub fn on_event(&self, event: &Event, reporter: &Reporter) {
        let Some(uploads) = &self.uploads else { return };
        reporter.notices(uploads.messages.try_iter());
        if let Event::Saved { iteration, path } = event
            && *iteration > 0
            && let Some(out) = Path::new(path).parent()
            && Path::new(path).ends_with(&self.model)
        {
            uploads.saved(&saved_model(out, &self.model, Some(*iteration)));
        }
    }

    /// Waits for the background uploads.
    pub fn wait(&mut self, reporter: &Reporter) {
        if let Some(uploads) = self.uploads.take() {
            reporter.notice("waiting for the upload of the last save");
            reporter.notices(uploads.finish());
        }
    }

    /// Uploads the last save of a completed run. Reports and returns the error if that fails.
    pub fn push_last_save(self, reporter: &mut Reporter) -> Option<Diagnostic> {
        let out = &reporter.summary.dir;
        let repository = &self.repository.name;
        let model = saved_model(out, &self.model, reporter.summary.saved_iteration);
        reporter.notice(format!("pushing {} to {repository}", model.label()));

        let reason = match self.repository.push(&model, Selection::Saved) {
            Ok(line) => {
                reporter.notice(line);
                return None;
            }
            Err(reason) => reason,
        };

        let out = shell::quoted(&out.display().to_string());
        let help = format!("it is saved; `rlhf push {out} {repository}` tries again");
        let error = Diagnostic::bare(NO_CODE, reason).help(help);
        reporter.diagnostic(error.clone());
        Some(error)
    }
}

/// Writes a model card beside each saved model, and beside its best checkpoint.
pub fn write_model_cards(reporter: &Reporter) {
    let summary = &reporter.summary;
    for folder in summary.checkpoints.iter().map(Path::new) {
        let name = folder.file_name().unwrap_or_default();
        let last = saved_model(&summary.dir, name, summary.saved_iteration);
        let best = saved_model(&summary.dir, Path::new(BEST).join(name), kept_iteration(&summary.dir, BEST));
        for model in [last, best].iter().filter(|model| model.folder().is_dir()) {
            if let Err(error) = model_card::write(model, &model.folder()) {
                reporter.notice(format!("the model card of {} cannot be written: {error}", model.folder().display()));
            }
        }
    }
}

fn saved_model(out: &Path, name: impl Into<PathBuf>, iteration: Option<usize>) -> SavedModel {
    SavedModel { run: out.into(), name: name.into(), iteration }
}
