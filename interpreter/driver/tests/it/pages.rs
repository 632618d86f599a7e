//! The examples on the pages of diagnostics that need files: data, tokenizers, checkpoints.

use rlhf_driver::{CheckOptions, Program, Trust};
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::lint::{RULES, Rule};
use rlhf_lang::source::Sources;
use rlhf_test_support::folder::Folder;

/// Codes beside those of data that need a checkpoint's files or a plan's placement.
const OTHER_CODES: [&str; 11] =
    ["M119", "M120", "P202", "P203", "P204", "P208", "P209", "P211", "P213", "P218", "P220"];

fn check(folder: &Folder, program: &str) -> (Sources, Vec<Diagnostic>) {
    let program = Program::from_text("p.rlhf", program, folder.path());
    let report = rlhf_driver::check(&program, &CheckOptions { trust: Trust::All, ..CheckOptions::default() })
        .expect("valid options");
    let mut diagnostics = report.diagnostics;
    // Whether a comment has an effect is only known with the data.
    diagnostics.retain(|diagnostic| diagnostic.code != "L008");
    (report.sources, diagnostics)
}

/// A fenced block: the words after the fence, and its text.
type Block = (String, String);

/// The blocks of a section of a page.
fn blocks(page: &str, section: &str) -> Vec<Block> {
    let heading = format!("\n## {section}\n");
    let Some((_, rest)) = page.split_once(&heading) else {
        return vec![];
    };
    let rest = rest.split("\n## ").next().unwrap_or_default();
    let parts: Vec<&str> = rest.split("```").collect();
    let fenced = parts.iter().skip(1).step_by(2);
    fenced
        .map(|block| {
            let (info, text) = block.split_once('\n').expect("a fence ends its line");
            (info.to_string(), text.to_string())
        })
        .collect()
}

/// Diagnostics of an example: named files and one program.
fn check_example(example: &[Block]) -> (Sources, Vec<Diagnostic>) {
    let folder = Folder::new();
    let mut program = None;
    for (info, text) in example {
        match info.split_once(' ') {
            Some((_, name)) => {
                folder.write(name, text);
            }
            None => program = Some(text),
        }
    }
    check(&folder, program.expect("an example has a program"))
}

#[test]
fn diagnostic_pages_have_a_failing_and_a_passing_example() {
    let codes: Vec<&str> =
        RULES.iter().map(|rule| rule.code).filter(|c| c.starts_with('D') || OTHER_CODES.contains(c)).collect();
    assert!(codes.len() > OTHER_CODES.len());

    let mut mismatches = vec![];
    for code in codes {
        let page = Rule::find(code).expect("a listed code has a page").page;
        assert!(page.starts_with(&format!("# {code}: ")), "{code}");
        let messages = |diagnostics: &[Diagnostic]| -> Vec<String> {
            diagnostics.iter().map(|diagnostic| format!("{}: {}", diagnostic.code, diagnostic.message)).collect()
        };

        let (_, diagnostics) = check_example(&blocks(page, "Fails"));
        // The example must give exactly one diagnostic, with a span and a help line.
        match &diagnostics[..] {
            [diagnostic] if diagnostic.code == code && diagnostic.help.is_some() && diagnostic.span().is_some() => {}
            _ => mismatches.push((code, messages(&diagnostics))),
        }

        let (_, diagnostics) = check_example(&blocks(page, "Passes"));
        if !diagnostics.is_empty() {
            mismatches.push((code, messages(&diagnostics)));
        }
    }
    assert!(mismatches.is_empty(), "{mismatches:#?}");
}

#[test]
fn diagnostic_messages_are_short_and_specific() {
    let messages: Vec<String> = RULES
        .iter()
        .map(|rule| rule.code)
        .filter(|c| c.starts_with('D') || OTHER_CODES.contains(c))
        .map(|code| {
            let page = Rule::find(code).expect("a listed code has a page").page;
            let (sources, diagnostics) = check_example(&blocks(page, "Fails"));
            let diagnostic = &diagnostics[0];
            assert!(diagnostic.message.chars().count() <= 100, "{}", diagnostic.message);
            let help = diagnostic.help.clone().unwrap_or_default();
            let span = diagnostic.span().expect("a place");
            let at = sources.get(span.file).slice(span);
            format!("{:?} {code}: {}\n  at: {at}\n  {help}\n", diagnostic.level, diagnostic.message)
        })
        .collect();
    insta::assert_snapshot!(messages.join("\n"));
}

/// Writes an example as a task in a folder of this `name`, and returns the rest of its program, which imports from that task.
fn write_as_task(folder: &Folder, name: &str, example: &[Block]) -> String {
    let (files, programs): (Vec<_>, Vec<_>) = example.iter().partition(|(info, _)| info.contains(' '));
    for (info, text) in files {
        let (_, file) = info.split_once(' ').expect("it has a name");
        // The files in folders are those of models, which all tasks share. The failing example is written last.
        folder.write(&if file.contains('/') { file.into() } else { format!("{name}/{file}") }, text);
    }

    let is_declaration = |line: &&str| ["data ", "reward ", "env "].iter().any(|word| line.starts_with(word));
    let (mut task, program): (Vec<_>, Vec<_>) = programs[0].1.lines().partition(is_declaration);
    let mut imports = vec!["rows"];
    for line in &task {
        let columns = line.strip_prefix("data ").and_then(|line| line.rsplit_once('{')).map(|(_, columns)| columns);
        imports
            .extend(columns.into_iter().flat_map(|list| list.split(',')).filter_map(|column| column.split(':').next()));
        imports.extend(line.strip_prefix("reward ").and_then(|line| line.split('(').next()));
    }
    if task.iter().any(|line| line.starts_with("env ")) {
        task.extend(["fn prompt() = chat(question)", "fn sampling() = { with: game() }"]);
        imports.push("prompt");
    }
    folder.write(&format!("{name}/{name}.rlhf"), &task.join("\n"));

    let program = program.join("\n").replace("chat(question), with: game()", "prompt");
    imports.retain(|name| program.contains(name.trim()));
    format!("use task.sums {{ {} }}\n{program}\n", imports.join(","))
}

#[test]
fn diagnostic_pages_fail_beside_a_healthy_task_and_name_theirs() {
    let mut mismatches = vec![];
    for rule in RULES.iter().filter(|rule| rule.code.starts_with('D')) {
        let mut failing = blocks(rule.page, "Fails");
        // The rows of all tasks fill a batch together, so one task has too few only if it has none.
        if rule.code == "D314" {
            failing[0].1.clear();
            failing[1].1 = failing[1].1.replace("[B: 2]", "[B: 1]");
        }
        let mut passing = blocks(rule.page, "Passes");
        if failing.is_empty() {
            continue;
        }
        passing.retain(|(info, _)| !info.contains('/'));
        let folder = Folder::new();
        write_as_task(&folder, "healthy", &passing);
        let text = write_as_task(&folder, "example", &failing);

        let found_with = |tasks: &[&str]| {
            let list = Vec::from_iter(tasks.iter().map(|task| format!("{task}/{task}.rlhf"))).join(",");
            let mut program = Program::from_text("p.rlhf", &text, folder.path());
            program.params.push(("task".into(), list));
            let options = CheckOptions { trust: Trust::All, ..CheckOptions::default() };
            let diagnostics = rlhf_driver::check(&program, &options).expect("valid options").diagnostics;
            Vec::from_iter(diagnostics.into_iter().map(|found| format!("{} {}", found.code, found.message)))
        };

        // A remedy that changes the columns does not fit the failing program. Then both tasks are the failing one.
        if found_with(&["healthy"]).iter().any(|found| found.starts_with('E')) {
            write_as_task(&folder, "healthy", &failing);
        }

        // If the program or the model is at fault, both tasks have the diagnostic, and it need not name them.
        let is_of_task = !found_with(&["healthy"]).iter().any(|found| found.starts_with(rule.code));
        let expected = format!("{} {}", rule.code, if is_of_task { "task `example`: " } else { "" });
        for tasks in [["example", "healthy"], ["healthy", "example"]] {
            let found = found_with(&tasks);
            let blames_healthy =
                is_of_task && found.iter().any(|found| found.contains(&expected.replace("example", "healthy")));
            if blames_healthy || !found.iter().any(|found| found.starts_with(&expected)) {
                mismatches.push((expected.clone(), tasks, found));
            }
        }
    }
    assert!(mismatches.is_empty(), "{mismatches:#?}");
}
