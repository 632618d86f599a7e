//! Generates the manual's list of commands and flags from clap's definitions.

use clap::{Arg, Command, CommandFactory};

use super::{COMMANDS_PAGE, between, path, read};
use crate::args::Cli;

const START: &str = "<!-- commands -->\n";

#[test]
fn manual_documents_every_command_and_flag() {
    let mut cli = Cli::command();
    cli.build();
    let generated = cli.get_subcommands().map(section).collect::<String>() + "\n";

    let page = read(COMMANDS_PAGE);
    let current = between(&page, START, "<!-- end -->");
    if current == generated {
        return;
    }

    assert!(std::env::var_os("UPDATE_SPEC").is_some(), "{COMMANDS_PAGE} is out of date; `tests/update` regenerates it");
    let page = page.replacen(&[START, current].concat(), &[START, &generated].concat(), 1);
    std::fs::write(path(COMMANDS_PAGE), page).expect("the page is writable");
}

/// Formats a command, or each of its subcommands.
fn section(command: &Command) -> String {
    let name = command.get_bin_name().expect("the command is built");
    let about = command.get_about().expect("every command has help");
    let is_launcher = name.starts_with("rlhf launch ");
    let level = if is_launcher { "###" } else { "##" };
    let about = textwrap::fill(&format!("{about}."), 130);
    let mut text = format!("\n{level} {name}\n\n{about}\n");
    if command.has_subcommands() {
        return text + &command.get_subcommands().map(section).collect::<String>();
    }

    let usage = command.clone().render_usage().to_string();
    text += &format!("\n```text\n{}\n```\n", usage.trim_start_matches("Usage: "));

    let mut listed: Vec<String> = vec![];
    if is_launcher {
        text += "\nIt takes the arguments of [`rlhf run`](#rlhf-run), and these:\n";
        listed.extend(Cli::subcommand(&["run"]).get_arguments().map(row));
    }
    let arguments = command.get_arguments().filter(|a| a.get_id() != "help");
    let rows: String = arguments.map(row).filter(|r| !listed.contains(r)).collect();
    if !rows.is_empty() {
        text += &format!("\n| argument | description |\n|---|---|\n{rows}");
    }
    text
}

fn row(argument: &Arg) -> String {
    let help = argument.get_help().expect("every argument has help");
    let help = help.to_string();
    let (help, mut default) = match help.split_once(" [default: ") {
        Some((help, default)) => (help, default.strip_suffix(']').map(str::to_string)),
        None => (help.as_str(), None),
    };

    let mut words = vec![];
    words.extend(argument.get_short().map(|short| format!("-{short},")));
    words.extend(argument.get_long().map(|long| format!("--{long}")));
    words.extend(argument.is_last_set().then(|| "--".to_string()));

    let mut description = format!("{help}.");
    if argument.get_action().takes_values() {
        let names = argument.get_value_names().unwrap_or_default();
        words.extend(names.iter().map(ToString::to_string));
        let values = argument.get_possible_values();
        let values: Vec<&str> = values.iter().map(|value| value.get_name()).collect();
        if !values.is_empty() {
            description += &format!(" Values: `{}`.", values.join("`, `"));
        }
        let value = argument.get_default_values().first();
        default = default.or(value.map(|value| format!("`{}`", value.display())));
    }
    if let Some(default) = default {
        description += &format!(" Default: {default}.");
    }

    let cells = [format!("`{}`", words.join(" ")), description];
    let [name, description] = cells.map(|cell| cell.replace('|', "\\|"));
    format!("| {name} | {description} |\n")
}
