//! `rlhf run FILE --help`: lists a program's params before the flags.

use rlhf_base::secrets;
use rlhf_driver::shell::quoted;
use rlhf_driver::{Result, program};
use rlhf_lang::compile::{Compiled, Replaceable};
use rlhf_lang::graph::{Const, Param};
use rlhf_lang::settings::Setting;
use serde_json::{Map, json};

use crate::args::{Cli, Run};
use crate::{command, output};

/// Prints the params and sources of the program, if one is named, and the flags of every run; with `--json`, only the sources.
pub fn print(args: &Run) -> Result<u8> {
    let words = &args.words;
    let mut subcommand = Cli::subcommand(&["run"]);
    if words.is_empty() && args.from.is_none() {
        output::out(&format!("{}\n", subcommand.render_help()));
        return Ok(0);
    }

    let program = super::program(args)?;
    if args.output.json {
        let sources = program.compile().replaceable.into_iter().map(|item| (item.name.text, item.keyword.into()));
        output::object(&json!({ "sources": Map::from_iter(sources) }));
        return Ok(0);
    }

    let compiled = command::compile(&program);
    let mut text = String::new();
    if !compiled.file.doc.trim().is_empty() {
        text += &format!("{}\n\n", compiled.file.doc.trim());
    }
    text += &format!("Usage: rlhf run {} [name=value]... [flags]\n", words.first().unwrap_or(&program.stem));
    text += &secrets::mask(&grouped_params(&compiled));
    text += &sources(&compiled);
    let flags = subcommand.help_template("{options}").render_help();
    text += &format!("\nFlags:\n{}\n", flags.to_string().trim_end());

    output::out(&text);
    Ok(u8::from(!compiled.diagnostics.is_empty()))
}

/// Formats the data, rewards and environments that `name=value` can replace, with the form of value that each takes.
fn sources(compiled: &Compiled) -> String {
    let line = |Replaceable { name, keyword, columns }: &Replaceable| match (name.text.as_str(), *keyword) {
        ("score", _) if compiled.task.is_some() => {
            "  score=FILE.py:NAME  reward; also a reward model, a URL, `llm_judge`, or several with commas\n".into()
        }
        ("measure", "reward") if compiled.task.is_some() => {
            "  measure=FILE.py:NAME  scores held-out responses, and is never trained on\n".into()
        }
        (name, "data") if columns.is_empty() => format!("  {name}=FILE  your own rows\n"),
        (name, "data") => format!("  {name}=FILE  data with {}\n", columns.join(", ")),
        (name, _) => format!("  {name}=FILE.py:NAME  {keyword}\n"),
    };
    let mut lines = String::from_iter(compiled.replaceable.iter().map(line));

    let has_own_task_param = compiled.params.iter().any(|param| param.name == "task" && param.ty != "task");
    if compiled.task.is_some() && !has_own_task_param {
        let names = compiled.tasks.iter().map(|task| compiled.sources.get(*task).name.trim_start_matches("task."));
        let name = Vec::from_iter(names).join(",");
        lines += &format!("  task=NAME|FILE  all of these at once; now `{name}`, and `rlhf new` lists the others\n");
        lines += "  task=A,B mix=2,1  several tasks in these shares; `A.limit=64` applies to one of them\n";
    }
    if lines.is_empty() {
        return lines;
    }
    format!(
        "\nSources that can be replaced:\n{lines}\nITEM.OPTION=VALUE sets any option, and DATA.COLUMN=NAME maps a column.\n"
    )
}

/// The program's own params, its task's, and then the shared settings by subject.
fn grouped_params(compiled: &Compiled) -> String {
    // `compiled.params` also records replaced sources, the chosen task and `item.option=value`. These are not `param`
    // declarations, so they are not listed.
    let is_declared = |param: &&Param| param.source().is_none() && !["task", "option"].contains(&&*param.ty);
    let declared = Vec::from_iter(compiled.params.iter().filter(is_declared));
    if compiled.task.is_none() {
        return params("Params", &declared);
    }

    let others = declared.iter().copied().filter(|param| Setting::named(&param.name).is_none());
    let (task_params, program_params): (Vec<_>, Vec<_>) =
        others.partition(|param| compiled.tasks.contains(&param.span.file) || param.name.contains('.'));

    let mut text = params("Params", &program_params) + &params("Task", &task_params);
    for group in Setting::all().chunk_by(|a, b| a.group == b.group) {
        let members =
            group.iter().filter_map(|setting| declared.iter().copied().find(|param| param.name == setting.name));
        text += &params(&group[0].group, &Vec::from_iter(members));
    }
    text
}

fn params(title: &str, params: &[&Param]) -> String {
    if params.is_empty() {
        return String::new();
    }

    let width = params.iter().map(|param| param.name.chars().count()).max();
    let width = width.unwrap_or(0);
    let mut text = format!("\n{title}:\n");
    for param in params {
        text += &format!("  {:width$}  {}", param.name, param.ty);
        if let Some(range) = &param.range {
            text += &format!(" in {range}");
        }
        // `default` is source text and `value` is the value in effect. Once a param is overridden, the value of its
        // default is known only if that text is a literal.
        match &param.default {
            Some(default) if param.overridden && is_literal(default) => text += &format!(" = {default}"),
            Some(_) if param.overridden => {}
            Some(_) if param.ty == "text[]" => text += &format!(" = {}", program::given(&param.value)),
            Some(_) => text += &format!(" = {}", literal(&param.value)),
            None => text += "  (required)",
        }
        if param.overridden {
            text += &format!("  (given: {}={})", param.name, shell(&param.value));
        }
        text += "\n";

        // The warning for a setting without an effect says what it needs.
        for line in param
            .doc
            .trim()
            .lines()
            .filter(|line| Setting::named(&param.name).is_none() || !line.trim().starts_with("Needs "))
        {
            text += &format!("  {:width$}    {}\n", "", line.trim());
        }
    }
    text
}

fn is_literal(default: &str) -> bool {
    default.parse::<f64>().is_ok() || default.parse::<bool>().is_ok() || default.starts_with('"')
}

/// Formats a value as a program would write it. A computed rate is rounded.
fn literal(value: &Const) -> String {
    match value {
        Const::Float(rate) if *rate != 0.0 && rate.abs() < 1e-3 => format!("{:e}", *rate as f32),
        other => other.to_string(),
    }
}

/// Formats a value for a shell's command line.
fn shell(value: &Const) -> String {
    match value {
        Const::Text(text) => quoted(&secrets::mask(text)),
        other => program::given(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rlhf_lang::source::Span;

    #[test]
    fn param_help_shows_type_range_default_and_doc() {
        let mut param = Param {
            name: "clip".into(),
            ty: "float".into(),
            range: Some("0..1".into()),
            doc: "Half-width of the trust region.".into(),
            default: Some("0.2".into()),
            value: Const::Float(0.2),
            overridden: false,
            span: Span::default(),
        };

        assert_eq!(
            params("Params", &[&param]),
            "\nParams:\n  clip  float in 0..1 = 0.2\n          Half-width of the trust region.\n"
        );

        param.overridden = true;
        param.value = Const::Float(0.3);
        assert!(params("Params", &[&param]).contains("float in 0..1 = 0.2  (given: clip=0.3)"));
    }
}
