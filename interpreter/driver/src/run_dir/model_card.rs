//! Hugging Face model card: the `README.md` beside a model's weights, with their provenance and metrics. The files that tell
//! other programs how to prompt the model are written with it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

use rlhf_base::saved_files::SavedFiles;
use rlhf_base::secrets::without_credentials;
use rlhf_base::{files, untrusted, user_files};
use rlhf_checkpoint::files::{GENERATION, has_image_processor};
use rlhf_hub::{RepoId, RepoKind};
use rlhf_lang::graph::{DataFormat, Graph, ModelId, ModelKind, Per};
use rlhf_plan::job::METRICS;
use rlhf_reports::{Phase, Run, Score, short_name, summaries};
use serde_json::{Value as Json, json};

use super::prompting::Prompting;
use super::saved_model::SavedModel;
use super::{RunDir, base_checkpoint, ollama};

const FILE: &str = "README.md";

/// Part of the last line of a card or a Modelfile of version 0.4.0 and earlier, which kept no record of their files.
const EARLIER_MARK: &str = "Written by rlhf. Remove this line to keep your changes.";

/// Writes the card of a model into `folder`, which has a copy of the model, with its `prompting.json` and its Modelfile. A file
/// that the user has written or edited stays.
pub fn write(model: &SavedModel, folder: &Path) -> io::Result<()> {
    remove_earlier_cards(model, folder)?;
    // A model with its user's own card can be pushed even if the records of its run are unreadable.
    let has_users_card = folder.join(FILE).exists() && !SavedFiles::of(folder)?.is_unchanged(folder, FILE.as_ref());
    write_files(model, folder).or_else(|error| if has_users_card { Ok(()) } else { Err(error) })
}

/// Removes the files that an earlier version has generated. Nothing shows whether they were edited, so the originals are set aside.
fn remove_earlier_cards(model: &SavedModel, folder: &Path) -> io::Result<()> {
    let mut names = vec![FILE, ollama::FILE];
    let ends_with_mark = |text: String| text.trim_end().lines().last().is_some_and(|line| line.contains(EARLIER_MARK));
    names.retain(|name| untrusted::read(&folder.join(name)).is_ok_and(ends_with_mark));
    if !names.is_empty() && folder == model.folder() {
        let aside = user_files::unused_path(&model.run, folder)?;
        fs::create_dir(&aside)?;
        return names.iter().try_for_each(|name| fs::rename(folder.join(name), aside.join(name)));
    }
    names.iter().try_for_each(|name| fs::remove_file(folder.join(name)))
}

fn write_files(model: &SavedModel, folder: &Path) -> io::Result<()> {
    let dir = RunDir::new(&model.run);
    let manifest = dir.manifest()?;
    let unreadable = || io::Error::other("the run's program does not compile");
    let program = dir.program().map_err(|_| unreadable())?;
    let graph = program.compile().graph.ok_or_else(unreadable)?;

    let prompting = Prompting::of(model).map(|prompting| prompting.for_publication());
    if let Some(prompting) = &prompting {
        prompting.write(folder)?;
        let is_language_model = matches!(head(model, &graph), Some(ModelKind::Causal { .. })) && !model.is_adapter();
        if is_language_model && let Some(modelfile) = ollama::modelfile(folder, prompting) {
            SavedFiles::put(folder, ollama::FILE, &modelfile)?;
        }
    }

    let mut run = Run::read("", dir.lines(METRICS), [""; 0]);
    run.history = dir.history();
    for reports in [&mut run.steps, &mut run.evals] {
        reports.retain(|report| model.iteration.is_none_or(|n| report.iteration <= n));
    }

    let label = model.label();
    let (score_columns, scores) = Score::table(&Vec::from_iter(dir.scores().into_iter().filter(|s| s.model == label)));
    let data = graph.data.iter().filter(|data| data.has_source());
    let data = data.map(|data| (data.name.clone(), without_credentials(crate::python_objects::portable(&data.path))));
    let params = manifest.param_texts();
    let mut settings = manifest.settings();
    settings.retain(|setting| !params.contains(setting));
    let base = base_checkpoint(&graph, &model.declared_name());

    let card = [
        metadata(model, &graph, &program.folder),
        introduction(base.as_deref(), &manifest.program.name, &label),
        prompting.map(|prompting| usage(model, &graph, folder, prompting)).unwrap_or_default(),
        metrics_table("Evaluations", &run, Phase::Evaluation),
        table("Benchmarks", &score_columns, scores.iter().map(|cells| cells.iter().map(|c| value(c)).collect())),
        metrics_table("Training", &run, Phase::Training),
        table("Params", &["name", "value"], params.into_iter().map(pair)),
        table("Data", &["name", "source"], data.map(pair)),
        table("Settings", &["name", "value"], settings.into_iter().map(pair)),
        format!("\n## Program\n\n{}\n", fenced("", &without_credentials(&program.text))),
    ];
    SavedFiles::put(folder, FILE, &card.concat())
}

/// Formats the title, and a sentence that names the base model and the program.
fn introduction(base: Option<&str>, program: &str, label: &str) -> String {
    let (title, origin) = match base {
        Some(base) => (format!("{} fine-tuned", short_name(base)), format!(" from the base model {}", code(base))),
        None => ("Model trained".into(), String::new()),
    };
    format!(
        "# {} with {}\n\nThis is the checkpoint of {}. It was trained{origin} with rlhf, using the program {} shown below.\n",
        literal(&title),
        literal(program),
        literal(label),
        code(program)
    )
}

/// Formats an example that prompts a model as the run did. `folder` has the model's files.
fn usage(model: &SavedModel, graph: &Graph, folder: &Path, prompting: Prompting) -> String {
    let lines = match head(model, graph) {
        Some(ModelKind::Scalar { per: Per::Response, .. }) => scoring_example(model, &prompting),
        Some(ModelKind::Causal { .. }) => generation_example(model, &prompting),
        _ => return String::new(),
    };
    let note = |caveat: &String| format!("\nNote: {}.\n", literal(&without_credentials(caveat)));
    let mut notes: String = prompting.caveats.iter().map(note).collect();
    if folder.join(ollama::FILE).exists() {
        notes +=
            "\nFor Ollama, run `ollama create NAME` in this directory. The `Modelfile` has the same prompt format.\n";
    }
    format!("\n## Usage\n\nThis prompts the model as its run did:\n\n{}{notes}", fenced("python", &lines.join("\n")))
}

fn generation_example(model: &SavedModel, prompting: &Prompting) -> Vec<String> {
    let class =
        if has_image_processor(&model.folder()) { "AutoModelForImageTextToText" } else { "AutoModelForCausalLM" };
    let mut lines = loading_lines(
        format!("from transformers import {class}, AutoTokenizer"),
        format!("{class}.from_pretrained(path)"),
    );
    if model.is_adapter() && model.folder().join(GENERATION).is_file() {
        lines[0] += ", GenerationConfig";
        lines.push(
            "# An adapter gets the end tokens and the sampling settings of its base, unless they are replaced.".into(),
        );
        lines.push("model.generation_config = GenerationConfig.from_pretrained(path)".into());
    }

    if prompting.is_plain {
        lines.push("\ninputs = tokenizer(\"Your prompt\", return_token_type_ids=False, return_tensors=\"pt\")".into());
    } else {
        let mut options = prompting.template_options.clone();
        options.insert("add_generation_prompt".into(), true.into());
        lines.extend(chat_lines(prompting, &[("user", "Your prompt")], &options));
    }

    let stop = match &prompting.stop[..] {
        [] => String::new(),
        stop => format!(", stop_strings={}, tokenizer=tokenizer", python(&json!(stop))),
    };
    lines.push(format!("output = model.generate(**inputs, do_sample=False, max_new_tokens=512{stop})"));
    lines.push("print(tokenizer.decode(output[0, inputs[\"input_ids\"].shape[1]:], skip_special_tokens=True))".into());
    lines
}

fn scoring_example(model: &SavedModel, prompting: &Prompting) -> Vec<String> {
    let mut lines = if model.is_adapter() {
        let imports = "from peft import AutoPeftModelForSequenceClassification\nfrom transformers import AutoTokenizer";
        let mut lines = loading_lines(
            imports.into(),
            "AutoPeftModelForSequenceClassification.from_pretrained(path, num_labels=1)".into(),
        );
        lines.push(
            "# An adapter gets the padding token of its base, which may also be the token that ends a text.".into(),
        );
        lines.push("model.config.pad_token_id = tokenizer.pad_token_id".into());
        lines
    } else {
        let class = "AutoModelForSequenceClassification";
        loading_lines(
            format!("from transformers import {class}, AutoTokenizer"),
            format!("{class}.from_pretrained(path)"),
        )
    };

    if prompting.is_plain {
        lines.push("\ntext = \"Your prompt\" + \" The response\" + tokenizer.eos_token".into());
        lines.push("inputs = tokenizer(text, return_token_type_ids=False, return_tensors=\"pt\")".into());
    } else {
        let turns = [("user", "Your prompt"), ("assistant", "The response")];
        lines.extend(chat_lines(prompting, &turns, &prompting.template_options));
    }
    lines.push("print(model(**inputs).logits[0, 0].item())".into());
    lines
}

/// The beginning of an example, which defines `tokenizer` and `model`.
fn loading_lines(imports: String, model: String) -> Vec<String> {
    vec![
        imports,
        "\npath = \".\"  # this model's directory, or its id on the Hub".into(),
        "tokenizer = AutoTokenizer.from_pretrained(path)".into(),
        format!("model = {model}"),
    ]
}

/// The lines that define `inputs` for the run's system messages and some `turns`, each a role and its text.
fn chat_lines(prompting: &Prompting, turns: &[(&str, &str)], options: &BTreeMap<String, Json>) -> [String; 3] {
    let turns = prompting.system.iter().map(|text| ("system", text.as_str())).chain(turns.iter().copied());
    let messages = turns.map(|(role, content)| json!({ "role": role, "content": content }));
    [
        format!("\nmessages = {}", python(&messages.collect())),
        format!("options = {}", python(&json!(options))),
        "inputs = tokenizer.apply_chat_template(messages, return_dict=True, return_tensors=\"pt\", **options)".into(),
    ]
}

/// Formats a value as a Python literal, without its secrets.
fn python(value: &Json) -> String {
    match value {
        Json::Null => "None".into(),
        Json::Bool(holds) => if *holds { "True" } else { "False" }.into(),
        Json::Number(number) => number.to_string(),
        Json::String(text) => json!(without_credentials(text)).to_string(),
        Json::Array(items) => format!("[{}]", Vec::from_iter(items.iter().map(python)).join(", ")),
        Json::Object(fields) => {
            let entries = fields.iter().map(|(key, value)| format!("{}: {}", json!(key), python(value)));
            format!("{{{}}}", Vec::from_iter(entries).join(", "))
        }
    }
}

/// Returns the kind of a saved model; for a frozen one, that of its origin.
fn head<'g>(model: &SavedModel, graph: &'g Graph) -> Option<&'g ModelKind> {
    let (id, _) = (0..).zip(&graph.models).find(|(_, declared)| declared.name == model.declared_name())?;
    Some(graph.head(ModelId(id)))
}

/// Formats the YAML front matter, with JSON values. The hub refuses a base model or a dataset that is a local path.
fn metadata(model: &SavedModel, graph: &Graph, folder: &Path) -> String {
    let on_hub = |name: &str, kind: RepoKind| {
        let repo = RepoId::parse(name, kind)?;
        let is_local = files::find(folder, name).is_some();
        if is_local { None } else { Some(repo.id) }
    };

    let model_name = model.declared_name();
    let datasets = graph.data.iter().filter(|data| data.format == DataFormat::Hf);
    let datasets = BTreeSet::from_iter(datasets.filter_map(|data| on_hub(&data.path, RepoKind::Dataset)));
    let library = if model.is_adapter() { "peft" } else { "transformers" };
    let task = match head(model, graph) {
        Some(ModelKind::Scalar { .. }) => "text-classification",
        _ if has_image_processor(&model.folder()) => "image-text-to-text",
        _ => "text-generation",
    };
    let base = base_checkpoint(graph, &model_name).and_then(|base| on_hub(&base, RepoKind::Model));

    let entries = [
        ("library_name", json!(library)),
        ("pipeline_tag", json!(task)),
        ("base_model", json!(base)),
        ("datasets", json!((!datasets.is_empty()).then_some(datasets))),
        ("tags", json!(["rlhf"])),
    ];
    let lines: String =
        entries.iter().filter(|(_, value)| !value.is_null()).map(|(key, value)| format!("{key}: {value}\n")).collect();
    format!("---\n{lines}---\n\n")
}

/// Tabulates the metrics of one phase at the start and at the end of training, the reward or accuracy first.
fn metrics_table(title: &str, run: &Run, phase: Phase) -> String {
    let rows = summaries(run, phase).into_iter();
    let rows = rows.map(|(name, summary)| vec![code(&name), summary.to_string(), summary.basis()]);
    table(title, &["metric", "first → last", "measured at"], rows)
}

/// Formats a name and its value as a table row.
fn pair((name, text): (String, String)) -> Vec<String> {
    vec![code(&name), value(&text)]
}

/// Formats a number, or a number with its error, as plain text, and anything else as code.
fn value(text: &str) -> String {
    if text.split(" ± ").all(|part| part.parse::<f64>().is_ok()) { text.into() } else { code(text) }
}

/// Escapes text for one line of Markdown.
fn literal(text: &str) -> String {
    let escape = |c: char| match c {
        '\n' | '\r' => " ".into(),
        c if "\\`*_[]<>&#~$:".contains(c) => format!("\\{c}"),
        c => c.to_string(),
    };
    text.chars().map(escape).collect()
}

/// Formats a section with a table whose cells are Markdown; nothing without rows.
fn table(title: &str, columns: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let cell = |text: &String| text.replace('|', "\\|");
    let line = |row: Vec<String>| format!("| {} |\n", Vec::from_iter(row.iter().map(cell)).join(" | "));
    let body: String = rows.into_iter().map(line).collect();
    if body.is_empty() {
        return body;
    }
    let head = columns.join(" | ");
    let rule = "|---".repeat(columns.len());
    format!("\n## {title}\n\n| {head} |\n{rule}|\n{body}")
}

/// Returns a fence longer than any run of backticks in a text.
fn ticks(text: &str, min_length: usize) -> String {
    let longer = text.split(|c| c != '`').map(|run| run.len() + 1);
    "`".repeat(longer.fold(min_length, usize::max))
}

/// Formats text as inline code, on one line.
fn code(text: &str) -> String {
    let ticks = ticks(text, 1);
    let text = text.replace(['\n', '\r'], " ");
    match ticks.len() {
        _ if text.is_empty() => text,
        1 => format!("`{text}`"),
        _ => format!("{ticks} {text} {ticks}"),
    }
}

/// Formats a code block.
fn fenced(language: &str, text: &str) -> String {
    let text = text.trim_end();
    let fence = ticks(text, 3);
    format!("{fence}{language}\n{text}\n{fence}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn introduction_names_the_base_model_and_the_program() {
        let title = |base, program| {
            let text = introduction(Some(base), program, "policy after iteration 30");
            text.lines().next().unwrap_or_default().to_string()
        };
        assert_eq!(title("Qwen/Qwen3-8B", "dr_grpo"), "# Qwen3-8B fine-tuned with dr\\_grpo");
        assert_eq!(title("runs/sft-1/policy/", "<b>\n"), "# sft-1/policy fine-tuned with \\<b\\> ");
    }

    #[test]
    fn table_cell_formats_numbers_as_plain_text() {
        let cells = ["4e-6", "0.2500 ± 0.1250", "sums.jsonl", ""].map(value);
        assert_eq!(cells, ["4e-6", "0.2500 ± 0.1250", "`sums.jsonl`", ""]);
    }

    #[test]
    fn tables_and_code_blocks_escape_markdown_delimiters() {
        let drawn = table("T", &["a"], [vec![value("x | `y`\n<b>")]]);
        assert!(drawn.ends_with("| `` x \\| `y` <b> `` |\n"), "{drawn}");
        assert_eq!(
            fenced("", &without_credentials("a = \"```\" + \"http://me:pw@host/x?key=1\"\n")),
            "````\na = \"```\" + \"http://host/x\"\n````\n"
        );
    }
}
