//! The parameters of reward functions, as far as their source shows them. No code runs.

use std::path::Path;

use rlhf_base::untrusted;
use rlhf_graph::{Reward, RewardSource};

use crate::process::UserCode;

/// The names of the parameters to which the `rewards` are given the columns of a row.
pub fn column_parameters(rewards: &[Reward], folder: &Path) -> Vec<String> {
    let taking_columns = rewards.iter().filter(|reward| reward.options.columns);
    taking_columns.filter_map(|reward| parameters(reward, folder)).flatten().collect()
}

fn parameters(reward: &Reward, folder: &Path) -> Option<Vec<String>> {
    let RewardSource::Python { file, function, .. } = &reward.source else { return None };
    let source = untrusted::read(&UserCode::local_file(folder, file)?).ok()?;

    let (_, definition) = source.rsplit_once(&format!("def {function}("))?;
    let (signature, _) = definition.split_once(')')?;
    let names = signature.split(',').filter_map(|parameter| parameter.split([':', '=']).next()).map(str::trim);
    // A declared argument hides the column of its name.
    Some(names.filter(|name| reward.params.iter().all(|(declared, _)| declared != name)).map(String::from).collect())
}
