//! Compares the inputs of a resumed run with those that it had: data, reward code and weights.

use std::collections::BTreeMap;

use rlhf_graph::{DataFormat, DataId, ModelId, RewardColumns, Scope};
use rlhf_plan::job::Event;
use rlhf_workers::process::UserCode;

use super::Saver;
use crate::events;
use crate::fault::{Fault, Result};
use crate::setup::Setup;

/// The fingerprint of each checkpoint that a resumed run reads weights from, by the name of its model.
pub fn fingerprints(setup: &Setup) -> Result<BTreeMap<String, u32>> {
    let graph = setup.graph;
    let reads_checkpoint = |id: &ModelId| {
        !setup.is_stored_whole(*id) || setup.config(*id).tower.is_ok() || setup.config(*id).tables_checkpoint.is_some()
    };
    let models = (0..graph.models.len() as u32).map(ModelId).filter(reads_checkpoint);
    let owners = models.filter_map(|model| setup.checkpoint_owner(model));
    owners.map(|owner| Ok((graph.model(owner).name.clone(), setup.fingerprint(owner)?))).collect()
}

impl Saver<'_> {
    /// The datasets whose rows differ from those of the resumed state.
    pub(super) fn changed_data(&self) -> Vec<DataId> {
        let tables = (0..).map(DataId).zip(&self.setup.tables).zip(&self.resumed.data);
        let has_moved_rows = |id| self.setup.moved_rows.contains_key(&id) && !self.setup.has_same_rows(id);
        let changed = tables.filter(|((id, table), before)| !table.has_checksum(**before) || has_moved_rows(*id));
        changed.map(|((id, _), _)| id).collect()
    }

    /// Whether the evaluations of a resumed run read other rows than before. A branch begins with a baseline of its own.
    pub fn has_other_held_out_rows(&self) -> bool {
        let graph = self.setup.graph;
        match self.resumed.held_out {
            _ if self.resumed.inheritance.is_some() => false,
            Some(digest) => digest != self.setup.held_out_digest,
            None => {
                let changed = self.changed_data();
                let mut loads = (0..graph.evals.len() as u32).flat_map(|eval| graph.loads(Scope::Eval(eval)));
                loads.any(|(data, ..)| changed.contains(&data))
            }
        }
    }

    /// Warns of changed data and reward code, and refuses changed weights unless the job allows them.
    pub(super) fn compare_inputs(&self) -> Result<()> {
        let graph = self.setup.graph;
        let has_changed = |now: &BTreeMap<String, u32>, before: &BTreeMap<String, u32>, name: &str| {
            now.get(name).zip(before.get(name)).is_some_and(|(now, before)| now != before)
        };

        for id in self.changed_data() {
            let data = &graph.data[id.0 as usize];
            // The file of a task is named below, with the effect on the joined rows of its mixture.
            let mixture = graph.mixture.as_ref().filter(|mixture| mixture.tasks.iter().any(|task| task.rows == id));
            if data.format == DataFormat::Mixture && self.resumed.inheritance.is_none() {
                continue;
            }

            // A branch has listed its changes.
            if self.resumed.inheritance.is_some() {
                if self.setup.epochs.contains_key(&id) && self.setup.inherits(&data.name) {
                    events::emit(Event::Note {
                        text: format!("rows  of `{}`: {}", data.name, self.effect_of_edit(id)),
                    });
                }
                continue;
            }

            let images = if self.setup.tables[id.0 as usize].has_images() { " or one of its images" } else { "" };
            let message = format!("`{}`{images} has changed since the run read it", data.path);
            let message = message
                + if data.options.trl.is_some() && data.options.predates_identities {
                    ", or this version reads more of it"
                } else {
                    ""
                };
            let effect = self.effect_of_edit(mixture.map_or(id, |mixture| mixture.data));
            let help = format!("the run resumes with the rows as they are now: {effect}");
            self.setup.warn(Fault::new(message).at(data.path_span).help(help));
        }

        let scripts = UserCode::checksums(&graph.rewards, self.setup.job.base.as_ref());
        for reward in &graph.rewards {
            if has_changed(&scripts, &self.resumed.scripts, &reward.name) {
                let message = format!("the Python file of `{}` has changed since the run read it", reward.name);
                self.setup.warn(Fault::new(message).at(reward.span).help(
                    "the run resumes with the code as it is now, so its rewards may mean something else from here on",
                ));
            }
        }

        for (model, dir) in graph.models.iter().zip(&self.setup.job.checkpoints) {
            if !has_changed(&self.weights, &self.resumed.weights, &model.name) {
                continue;
            }
            let fault =
                Fault::new(format!("the weights of `{}` in `{dir}` have changed since the run read them", model.name))
                    .at(model.span);
            if !self.setup.job.allows_other_weights {
                return Err(fault.help(
                    "restore the earlier weights, or resume with the new ones by passing `--allow-other-weights`",
                ));
            }
            self.setup.warn(fault.help("the run resumes with the weights as they are now"));
        }
        Ok(())
    }

    /// The sentence on how the epoch continues over a changed dataset.
    fn effect_of_edit(&self, data: DataId) -> String {
        match self.setup.moved_rows.get(&data) {
            Some(moved) => {
                let remaining = moved.iter().flatten().count();
                let added = self.setup.tables[data.0 as usize].rows() - remaining;
                let columns = self.setup.job.reward_columns.get(data.0 as usize);
                let has_unknown_cells = self.resumed.reward_columns.is_empty()
                    && columns.is_some_and(|columns| *columns != RewardColumns::default());
                let caveat = if has_unknown_cells {
                    ". An earlier version saved this state, so a change of a cell that only a reward reads is not seen"
                } else {
                    ""
                };
                let has_shares = self.setup.epochs.get(&data).is_some_and(|epochs| epochs.shares.is_some());
                let order = if has_shares && self.resumed.lacks_task_positions() {
                    "but a task with other rows is shuffled again"
                } else {
                    "and whether this epoch has used them"
                };
                format!(
                    "{} removed and {added} added; the others keep their state, {order}{caveat}",
                    moved.len() - remaining
                )
            }
            None if self.setup.epochs.contains_key(&data) => {
                "an earlier version saved only their positions, so this epoch may repeat some and miss others".into()
            }
            None if self.has_other_held_out_rows() => {
                "held-out rows have changed, and a gain counts only the unchanged ones".into()
            }
            None if self.setup.tables[data.0 as usize].has_images() => {
                "the evaluations read the same rows, and a gain leaves out any prompt whose image was replaced".into()
            }
            None => "the evaluations read the same rows as before".into(),
        }
    }
}
