//! Compares the columns that a reward function takes by name with those of a dataset. `columns.py` passes them.

use std::collections::{BTreeMap, BTreeSet};

use rlhf_base::Result;
use rlhf_base::files::alike;
use rlhf_graph::diag::{Code, Diagnostic};
use serde::Deserialize;

use super::{MAX_LISTED, RewardWorkers, Source};

/// The shortest name that counts as misspelt if it is an anagram. Shorter ones match by chance.
const MIN_MISSPELT: usize = 4;

/// The parameters of a function with `columns: true`.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct ColumnArguments {
    /// For each required parameter, the columns that can supply it.
    needed: BTreeMap<String, Vec<String>>,
    /// The parameter that gets the response only by its position.
    response: Option<String>,
    /// The parameters that get a column if there is one.
    optional: Vec<String>,
    /// The parameters; `None` if the function takes any keyword.
    accepted: Option<Vec<String>>,
    /// The parameter that gets the response, which `final_response` has too, unless a column has its name.
    repeated: Option<String>,
}

impl RewardWorkers {
    /// Whether a parameter of the function gets this column.
    pub fn names_column(&self, column: &str) -> bool {
        self.column_arguments().is_some_and(|arguments| {
            arguments.needed.values().flatten().chain(&arguments.optional).any(|name| name == column)
        })
    }

    /// Whether the function gets every column, in `**kwargs`.
    pub fn takes_any_column(&self) -> bool {
        self.column_arguments().is_some_and(|arguments| arguments.accepted.is_none())
    }

    /// The parameter that gets the column of its name, or else the response a second time.
    pub fn repeated_response(&self) -> Option<&str> {
        self.column_arguments()?.repeated.as_deref()
    }

    /// Fails as [`RewardWorkers::required_columns`] does, for any of several sources with their columns.
    pub fn check_columns<'n>(&self, sources: impl IntoIterator<Item = (&'n str, &'n BTreeSet<String>)>) -> Result<()> {
        sources.into_iter().try_for_each(|(source, names)| self.required_columns(source, names).map(drop))
    }

    /// Returns the columns that the function requires. `names` are the available columns, and `data` names their
    /// dataset or file in messages.
    ///
    /// Fails with D301 if a required column is missing, if an optional parameter is an anagram of an unused column, or
    /// if a parameter could mean either the response or a column. Without this check, `otherwise` would hide such
    /// mistakes.
    pub fn required_columns<'n>(&self, data: &str, names: &'n BTreeSet<String>) -> Result<Vec<&'n str>> {
        let Some(arguments) = self.column_arguments() else { return Ok(vec![]) };
        let reward = &self.reward.name;
        let error = |message: String, help: String| {
            Box::new(Diagnostic::error(Code::MissingColumn, self.reward.span, message).help(help))
        };

        if let Some(name) = arguments.response.as_ref().filter(|name| names.contains(*name)) {
            let message =
                format!("the parameter `{name}` of `{reward}` could mean the response or a column of `{data}`");
            return Err(error(message, "give the function a parameter named `response`".into()));
        }

        let missing = |parameter: &str| {
            let message = format!("`{reward}` has a parameter `{parameter}`, but `{data}` has no such column");
            let listed = Vec::from_iter(names.iter().take(MAX_LISTED).cloned()).join("`, `");
            error(
                message,
                match alike(parameter, names.iter().map(String::as_str)) {
                    Some(near) => format!("a similar one: `{near}`"),
                    None => format!(
                        "the columns are `{listed}`; rename the parameter to one of these, or pass `DATA.{parameter}=NAME` to fill it from the column NAME"
                    ),
                },
            )
        };

        let is_taken = |name: &String| arguments.optional.contains(name) || arguments.needed.contains_key(name);
        let is_misspelt = |parameter: &&String| {
            let mut unused = names.iter().filter(|name| !is_taken(name) && name.len() >= MIN_MISSPELT);
            !names.contains(*parameter) && unused.any(|name| sorted_letters(name) == sorted_letters(parameter))
        };
        if let Some(parameter) = arguments.optional.iter().find(is_misspelt) {
            return Err(missing(parameter));
        }

        let column = |(parameter, columns): (&String, &Vec<String>)| {
            columns.iter().find_map(|column| names.get(column)).map(String::as_str).ok_or_else(|| missing(parameter))
        };
        arguments.needed.iter().map(column).collect()
    }

    fn column_arguments(&self) -> Option<&ColumnArguments> {
        let Source::Python(workers) = &self.source else { return None };
        workers.columns.as_ref()
    }
}

fn sorted_letters(name: &str) -> Vec<char> {
    let mut letters = Vec::from_iter(name.to_lowercase().chars());
    letters.sort_unstable();
    letters
}
