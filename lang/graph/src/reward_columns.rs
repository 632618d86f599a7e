//! The columns of a dataset that Python rewards read although the program does not declare them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The undeclared columns that the rewards of a dataset may read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RewardColumns {
    /// The parameters that get the column of their name.
    pub parameters: Vec<String>,
    /// The columns that may reach a parameter of another name, as `answer` reaches verl's `ground_truth`.
    pub aliases: BTreeSet<String>,
    /// Whether a reward may read any column, because it uses its `**kwargs` or its signature is not known.
    pub reads_any: bool,
}
