//! Secrets reach the user's code only through the variables that its `env:` names. Code that needs one otherwise is refused.

use std::path::Path;

use rlhf_base::{Result, secrets};
use rlhf_graph::Reward;
use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_graph::source::Span;

use super::environment::hidden_names;
use super::installation::read_script;

/// R417 if the code has read any hidden `variables`: it would continue with its defaults.
pub(crate) fn refuse(reader: &Reward, variables: &[String]) -> Result<()> {
    let Some(variable) = variables.first() else { return Ok(()) };

    let name = &reader.name;
    let message = format!("`{name}` reads `{variable}`, which is hidden from it because it looks like a secret");
    let passed = Vec::from_iter(reader.secrets.iter().chain(variables));
    let help = format!(
        "pass it with `'{name}.env={passed:?}'`, or with `env: {passed:?}` in the declaration; if the code should do \
         without it, `unset {variable}`"
    );
    Err(Box::new(Diagnostic::error(Code::HiddenVariable, reader.span, message).help(help)))
}

/// D312 if a command holds a secret, and R417 if it reads a hidden variable. Its scripts are in `folder`.
pub(crate) fn check_command(reader: &Reward, command: &str, span: Span, folder: &Path) -> Result<()> {
    if secrets::mask(command) != command {
        let message = format!("the command of `{}` holds a secret, which the process list would show", reader.name);
        let help = "let the program read it from an environment variable, and name that in `env: [\"NAME\"]`; if it is \
                    no secret, take it from a param of the type `public`";
        return Err(Box::new(Diagnostic::error(Code::RewardUnresolvable, span, message).help(help)));
    }
    refuse(reader, &in_command(command, folder, reader))
}

/// The hidden variables whose names occur in a command, or in the scripts among its arguments. A Python worker reports
/// the variables that it reads, but a command cannot, so its text is searched instead.
fn in_command(command: &str, folder: &Path, reader: &Reward) -> Vec<String> {
    let arguments = shell_words::split(command).unwrap_or_default();
    let scripts = Vec::from_iter(arguments.iter().filter_map(|argument| read_script(&folder.join(argument))));

    // Comments, `unset NAME` and `NAME=…` read nothing.
    let may_read = |line: &&str| !["#", "//", "unset "].iter().any(|start| line.trim_start().starts_with(start));
    let lines = scripts.iter().chain(&arguments).flat_map(|text| text.lines()).filter(may_read);
    let words = lines.flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && !"_=".contains(c)));
    let words = words.filter_map(|word| word.rsplit('=').next());

    // An agent does not miss these variables: rlhf sets them to the key of the agent's episode.
    let is_replaced =
        |name: &str| reader.options.agent.is_some() && ["OPENAI_API_KEY", "ANTHROPIC_API_KEY"].contains(&name);
    let hidden = hidden_names(&reader.secrets).into_iter().filter_map(|name| name.into_string().ok());
    hidden.filter(|name| !is_replaced(name) && words.clone().any(|word| word == name)).collect()
}
