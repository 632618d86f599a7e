//! Rewords diagnostics so that they speak of what the caller has written.

use rlhf_lang::compile::Compiled;
use rlhf_lang::diag::{Code, Diagnostic, Label};
use rlhf_lang::graph::Param;
use rlhf_lang::overrides::COMMAND_LINE;
use rlhf_lang::settings::Setting;
use rlhf_lang::source::{FileId, Source, Sources, Span, is_shipped_library};
use rlhf_lang::syntax::ast::ItemKind;

use crate::python_objects::{FROM_PYTHON, split_stored};
use crate::{Program, paths};

/// Has messages shown at the user's argument, or its line in a params file, instead of the shipped text that it overrides.
pub fn redirect_to_arguments(program: &Program, compiled: &mut Compiled) {
    for given in compiled.overrides.clone() {
        let is_written = program.params.iter().any(|(name, _)| *name == given.name);
        let param = compiled.params.iter().find(|param| param.name == given.name);
        for region in param.filter(|_| is_written).map_or(vec![], |param| overridden_regions(compiled, param)) {
            let is_library = is_shipped_library(&compiled.sources.get(region.file).name);
            if is_library || region.file == compiled.file.id && program.is_shipped() {
                compiled.sources.redirect(region, given.span);
            }
        }

        let sources = &mut compiled.sources;
        if let Some((_, origin)) = program.origins.iter().find(|(name, _)| *name == given.name) {
            let known = sources.iter().find(|(_, source)| source.name == origin.file.name).map(|(id, _)| id);
            let file = known.unwrap_or_else(|| sources.add(Source::clone(&origin.file)));
            sources.redirect(given.name_span(), Span::new(file, origin.key.start, origin.key.end));
            sources.redirect(given.span, Span::new(file, origin.value.start, origin.value.end));
        } else if let Some(declaration) = paths::task_default(compiled, &given.name).filter(|_| !is_written) {
            compiled.sources.redirect(given.span, declaration);
        }
    }
    compiled.diagnostics.iter_mut().for_each(|diagnostic| redirect(diagnostic, &compiled.sources));
}

/// Points a diagnostic at the user's arguments, and rewords it in two ways.
///
/// The user of a shipped program does not edit its text, so advice about an option names its setting. And a DataFrame
/// that was passed from Python is called by its param's name, rather than by the path of the file that stores it.
pub fn reword(diagnostic: &mut Diagnostic, sources: &Sources) {
    redirect(diagnostic, sources);

    // The first source is the program itself.
    let is_shipped = sources.iter().next().is_some_and(|(_, program)| {
        let stem = std::path::Path::new(&program.name).file_stem().unwrap_or_default().to_string_lossy();
        crate::program::shipped(&stem) == Some(&program.text)
    });
    if let Some(argument) = quoted_argument(diagnostic, sources).filter(|_| is_shipped)
        && let Some(label) = diagnostic.labels.first_mut().filter(|label| label.span.file == FileId(0))
    {
        label.span = sources.redirected(argument);
    }
    if let Some(help) = diagnostic.help.as_mut().filter(|_| is_shipped && diagnostic.code != Code::UnusedParam) {
        for setting in Setting::all() {
            let argument = format!("`{}=", setting.name);
            if let Some(option) = setting.option().filter(|option| help.contains(option) && !help.contains(&argument)) {
                *help += &format!("; {argument}` sets `{option}`");
            }
        }
    }

    for text in diagnostic.help.iter_mut().chain([&mut diagnostic.message]) {
        // Messages quote paths in backticks.
        let tables = text.split('`').filter_map(|path| Some((format!("`{path}`"), table_name(path)?.to_string())));
        for (path, name) in Vec::from_iter(tables) {
            *text = text.replace(&path, &format!("the table `{name}`"));
        }
    }
}

/// Moves the labels that are redirected, and drops those that then overlap an earlier one.
pub fn redirect(diagnostic: &mut Diagnostic, sources: &Sources) {
    for label in std::mem::take(&mut diagnostic.labels) {
        let span = sources.redirected(label.span);
        if span == label.span {
            diagnostic.labels.push(label);
        } else if !diagnostic.labels.iter().any(|earlier| span.contains(earlier.span)) {
            diagnostic.labels.push(Label { span, text: String::new() });
        }
    }
}

/// The argument whose path or option a message quotes, as those about a missing `template=` or about `top_p: 0.9` do.
fn quoted_argument(diagnostic: &Diagnostic, sources: &Sources) -> Option<Span> {
    sources.iter().filter(|(_, source)| source.name == COMMAND_LINE).find_map(|(file, source)| {
        let (name, value) = source.text.split_once('=')?;
        let option = Setting::named(name).and_then(Setting::option).map_or(name, |option| option.trim_end_matches(':'));
        let quotes = |text: &str| diagnostic.message.contains(&format!("`{text}`"));
        let is_quoted = value.contains(['.', '/']) && quotes(value)
            || quotes(&format!("{option}: {value}"))
            || option != name && quotes(option);
        is_quoted.then(|| Span::new(file, 0, source.text.len()))
    })
}

/// The texts whose value an override gives: the declaration of its param or item, and each use of that.
fn overridden_regions(compiled: &Compiled, param: &Param) -> Vec<Span> {
    let facts = &compiled.facts;
    let items = compiled.libraries.iter().chain([&compiled.file]).flat_map(|file| &file.items);
    let declarations = items.filter(|item| !matches!(item.kind, ItemKind::Use(_)) && item.span.contains(param.span));
    let uses = facts.names.iter().filter(|name| name.def == Some(param.span)).map(|name| name.span);

    // The rewards and models of `score=` have no declaration, but the span of the call `score(roll)`.
    let scorers = facts.rewards.iter().map(|reward| reward.span).chain(facts.models.iter().map(|model| model.span));
    let calls =
        scorers.filter(|span| compiled.sources.get(span.file).slice(*span).split('(').next() == Some(&param.name));

    // A learning rate is reported at its whole schedule, such as `warmup(lr, 2)`.
    let rates = compiled.diagnostics.iter().filter(|found| found.code == Code::LargeStep).filter_map(Diagnostic::span);
    let schedules = rates.filter(|schedule| param.ty == "float" && uses.clone().any(|name| schedule.contains(name)));

    let regions = declarations.map(|item| item.span).chain(uses.clone()).chain(calls).chain(schedules);
    regions.chain([param.span]).collect()
}

/// Returns the param whose DataFrame a file stores: `demos` for `demos-DIGEST.jsonl`.
fn table_name(path: &str) -> Option<&str> {
    let (_, stored) = split_stored(path)?;
    let file = stored.strip_prefix(FROM_PYTHON)?.strip_prefix('/')?.strip_suffix(".jsonl")?;
    Some(file.rsplit_once('-')?.0)
}
