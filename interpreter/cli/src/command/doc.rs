//! `rlhf doc`

use rlhf_base::files::alike;
use rlhf_driver::program;
use rlhf_driver::{Error, Result};
use rlhf_lang::ide::one_line;
use rlhf_lang::reference::{self, Chapter, Entry};
use rlhf_lang::settings::Setting;
use rlhf_lang::source::FileId;
use rlhf_lang::syntax::{ast, parse};

use crate::args::Doc;
use crate::output;

/// Column at which text wraps.
const WIDTH: usize = 100;
/// The module that every program has without importing it.
const PRELUDE: &str = "std.prelude";

/// Prints the documentation of a name, or lists all names.
pub fn doc(args: &Doc) -> Result<u8> {
    let Some(name) = &args.name else {
        output::out(&overview());
        return Ok(0);
    };

    let name = name.trim();
    if let Some(text) = rlhf_stdlib::declarations(name) {
        output::out(text);
        return Ok(0);
    }
    let pages = lookup(name);
    if !pages.is_empty() {
        output::out(&pages.join("\n"));
        return Ok(0);
    }
    if program::shipped(name).is_some() {
        output::out(&format!(
            "`{name}` is a shipped program: `rlhf new mine.rlhf --from {name}` copies it, `rlhf run {name} --help` \
             lists its params.\n"
        ));
        return Ok(0);
    }

    let functions: Vec<Function> = modules().flat_map(|m| m.functions).collect();
    let bare = functions.iter().map(|f| f.name.clone());
    let paths = functions.iter().map(|f| f.path());
    let modules = modules().map(|m| m.path.to_string());
    let entries = reference::entries().iter().map(|e| e.name.to_string());
    let names: Vec<String> = bare
        .chain(paths)
        .chain(modules)
        .chain(entries)
        .chain(Setting::all().iter().map(|setting| setting.name.clone()))
        .collect();
    let suggestion = alike(name, names.iter().map(String::as_str));
    Err(Error::usage(
        format!("nothing is called `{name}`"),
        match suggestion {
            Some(suggestion) => format!("a similar name exists: `rlhf doc {suggestion}`"),
            None => "`rlhf doc` lists all names".into(),
        },
    ))
}

/// A module of the standard library.
struct Module {
    path: &'static str,
    doc: String,
    functions: Vec<Function>,
}

/// A function of the standard library.
struct Function {
    module: &'static str,
    name: String,
    /// Source from `fn` to the result type.
    signature: String,
    doc: String,
    /// `= expression` or a block.
    body: String,
    /// An example call with the required arguments.
    call: String,
}

impl Function {
    fn path(&self) -> String {
        format!("{}.{}", self.module, self.name)
    }

    fn page(&self) -> String {
        let mut text = format!("{}\n\n", signature(&self.signature));
        text += &paragraphs(&self.doc);
        text += "\n";
        if self.module == PRELUDE {
            text += "    // in scope everywhere\n";
        } else {
            text += &format!("    use {} {{ {} }}\n", self.module, self.name);
        }
        text += &format!("    x = {}\n", self.call);
        text + &format!("\nDefined in {} as\n\n{}", self.module, indented(&self.body))
    }
}

fn modules() -> impl Iterator<Item = Module> {
    let paths = rlhf_stdlib::modules().iter().copied();
    std::iter::once(PRELUDE).chain(paths).filter_map(module)
}

fn module(path: &'static str) -> Option<Module> {
    let text = rlhf_stdlib::module(path)?;
    let (file, _) = parse(FileId(0), text);
    let functions = file.items.iter().filter_map(|item| match &item.kind {
        ast::ItemKind::Fn(f) => Some(function(path, text, item, f)),
        _ => None,
    });
    Some(Module { path, doc: file.doc.trim().into(), functions: functions.collect() })
}

/// Extracts a function's signature, doc comment and body from the source `text` of its module.
fn function(module: &'static str, text: &str, item: &ast::Item, declaration: &ast::Fn) -> Function {
    let source = text.get(item.span.range()).unwrap_or_default();
    // The signature ends with the result type, or else with the last parameter.
    let param_ends = declaration.params.iter().map(|param| match &param.default {
        Some(default) => default.span.hi,
        None => param.ty.span.hi,
    });
    let end = declaration.result.as_ref().map(|ty| ty.span.hi).or(param_ends.max());
    let end = end.unwrap_or(declaration.name.span.hi).saturating_sub(item.span.lo) as usize;
    let (head, body) = source.split_at_checked(end).unwrap_or((source, ""));

    let arguments = declaration.params.iter().filter(|param| param.default.is_none());
    let arguments: Vec<String> = arguments
        .map(|param| match text.get(param.ty.span.range()) {
            Some("axis" | "axes") => param.name.text.to_uppercase(),
            _ => param.name.text.clone(),
        })
        .collect();

    Function {
        module,
        name: declaration.name.text.clone(),
        signature: one_line(head),
        doc: item.doc.clone().unwrap_or_default(),
        body: body.trim().into(),
        call: format!("{}({})", declaration.name.text, arguments.join(", ")),
    }
}

/// Returns the pages of all items with this name.
fn lookup(name: &str) -> Vec<String> {
    let mut pages = vec![];
    for module in modules() {
        if module.path == name {
            pages.push(module_page(&module));
        }
        let named = |f: &&Function| f.name == name || f.path() == name;
        pages.extend(module.functions.iter().filter(named).map(Function::page));
    }
    let entries = reference::entries().iter().filter(|e| e.name == name);
    pages.extend(entries.map(entry));

    pages.extend(declarations("std.settings", name));
    if pages.is_empty() {
        let tasks = rlhf_stdlib::tasks().map(|task| format!("task.{task}"));
        pages.extend(tasks.chain(["std.task".into()]).filter_map(|path| declarations(&path, name)));
    }
    pages
}

/// The page of an item or a column that the settings or a shipped task declare.
fn declarations(path: &str, name: &str) -> Option<String> {
    let text = rlhf_stdlib::declarations(path)?;
    let name = name.strip_prefix(&format!("{path}.")).unwrap_or(name);
    let item = parse(FileId(0), text).0.items.into_iter().find(|item| match &item.kind {
        ast::ItemKind::Param(param) => param.name.text == name,
        ast::ItemKind::Fn(function) => function.name.text == name,
        ast::ItemKind::Reward(reward) => reward.name.text == name,
        ast::ItemKind::Data(data) => {
            data.name.text == name || data.columns.iter().any(|column| column.name.text == name)
        }
        _ => false,
    })?;

    let doc = item.doc.map_or(String::new(), |doc| paragraphs(&doc) + "\n");
    Some(format!("{}\n\n{doc}    use {path} {{ {name} }}\n", text.get(item.span.range())?))
}

fn entry(entry: &Entry) -> String {
    let mut text = String::new();
    for line in entry.signature.lines() {
        text += &format!("{}\n", signature(line));
    }
    text += "\n";
    text += &paragraphs(entry.doc);
    if !entry.example.is_empty() {
        text += &format!("\n{}", indented(&entry.example));
    }
    text
}

fn module_page(module: &Module) -> String {
    let mut text = format!("{}\n\n{}", module.path, paragraphs(&module.doc));
    let functions = module.functions.iter();
    let rows: Vec<(&str, &str)> = functions.map(|f| (f.name.as_str(), f.doc.trim())).collect();
    text += &format!("\n{}", table(&rows));
    text
}

fn overview() -> String {
    let mut text = String::from("Modules\n");
    let library: Vec<Module> = modules().collect();
    let rows: Vec<(&str, &str)> = library.iter().map(|m| (m.path, m.doc.as_str())).collect();
    text += &table(&rows);

    text += "\nVerbs\n";
    let verbs = of_chapter(Chapter::Verb).filter(|e| !e.name.starts_with('.'));
    let rows: Vec<(&str, &str)> = verbs.map(|e| (e.name, e.doc)).collect();
    text += &table(&rows);

    for (title, chapter) in [
        ("Operators", Chapter::Operator),
        ("Items", Chapter::Item),
        ("Statements", Chapter::Statement),
        ("Models", Chapter::Model),
        ("Sources", Chapter::Source),
        ("Types", Chapter::Type),
        ("Tasks", Chapter::Task),
    ] {
        let names: Vec<&str> = of_chapter(chapter).map(|e| e.name).collect();
        let names = textwrap::fill(&names.join(" "), wrap_options("  ", "  "));
        text += &format!("\n{title}\n{names}\n");
    }
    let settings = Vec::from_iter(Setting::all().iter().map(|setting| &*setting.name));
    text += &format!("\nSettings\n{}\n", textwrap::fill(&settings.join(" "), wrap_options("  ", "  ")));
    text + "\n`rlhf doc NAME` shows the details of each.\n"
}

fn of_chapter(chapter: Chapter) -> impl Iterator<Item = &'static Entry> {
    let entries = reference::entries().iter();
    entries.filter(move |e| e.chapter == chapter)
}

/// Formats names with the first sentence of their documentation.
fn table(rows: &[(&str, &str)]) -> String {
    let width = rows.iter().map(|(name, _)| name.chars().count()).max();
    let width = width.unwrap_or(0);
    let mut text = String::new();
    for (name, doc) in rows {
        let head = format!("  {name:width$}  ");
        let rest = " ".repeat(width + 4);
        text += &textwrap::fill(&first_sentence(doc), wrap_options(&head, &rest));
        text += "\n";
    }
    text
}

/// Returns the first sentence of a paragraph. A period inside brackets or a number does not end it.
fn first_sentence(doc: &str) -> String {
    let joined = doc.split("\n\n").next().unwrap_or_default();
    let joined = joined.split_whitespace().collect::<Vec<_>>().join(" ");

    let mut depth = 0usize;
    let mut chars = joined.char_indices().peekable();
    while let Some((i, c)) = chars.next() {
        match c {
            '(' | '[' => depth += 1,
            ')' | ']' => depth = depth.saturating_sub(1),
            '.' if depth == 0 && chars.peek().is_none_or(|(_, next)| *next == ' ') => {
                return joined[..i].into();
            }
            _ => {}
        }
    }
    joined
}

fn paragraphs(doc: &str) -> String {
    let paragraphs = doc.trim().split("\n\n").map(|paragraph| {
        let joined = paragraph.split_whitespace().collect::<Vec<_>>().join(" ");
        textwrap::fill(&joined, wrap_options("", ""))
    });
    paragraphs.collect::<Vec<_>>().join("\n\n") + "\n"
}

/// Formats a signature on one line if it fits, else with one parameter per line.
fn signature(line: &str) -> String {
    if line.chars().count() <= WIDTH {
        return line.into();
    }

    let mut text = String::new();
    let mut depth = 0;
    for c in line.chars() {
        let is_in_parameter_list = text.contains('(') && !text.contains("\n)");
        match (c, depth) {
            ('(', 0) => text += "(\n  ",
            // The space after the comma completes the indentation.
            (',', 1) if is_in_parameter_list => text += ",\n ",
            (')', 1) => text += ",\n)",
            _ => text.push(c),
        }
        match c {
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth -= 1,
            _ => {}
        }
    }
    text
}

fn indented(block: &str) -> String {
    block.lines().map(|l| format!("    {l}\n")).collect()
}

fn wrap_options<'a>(first: &'a str, rest: &'a str) -> textwrap::Options<'a> {
    textwrap::Options::new(WIDTH)
        .initial_indent(first)
        .subsequent_indent(rest)
        .break_words(false)
        .word_separator(textwrap::WordSeparator::AsciiSpace)
        .word_splitter(textwrap::WordSplitter::NoHyphenation)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn library_functions_all_have_a_complete_page() {
        for module in modules() {
            assert!(!module.functions.is_empty(), "{}", module.path);
            for function in &module.functions {
                assert!(!function.doc.is_empty(), "{}", function.path());
                assert!(function.signature.starts_with("fn ") && function.signature.contains("->"));
                assert!(function.body.starts_with(['=', '{']), "{}: {}", function.path(), function.body);
                let page = function.page();
                let wide = page.lines().find(|l| l.chars().count() > WIDTH + 4);
                assert_eq!(wide, None, "{}", function.path());
            }
        }
    }

    #[test]
    fn lookup_knows_every_name_that_shipped_texts_import_or_tasks_declare() {
        let tasks =
            Vec::from_iter(rlhf_stdlib::tasks().filter_map(|task| rlhf_stdlib::declarations(&format!("task.{task}"))));
        let programs = program::algorithms();

        let mut names = std::collections::BTreeSet::from(["with_kl", "has_adapter", "default_score"].map(String::from));
        for text in programs.split(", ").filter_map(program::shipped).chain(tasks.iter().copied()) {
            for item in parse(FileId(0), text).0.items {
                match item.kind {
                    ast::ItemKind::Use(import) => names.extend(import.names.into_iter().map(|name| name.text)),
                    ast::ItemKind::Fn(function) if tasks.contains(&text) => names.extend([function.name.text]),
                    ast::ItemKind::Param(param) if tasks.contains(&text) => names.extend([param.name.text]),
                    _ => {}
                }
            }
        }

        names.retain(|name| lookup(name).is_empty());
        assert!(names.is_empty(), "{names:?}");
    }

    #[test]
    fn signature_wraps_to_one_argument_per_line() {
        let page = &lookup("std.grpo.group_relative")[0];
        assert!(page.starts_with("fn group_relative(\n  r: float[..],\n  g: axis,\n"), "{page}");
        assert!(page.contains("\n  after: float = 1e30,\n) -> float[..]\n"), "{page}");

        let name = "f".repeat(WIDTH);
        assert_eq!(
            signature(&format!("{name}(x: float[.., T])[G, T]")),
            format!("{name}(\n  x: float[.., T],\n)[G, T]")
        );
    }

    #[test]
    fn first_sentence_ignores_periods_in_brackets_and_numbers() {
        assert_eq!(
            first_sentence("p - q (Schulman, 2017,\narXiv:1707. x) of 1.5. More."),
            "p - q (Schulman, 2017, arXiv:1707. x) of 1.5"
        );
        assert_eq!(first_sentence("one"), "one");
    }
}
