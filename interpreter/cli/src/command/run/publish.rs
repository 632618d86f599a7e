//! What becomes of the models that a run saves: their cards, and `--push`.

use std::path::{Path, PathBuf};

use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::Graph;
use rlhf_plan::job::Event;

use crate::args::Run;
use crate::outcome::{Outcome, Stop};
use crate::push::{Repository, Uploads};
use crate::terminal::Terminal;
use crate::trained::{Trained, first_trained};
use crate::{model_card, shell};

/// Where a run's model goes.
pub struct Pushing {
    repository: Repository,
    to: String,
    model: String,
    uploads: Option<Uploads>,
}

impl Pushing {
    /// A wrong name or token is found before any training.
    pub fn asked(args: &Run, graph: &Graph) -> Outcome<Option<Pushing>> {
        let Some(to) = &args.push else {
            return Ok(None);
        };
        let model = first_trained(graph).ok_or_else(|| {
            Stop::usage(
                "the program trains no model that could be pushed",
                "omit `--push`",
            )
        })?;
        let repository = Repository::open(to)?;
        Ok(Some(Pushing {
            uploads: args
                .push_every_save
                .then(|| Uploads::start(repository.clone())),
            repository,
            to: to.clone(),
            model: model.into(),
        }))
    }

    pub fn hear(&self, event: &Event, terminal: &Terminal) {
        let Some(uploads) = &self.uploads else { return };
        uploads
            .news
            .try_iter()
            .for_each(|line| terminal.problem(&format!("{line}\n")));
        if let Event::Saved { iteration, path } = event
            && *iteration > 0
            && let Some(out) = Path::new(path).parent()
            && Path::new(path).ends_with(&self.model)
        {
            uploads.saved(&saved(out, &self.model, Some(*iteration)));
        }
    }

    /// Waits for the uploads of saves.
    pub fn wait(&mut self, terminal: &Terminal) {
        if let Some(uploads) = self.uploads.take() {
            terminal.notice("waiting for the upload of the last save\n");
            uploads
                .finish()
                .iter()
                .for_each(|line| terminal.problem(&format!("{line}\n")));
        }
    }

    /// Uploads the last save of a run that has ended in good order. Gives whether the hub has it.
    pub fn finish(self, out: &Path, terminal: &mut Terminal) -> bool {
        let model = saved(out, &self.model, terminal.history.saved);
        terminal.problem(&format!("pushing {} to {}\n", model.label(), self.to));

        match self.repository.push(&model) {
            Ok(line) => terminal.problem(&format!("{line}\n")),
            Err(why) => {
                let again = format!(
                    "rlhf push {} {}",
                    shell::quoted(&out.display().to_string()),
                    self.to
                );
                terminal.event(Event::Diagnostic(
                    Diagnostic::bare("", why).help(format!("it is saved; `{again}` tries again")),
                ));
                return false;
            }
        }
        true
    }
}

/// Writes a card beside each model that was saved.
pub fn cards(out: &Path, terminal: &Terminal) {
    for folder in terminal.history.checkpoints.iter().map(Path::new) {
        let model = saved(
            out,
            folder.file_name().unwrap_or_default(),
            terminal.history.saved,
        );
        if let Err(error) = model_card::write(&model, &model.folder()) {
            terminal.problem(&format!(
                "the model card of {} cannot be written: {error}\n",
                folder.display()
            ));
        }
    }
}

fn saved(out: &Path, name: impl Into<PathBuf>, iteration: Option<usize>) -> Trained {
    Trained {
        run: out.into(),
        name: name.into(),
        iteration,
    }
}
