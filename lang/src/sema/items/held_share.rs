//! `held=0.1`: an evaluation on a share of the training data, which the step then leaves out.

use crate::diag::{Code, Diagnostic};
use crate::graph::{Data, DataPart};
use crate::sema::Sema;

impl Sema<'_> {
    /// The name by which the command line calls the step's first dataset.
    pub(crate) fn training_rows_name(&self) -> Option<String> {
        let over = &self.written_step()?.batches.first()?.over.text;
        Some(match &self.task {
            Some(task) if task.imported_rows.as_ref() == Some(over) => self.override_name(&task.rows.name.text).into(),
            _ => over.clone(),
        })
    }

    /// Applies overrides such as `held=0.1`, which make a dataset that fraction of the training data, to the datasets from
    /// index `first` on.
    pub(crate) fn hold_out_shares(&mut self, first: usize) {
        for index in first..self.graph.data.len() {
            let given = self.replacement(&self.graph.data[index].name);
            // `10%` is parsed too, so that it gets an error about shares and is not taken for a path.
            if let Some(share) = given.and_then(|given| given.trim_end_matches('%').parse().ok()) {
                self.hold_out(index, share);
            }
        }
    }

    /// Makes dataset `index` a copy of the training dataset that reads only `share` of its rows. The training dataset
    /// then reads the rest.
    fn hold_out(&mut self, index: usize, share: f64) -> Option<()> {
        let name = self.training_rows_name()?;
        let training = self.graph.data.iter().position(|data| data.name == name)?;
        let source = self.graph.data[training].clone();
        let held = self.graph.data[index].clone();

        let has_column = |name: &str| source.columns.iter().any(|column| column.name == name);
        let given = self.replacement(&held.name)?.to_string();
        let mistake = if given.parse::<usize>().is_ok_and(|rows| rows > 1)
            && self.library_default("held_rows").is_some()
        {
            Some(format!("a share is between 0 and 1, as in `held=0.1`; `held_rows={given}` evaluates that many rows"))
        } else if given.ends_with('%') || !(share > 0.0 && share < 1.0) {
            Some("a share is between 0 and 1, as in `held=0.1`; `none` holds out nothing".to_string())
        } else if index == training || source.options.part.is_some() {
            Some("one dataset of an evaluation can be a share of the training rows".into())
        } else {
            let missing = held.columns.iter().find(|column| !has_column(&column.name));
            missing.map(|column| format!("`{name}` has no column `{}`; give a file instead", column.name))
        };
        if let Some(help) = mistake {
            let message = format!("`{}={given}` cannot be held out of `{name}`", held.name);
            return self.refuse_override(&held.name, Diagnostic::error(Code::BadValue, held.span, message).help(help));
        }

        // The copy must have its span in the same file as the columns that it inherits. Otherwise the data readers
        // would conclude that those columns were set on the command line.
        let span = if held.span.file == source.span.file { held.span } else { source.span };
        self.graph.data[index] = Data { name: held.name, span, ..source };
        self.graph.data[index].options.part = Some(DataPart::held_out(share));
        self.graph.data[training].options.part = Some(DataPart::training(share));
        Some(())
    }
}
