//! Hugging Face model card: the `README.md` beside a model's weights, with their provenance and metrics.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use regex::{Captures, Regex};
use rlhf_base::{disk, files, untrusted};
use rlhf_hub::{RepoId, RepoKind};
use rlhf_lang::graph::{DataFormat, Graph, ModelKind};
use rlhf_plan::job::{Report, is_shown};
use rlhf_reports::{Run, Score, Summary};
use rlhf_workers::process::environment::without_credentials;
use serde_json::json;

use super::RunDir;
use super::saved_model::SavedModel;

const FILE: &str = "README.md";

/// Last line of a generated card. A card without it is the user's own, and is not overwritten.
const MARK: &str = "<!-- Written by rlhf. Remove this line to keep your changes. -->\n";

/// Writes the card of a model into `folder`.
pub fn write(model: &SavedModel, folder: &Path) -> io::Result<()> {
    let path = folder.join(FILE);
    if untrusted::read(&path).is_ok_and(|there| !there.contains(MARK.trim_end())) {
        return Ok(());
    }
    let dir = RunDir::new(&model.run);
    let manifest = dir.manifest()?;
    let unreadable = || io::Error::other("the run's program does not compile");
    let program = dir.program().map_err(|_| unreadable())?;
    let graph = program.compile().graph.ok_or_else(unreadable)?;
    let metrics = dir.metrics_text().unwrap_or_default();
    let mut run = Run::read("", metrics.lines(), [""; 0]);
    for reports in [&mut run.steps, &mut run.evals] {
        reports.retain(|report| model.iteration.is_none_or(|n| report.iteration <= n));
    }
    let label = model.label();
    let scores = dir.scores().into_iter().filter(|s| s.model == label);
    let data = graph.data.iter();
    let data = data.map(|data| vec![data.name.clone(), without_credentials(&data.path)]);
    let settings = manifest.settings().into_iter().map(|(a, b)| vec![a, b]);
    let card = [
        metadata(model, &graph, &program.folder),
        format!(
            "# {}\n\nTrained with rlhf by the program below.\n",
            code(&label)
        ),
        summaries("Training", &run.steps, &[]),
        summaries("Evaluations", &[], &run.evals),
        format!("\n{}\n", Summary::RULE),
        table("Benchmarks", &Score::COLUMNS, scores.map(|s| s.cells())),
        table("Data", &["name", "source"], data),
        table("Settings", &["name", "value"], settings),
        format!("\n## Program\n\n{}\n{MARK}", fenced(&program.text)),
    ];
    disk::put(&path, card.concat().as_bytes())
}

/// Formats the YAML front matter, with JSON values. The hub refuses a base model or a data set that is a local path.
fn metadata(model: &SavedModel, graph: &Graph, folder: &Path) -> String {
    let on_hub = |name: &str, kind: RepoKind| {
        let parsed = RepoId::parse(name, kind).filter(|_| files::find(folder, name).is_none());
        parsed.map(|name| name.id)
    };
    let name = model.name.file_name().unwrap_or_default().to_string_lossy();
    let own = name.strip_suffix("-adapter").unwrap_or(&name);
    let kind = (0..)
        .zip(&graph.models)
        .find(|(_, m)| m.name == own)
        .map(|(id, _)| graph.head(rlhf_lang::graph::ModelId(id)));
    let sets = graph.data.iter().filter(|d| d.format == DataFormat::Hf);
    let sets = BTreeSet::from_iter(sets.filter_map(|d| on_hub(&d.path, RepoKind::Dataset)));
    let library = if own == name { "transformers" } else { "peft" };
    let task = match kind {
        Some(ModelKind::Scalar { .. }) => "text-classification",
        _ => "text-generation",
    };
    let base = kind.and_then(|kind| on_hub(kind.checkpoint()?, RepoKind::Model));
    let entries = [
        ("library_name", json!(library)),
        ("pipeline_tag", json!(task)),
        ("base_model", json!(base)),
        ("datasets", json!((!sets.is_empty()).then_some(sets))),
        ("tags", json!(["rlhf"])),
    ];
    let lines: String = entries
        .iter()
        .filter(|(_, value)| !value.is_null())
        .map(|(key, value)| format!("{key}: {value}\n"))
        .collect();
    format!("---\n{lines}---\n\n")
}

/// Tabulates the summary of each metric in `steps`, or else in `evals`.
fn summaries(title: &str, steps: &[Report], evals: &[Report]) -> String {
    let reports = || steps.iter().chain(evals);
    let last = reports().next_back();
    let names = last.iter().flat_map(|report| report.metrics.keys());
    let rows = names
        .filter(|name| is_shown(name, reports()))
        .map(|name| vec![name.clone(), Summary::of(name, steps, evals).to_string()]);
    let head = format!("up to iteration {}", last.map_or(0, |r| r.iteration));
    table(title, &["metric", &head], rows)
}

/// Formats a section with a Markdown table; nothing without rows.
fn table(title: &str, heads: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let cell = |text: &String| code(text).replace('|', "\\|");
    let line =
        |row: Vec<String>| format!("| {} |\n", Vec::from_iter(row.iter().map(cell)).join(" | "));
    let body: String = rows.into_iter().map(line).collect();
    if body.is_empty() {
        return body;
    }
    let (head, rule) = (heads.join(" | "), "|---".repeat(heads.len()));
    format!("\n## {title}\n\n| {head} |\n{rule}|\n{body}")
}

/// Returns a fence longer than any run of backticks in a text.
fn ticks(text: &str, least: usize) -> String {
    let longer = text.split(|c| c != '`').map(|run| run.len() + 1);
    "`".repeat(longer.fold(least, usize::max))
}

/// Formats text as inline code, on one line.
fn code(text: &str) -> String {
    let (text, ticks) = (text.replace(['\n', '\r'], " "), ticks(text, 1));
    match ticks.len() {
        _ if text.is_empty() => text,
        1 => format!("`{text}`"),
        _ => format!("{ticks} {text} {ticks}"),
    }
}

/// Formats a program as a code block, without the credentials in its URLs.
fn fenced(program: &str) -> String {
    let addresses = Regex::new(r#"https?://[^\s"]+"#).expect("it is written here");
    let text = addresses.replace_all(program.trim_end(), |found: &Captures| {
        without_credentials(&found[0])
    });
    let fence = ticks(&text, 3);
    format!("{fence}\n{text}\n{fence}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_cannot_leave_its_cell_or_its_block() {
        let drawn = table("T", &["a"], [vec!["x | `y`\n<b>".into()]]);
        assert!(drawn.ends_with("| `` x \\| `y` <b> `` |\n"), "{drawn}");
        assert_eq!(
            fenced("a = \"```\" + \"http://me:pw@host/x?key=1\"\n"),
            "````\na = \"```\" + \"http://host/x\"\n````\n"
        );
    }
}
