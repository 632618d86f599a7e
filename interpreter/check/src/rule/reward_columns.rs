//! D301: the columns that a reward function takes by name, against the rows that it is called on.

use std::ops::ControlFlow;

use rlhf_base::Result;
use rlhf_data::ColumnNames;

use super::reward_trial::{GOLD, TrialWorkers};
use crate::data_cache::RowLoader;
use crate::view::{RewardCall, View};

/// The columns of the rows of a reward's trial.
#[derive(Default)]
pub struct RewardColumns {
    pub names: ColumnNames,
    /// The function's parameter that is named like a gold answer.
    pub gold: Option<String>,
}

/// Checks that every dataset on which a reward is called has the columns that its function requires.
///
/// Returns the columns of the first dataset, on which the reward is tried. The result is empty if the reward takes no
/// columns by name, or does not start.
pub fn find(
    view: &View,
    scoring: &RewardCall,
    workers: &TrialWorkers,
    loader: &mut RowLoader,
) -> Result<RewardColumns> {
    let mut trial_columns = RewardColumns::default();
    let Some(workers) = workers.with_columns() else { return Ok(trial_columns) };
    for &data in &scoring.data {
        let mut names = ColumnNames::default();
        loader.for_each_batch(data, "reading", &mut |rows| {
            rows.iter().for_each(|row| names.add(&view.data[data], row));
            ControlFlow::Continue(())
        });

        // Other rules report a dataset that cannot be read.
        if names.all.is_empty() {
            continue;
        }

        workers.check_columns(names.by_source(&view.data[data].name))?;
        let required = workers.required_columns(&view.data[data].name, &names.all)?;
        if data == scoring.data[0] {
            let gold = required.into_iter().find(|name| GOLD.iter().any(|gold| name.contains(gold))).map(String::from);
            trial_columns = RewardColumns { names, gold };
        }
    }
    Ok(trial_columns)
}
