//! R417: the warning that the user's code reads an environment variable that is hidden from it.

use std::path::Path;

use rlhf_base::progress;
use rlhf_graph::Reward;
use rlhf_graph::diag::{Code, Diagnostic};

use super::environment::hidden_names;
use super::installation::read_script;

/// Warns of each of these variables. The driver drops the repetitions of other workers and ranks.
pub(crate) fn warn(reader: &Reward, variables: &[String]) {
    let name = &reader.name;
    for variable in variables {
        let message = format!("`{name}` reads `{variable}`, which is hidden from it because it looks like a secret");
        let passed = Vec::from_iter(reader.secrets.iter().chain(variables));
        let help = format!("pass it with `'{name}.env={passed:?}'`, or with `env: {passed:?}` in the declaration");
        progress::warn(Diagnostic::warning(Code::HiddenVariable, reader.span, message).help(help));
    }
}

/// The hidden variables whose names occur in a command, or in the scripts among its arguments. A Python worker reports
/// the variables that it reads, but a command cannot, so its text is searched instead.
pub(crate) fn in_command(command: &str, folder: &Path, reader: &Reward) -> Vec<String> {
    let arguments = shell_words::split(command).unwrap_or_default();
    let scripts = Vec::from_iter(arguments.iter().filter_map(|argument| read_script(&folder.join(argument))));
    let words =
        scripts.iter().chain(&arguments).flat_map(|text| text.split(|c: char| !c.is_alphanumeric() && c != '_'));

    // An agent does not miss these variables: rlhf sets them to the key of the agent's episode.
    let is_replaced =
        |name: &str| reader.options.agent.is_some() && ["OPENAI_API_KEY", "ANTHROPIC_API_KEY"].contains(&name);
    let hidden = hidden_names(&reader.secrets).into_iter().filter_map(|name| name.into_string().ok());
    hidden.filter(|name| !is_replaced(name) && words.clone().any(|word| word == name)).collect()
}
