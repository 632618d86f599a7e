//! D301: the columns that a reward function takes by name, against the rows that it is called on.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::rc::Rc;

use rlhf_base::Result;
use rlhf_data::{ColumnNames, Row};
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::graph::Data;
use rlhf_workers::reward::RewardWorkers;
use serde_json::Value as Json;

use super::reward_arguments::CellTypes;
use super::reward_trial::{TrialWorkers, is_gold};
use crate::data_cache::RowLoader;
use crate::view::{RewardCall, View};

/// The columns of the rows of a reward's trial.
#[derive(Default)]
pub struct RewardColumns {
    pub names: ColumnNames,
    /// The function's parameter that is named like a gold answer.
    pub gold: Option<String>,
    /// The columns that the function names, or probably reads from `**kwargs`, with their types in all datasets.
    pub taken: BTreeMap<String, CellTypes>,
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
) -> Result<Rc<RewardColumns>> {
    let Some(started) = workers.with_columns() else { return Ok(Rc::default()) };
    let mut known = workers.columns.borrow_mut();
    known.entry(scoring.data.clone()).or_insert_with(|| read(view, scoring, started, loader).map(Rc::new)).clone()
}

fn read(view: &View, scoring: &RewardCall, workers: &RewardWorkers, loader: &mut RowLoader) -> Result<RewardColumns> {
    let is_taken = |name: &&String| workers.names_column(name) || workers.takes_any_column() && is_gold(name);

    let mut trial_columns = RewardColumns::default();
    for &data in &scoring.data {
        let mut names = ColumnNames::default();
        loader.for_each_batch(data, "reading", &mut |rows| {
            rows.iter().for_each(|row| names.add(&view.data[data], row));
            for name in names.all.iter().filter(is_taken) {
                trial_columns.taken.entry(name.clone()).or_default().observe(&view.data[data], rows, name);
            }
            ControlFlow::Continue(())
        });

        // Other rules report a dataset that cannot be read.
        if names.all.is_empty() {
            continue;
        }

        workers.check_columns(names.by_source(&view.data[data].name))?;
        let required = workers.required_columns(&view.data[data].name, &names.all)?;
        if data == scoring.data[0] {
            trial_columns.gold = required.into_iter().find(|name| is_gold(name)).map(String::from);
            trial_columns.names = names;
        } else if let Some(name) = workers.repeated_response()
            && trial_columns.names.all.contains(name)
            && !names.all.contains(name)
        {
            // On these rows the parameter would get the response, which the function then compares with itself.
            let reward = workers.reward();
            let rows = &view.data[data].name;
            let message = format!("`{}` reads the column `{name}`, but `{rows}` has no such column", reward.name);
            let help = format!("pass `{rows}.{name}=NAME` to fill it from the column NAME");
            return Err(Box::new(Diagnostic::error(Code::MissingColumn, reward.span, message).help(help)));
        }
    }
    Ok(trial_columns)
}

/// The cell that a parameter gets: that of a mapped column, of its own name, or of that name in another spelling.
pub fn cell<'r>(data: &Data, row: &'r Row, parameter: &str) -> Option<&'r Json> {
    let mapped = data.columns.iter().find(|column| column.name == parameter);
    let is_respelled = |name: &str| rlhf_data::parameter_name(name).is_some_and(|name| name == parameter);
    let exact = row.object.get(mapped.map_or(parameter, |column| &column.source));
    exact.or_else(|| Some(row.object.iter().find(|(name, _)| is_respelled(name))?.1))
}
