//! Rules about the code itself: dependencies between crates, the length of files, and where certain APIs may be used.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use rlhf_lang::diag::Code;
use rlhf_lang::lint::RULES;
use rlhf_test_support::root;
use serde_json::Value;

/// The workspace crates that each crate may depend on directly.
const IMPORTS: &[(&str, &[&str])] = &[
    ("rlhf-stdlib", &[]),
    ("rlhf-shipped", &[]),
    ("rlhf-test-support", &[]),
    ("rlhf-emulator", &[]),
    ("rlhf-graph", &[]),
    ("rlhf-lang", &["rlhf-graph", "rlhf-stdlib"]),
    ("rlhf-checkpoint", &[]),
    ("rlhf-kernels", &["rlhf-checkpoint"]),
    ("rlhf-comm", &[]),
    ("rlhf-http", &[]),
    ("rlhf-base", &["rlhf-graph"]),
    ("rlhf-image", &["rlhf-graph", "rlhf-checkpoint", "rlhf-base"]),
    ("rlhf-text", &["rlhf-graph", "rlhf-checkpoint", "rlhf-base", "rlhf-image"]),
    ("rlhf-data", &["rlhf-graph", "rlhf-base", "rlhf-image", "rlhf-text"]),
    ("rlhf-workers", &["rlhf-graph", "rlhf-stdlib", "rlhf-base", "rlhf-http", "rlhf-image", "rlhf-text"]),
    ("rlhf-formats", &["rlhf-graph"]),
    ("rlhf-plan", &["rlhf-graph", "rlhf-checkpoint", "rlhf-formats"]),
    ("rlhf-reports", &["rlhf-graph", "rlhf-formats", "rlhf-plan"]),
    (
        "rlhf-model",
        &["rlhf-graph", "rlhf-checkpoint", "rlhf-plan", "rlhf-kernels", "rlhf-comm", "rlhf-base", "rlhf-image"],
    ),
    (
        "rlhf-runtime",
        &[
            "rlhf-model",
            "rlhf-graph",
            "rlhf-checkpoint",
            "rlhf-formats",
            "rlhf-plan",
            "rlhf-kernels",
            "rlhf-comm",
            "rlhf-base",
            "rlhf-image",
            "rlhf-text",
            "rlhf-data",
            "rlhf-workers",
        ],
    ),
    ("rlhf-hub", &["rlhf-graph", "rlhf-checkpoint", "rlhf-base", "rlhf-http", "rlhf-data"]),
    (
        "rlhf-check",
        &[
            "rlhf-lang",
            "rlhf-checkpoint",
            "rlhf-formats",
            "rlhf-plan",
            "rlhf-base",
            "rlhf-image",
            "rlhf-text",
            "rlhf-data",
            "rlhf-workers",
            "rlhf-hub",
        ],
    ),
    (
        "rlhf-driver",
        &[
            "rlhf-lang",
            "rlhf-shipped",
            "rlhf-stdlib",
            "rlhf-checkpoint",
            "rlhf-formats",
            "rlhf-plan",
            "rlhf-reports",
            "rlhf-base",
            "rlhf-text",
            "rlhf-data",
            "rlhf-workers",
            "rlhf-hub",
            "rlhf-check",
        ],
    ),
    ("rlhf-lsp", &["rlhf-lang", "rlhf-driver"]),
    (
        "rlhf",
        &[
            "rlhf-lang",
            "rlhf-checkpoint",
            "rlhf-formats",
            "rlhf-plan",
            "rlhf-reports",
            "rlhf-hub",
            "rlhf-driver",
            "rlhf-lsp",
            "rlhf-shipped",
            "rlhf-stdlib",
            "rlhf-base",
            "rlhf-text",
            "rlhf-data",
            "rlhf-workers",
        ],
    ),
];

/// Packages that a crate must not depend on, even transitively.
const FORBIDDEN: [(&str, &[&str]); 9] = [
    ("rlhf-test-support", &["tch", "torch-sys", "cudarc"]),
    ("rlhf-lang", &["tch", "torch-sys", "clap", "notify", "miette", "cudarc", "ureq", "tokio"]),
    ("rlhf-plan", &["tch", "torch-sys", "clap", "notify", "miette", "cudarc", "ureq", "tokio"]),
    ("rlhf-data", &["tch", "torch-sys", "cudarc", "clap", "notify", "miette", "ureq"]),
    ("rlhf-workers", &["tch", "torch-sys", "cudarc", "clap", "notify", "miette", "parquet"]),
    ("rlhf-checkpoint", &["tch", "torch-sys", "cudarc"]),
    ("rlhf-lsp", &["tch", "torch-sys", "cudarc"]),
    ("rlhf", &["tch", "torch-sys", "cudarc"]),
    ("rlhf-runtime", &["clap", "miette", "indicatif", "notify"]),
];

fn host() -> String {
    let output = Command::new("rustc").arg("-vV").output();
    let output = output.expect("rustc is there: it built this test");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let line = text.lines().find_map(|l| l.strip_prefix("host: "));
    line.expect("rustc names its host").to_string()
}

/// Dependencies by package name; dev-dependencies are left out.
fn dependencies() -> BTreeMap<String, BTreeSet<String>> {
    let host = host();
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--offline", "--locked"])
        // What other platforms need was never fetched.
        .args(["--filter-platform", &host])
        .current_dir(root())
        .output()
        .expect("cargo is there: it runs this test");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let metadata: Value = serde_json::from_slice(&output.stdout).expect("cargo writes JSON");
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_string();
    let names: BTreeMap<String, String> =
        list(&metadata["packages"]).iter().map(|p| (text(&p["id"]), text(&p["name"]))).collect();

    let mut graph: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for node in list(&metadata["resolve"]["nodes"]) {
        let direct = graph.entry(names[&text(&node["id"])].clone()).or_default();
        for dependency in list(&node["deps"]) {
            let kinds = list(&dependency["dep_kinds"]);
            if kinds.iter().any(|kind| kind["kind"] != "dev") {
                direct.insert(names[&text(&dependency["pkg"])].clone());
            }
        }
    }
    graph
}

fn reachable(graph: &BTreeMap<String, BTreeSet<String>>, from: &str) -> BTreeSet<String> {
    let mut seen = BTreeSet::new();
    let mut pending = vec![from.to_string()];
    while let Some(package) = pending.pop() {
        for next in graph.get(&package).into_iter().flatten() {
            if seen.insert(next.clone()) {
                pending.push(next.clone());
            }
        }
    }
    seen
}

#[test]
fn crate_dependencies_follow_the_import_table() {
    let graph = dependencies();
    for (package, allowed) in IMPORTS.iter().copied() {
        let violations: Vec<&String> = graph[package]
            .iter()
            .filter(|dependency| IMPORTS.iter().any(|(name, _)| name == dependency))
            .filter(|dependency| !allowed.contains(&dependency.as_str()))
            .collect();
        assert!(violations.is_empty(), "{package} may not depend on {violations:?}");
    }

    for (package, forbidden) in FORBIDDEN {
        let seen = reachable(&graph, package);
        let violations: Vec<&&str> = forbidden.iter().filter(|dependency| seen.contains(**dependency)).collect();
        assert!(violations.is_empty(), "{package} must not see {violations:?}");
    }
    assert!(graph["rlhf-stdlib"].is_empty(), "the standard library is text alone");
}

#[test]
fn terminal_libraries_are_used_only_by_the_cli() {
    let graph = dependencies();
    for (package, _) in IMPORTS.iter().filter(|(package, _)| *package != "rlhf") {
        let seen = reachable(&graph, package);
        let violations = ["clap", "indicatif", "miette"].map(|name| seen.get(name));
        assert_eq!(violations, [None; 3], "{package}");
    }
    assert!(!reachable(&graph, "rlhf-driver").contains("signal-hook"));
}

#[test]
fn library_prints_nothing_reads_no_arguments_and_never_exits() {
    let words = ["print!", "println!", "io::stdout", "io::stderr", "env::args", "process::exit"];
    for folder in ["hub", "check", "driver"] {
        let violations = find_uses(&format!("interpreter/{folder}/src"), &words);
        assert!(violations.is_empty(), "{violations:#?}");
    }
}

/// Every Rust file of the workspace with its text, by path from the root.
fn sources() -> Vec<(String, String)> {
    let mut files = vec![];
    for folder in ["lang", "stdlib", "kernels", "interpreter", "tests", "bench"] {
        collect(&root().join(folder), &mut files);
    }
    assert!(files.len() > 20, "the sources are found");
    files.sort();
    files
}

fn collect(folder: &Path, files: &mut Vec<(String, String)>) {
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        let path = entry.path();
        let name = entry.file_name();
        if path.is_dir() && name != "target" {
            collect(&path, files);
        } else if path.extension().is_some_and(|e| e == "rs") {
            let text = std::fs::read_to_string(&path).expect("sources are text");
            let shown = path.strip_prefix(root()).unwrap_or(&path);
            files.push((shown.display().to_string(), text));
        }
    }
}

/// The lines of code under `folder` that contain one of `words`, as `path:line: word`.
pub fn find_uses(folder: &str, words: &[&str]) -> Vec<String> {
    let sources = sources();
    let files = sources.iter().filter(|(path, _)| path.starts_with(folder));
    assert!(files.clone().next().is_some(), "{folder} has no sources");
    files
        .flat_map(|(path, text)| {
            let code = text.lines().enumerate().filter(|(_, l)| !is_comment(l));
            code.filter_map(|(number, line)| {
                let word = words.iter().find(|word| line.contains(**word))?;
                Some(format!("{path}:{}: {word}", number + 1))
            })
            .collect::<Vec<_>>()
        })
        .collect()
}

fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with("//")
}

#[test]
fn no_file_is_longer_than_1000_lines() {
    let sources = sources();
    let long: Vec<String> = sources
        .iter()
        .filter(|(_, text)| text.lines().count() > 1000)
        .map(|(path, text)| format!("{path}: {} lines", text.lines().count()))
        .collect();
    assert!(long.is_empty(), "{long:#?}");
}

#[test]
fn every_module_has_a_doc_comment() {
    let sources = sources();
    let undocumented: Vec<&String> =
        sources.iter().filter(|(_, text)| !text.starts_with("//!")).map(|(path, _)| path).collect();
    assert!(undocumented.is_empty(), "{undocumented:#?}");
}

#[test]
fn crates_without_a_unit_test_build_have_no_unit_tests() {
    let mut crates = vec![];
    for (path, _) in sources() {
        let Some(folder) = path.strip_suffix("/src/lib.rs") else { continue };
        let manifest = std::fs::read_to_string(root().join(folder).join("Cargo.toml")).expect("a crate has a manifest");
        let after_header = manifest.lines().skip_while(|line| *line != "[lib]").skip(1);
        if after_header.take_while(|line| !line.starts_with('[')).any(|line| line.starts_with("test = false")) {
            crates.push(folder.to_string());
        }
    }
    assert!(crates.iter().any(|folder| folder == "lang"), "the crates are found");

    for folder in crates {
        let violations = find_uses(&format!("{folder}/src/"), &["#[test]", "#[cfg(test)]"]);
        assert!(
            violations.is_empty(),
            "{folder} has `test = false`, so these would never run; move them to {folder}/tests/it/: {violations:#?}"
        );
    }
}

#[test]
fn pure_crates_do_no_io() {
    let words =
        ["std::fs", "std::env", "std::net", "std::time", "std::thread", "std::process", "println!", "eprintln!"];
    for folder in
        ["lang/src", "lang/graph/src", "interpreter/formats/src", "interpreter/plan/src", "interpreter/reports/src"]
    {
        let violations = find_uses(folder, &words);
        assert!(violations.is_empty(), "{violations:#?}");
    }
}

#[test]
fn executors_do_not_depend_on_model_families() {
    let words = ["family", "families", "names::", "model_type"];
    let violations = find_uses("interpreter/model/src/executors", &words);
    assert!(violations.is_empty(), "{violations:#?}");
}

const CHECKPOINT: &str = "interpreter/checkpoint/src/";
const MODEL: &str = "interpreter/model/src/";
const RUNTIME: &str = "interpreter/runtime/src/";

/// The runtime's folders and top-level files, from the bottom up. Each imports only from lines above its own.
/// The first line is re-exported from `rlhf-model`.
const RUNTIME_LAYERS: [&[&str]; 13] = [
    &["batch", "counts", "fault", "generate", "model", "sizes"],
    &["device", "events", "stop", "value"],
    &["data", "watchdog"],
    &["expr"],
    &["chat", "eval", "frame", "setup"],
    &["inspect", "ranks"],
    &["timeline"],
    &["doctor", "profile", "save", "train"],
    &["rollout"],
    &["guards"],
    &["interpret"],
    &["executable"],
    &["bin", "lib"],
];

/// The folders and top-level files of `checkpoint`, in the same form.
const CHECKPOINT_LAYERS: [&[&str]; 13] = [
    &["error", "files", "names", "norm"],
    &["fields", "header"],
    &["generation", "quantization", "vision"],
    &["composite"],
    &["config"],
    &["shard"],
    &["layers"],
    &["families"],
    &["architecture", "targets"],
    &["parameters", "parse"],
    &["bitsandbytes"],
    &["adapter"],
    &["continuation", "lib"],
];

/// The top-level modules that code names by `crate::`, also within `crate::{…}`.
fn imported_modules(text: &str) -> BTreeSet<String> {
    let code: String = text.lines().filter(|line| !is_comment(line)).collect();
    let mut modules = BTreeSet::new();
    for path in code.split("crate::").skip(1) {
        let paths = match path.strip_prefix('{') {
            Some(group) => group.split(';').next().unwrap_or(group).split(',').collect(),
            None => vec![path],
        };
        modules.extend(paths.into_iter().map(first_word).filter(|name| !name.is_empty()).map(String::from));
    }
    modules
}

fn first_word(text: &str) -> &str {
    let mut words = text.trim().split(|c: char| !c.is_alphanumeric() && c != '_');
    words.next().unwrap_or_default()
}

/// The module that a name at a crate's root comes from: the one in its `pub use` in `lib`, else the name itself.
fn defining_module<'a>(lib: &'a str, name: &'a str) -> &'a str {
    let mut exports = lib.split("\npub use ").skip(1).filter_map(|rest| rest.split(';').next()?.split_once("::"));
    let export = exports.find(|(_, names)| names.split(['{', ',']).any(|item| first_word(item) == name));
    export.map_or(name, |(module, _)| module)
}

/// The imports in `folder`, a crate's `src/`, that are not from a lower one of `layers`.
fn upward_imports(folder: &str, layers: &[&[&str]]) -> Vec<String> {
    let layer = |module: &str| layers.iter().position(|layer| layer.contains(&module));
    let lib = std::fs::read_to_string(root().join(folder).join("lib.rs")).expect("the crate is a library");

    let mut violations = vec![];
    for (path, text) in sources() {
        let Some(importer) = path.strip_prefix(folder).map(first_word) else {
            continue;
        };
        assert!(layer(importer).is_some(), "`{importer}` needs a place in the layers of {folder}");
        let names = imported_modules(&text);
        let imported = names.iter().map(|name| defining_module(&lib, name));
        let upward = imported.filter(|other| *other != importer && layer(other) >= layer(importer));
        violations.extend(upward.map(|other| format!("{path} imports {other}")));
    }
    violations
}

#[test]
fn runtime_modules_import_only_lower_layers() {
    let violations = upward_imports(RUNTIME, &RUNTIME_LAYERS);
    assert!(violations.is_empty(), "{violations:#?}");
}

#[test]
fn checkpoint_modules_import_only_lower_layers() {
    // A `Config` holds a family's `CustomBlock`, which describes itself with the builder of `layers`.
    let exception = format!("{CHECKPOINT}config/mod.rs imports layers");
    assert_eq!(upward_imports(CHECKPOINT, &CHECKPOINT_LAYERS), [exception]);
}

#[test]
fn runtime_type_names_are_unique() {
    let mut files: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (path, text) in sources().iter().filter(|(path, _)| path.starts_with(RUNTIME) || path.starts_with(MODEL)) {
        // Associated types and the types of unit tests are indented.
        for line in text.lines().filter(|line| !line.starts_with(' ')) {
            let mut words = line.split(' ').skip_while(|word| word.starts_with("pub"));
            if let (Some("struct" | "enum" | "trait" | "type"), Some(name)) = (words.next(), words.next()) {
                files.entry(first_word(name).into()).or_default().push(path.clone());
            }
        }
    }
    assert!(files.contains_key("Frame"), "the types are found");
    files.retain(|_, files| files.len() > 1);
    assert!(files.is_empty(), "{files:#?}");
}

#[test]
fn model_crate_does_not_depend_on_programs_or_estimates() {
    let mut violations = find_uses(MODEL, &["rlhf_graph", "rlhf_plan::estimate"]);
    // A fault is a diagnostic, a program declares some settings, and the planner's sizes are the defaults.
    violations.retain(|place| {
        !["fault.rs", "declared.rs", "sizes.rs", "generate/mod.rs"]
            .iter()
            .any(|file| place[MODEL.len()..].starts_with(file))
    });
    assert!(violations.is_empty(), "{violations:#?}");
}

#[test]
fn unsafe_code_is_confined_to_kernels_and_comm() {
    // Split, so that this line is not found.
    let word = concat!("un", "safe");
    let forms = [format!("{word} {{"), format!("{word} fn"), format!("{word} impl"), format!("{word} extern")];
    let forms: Vec<&str> = forms.iter().map(String::as_str).collect();
    for folder in ["lang", "stdlib", "interpreter", "tests"] {
        let mut violations = find_uses(folder, &forms);
        violations.retain(|place| !place.starts_with("interpreter/comm/"));
        assert!(violations.is_empty(), "{violations:#?}");
    }
}

#[test]
fn codes_are_each_reported_and_have_a_page() {
    let texts = Vec::from_iter(Code::ALL.iter().map(|code| code.as_str()));
    let with_page = Vec::from_iter(RULES.iter().map(|rule| rule.code));
    assert_eq!(texts, with_page, "each `Code` needs a page and a line in `rules!` of lang/src/lint/mod.rs");

    let mut sources = sources();
    sources.retain(|(path, _)| path.contains("/src/") && !path.ends_with("diag/code.rs"));
    let uses = sources.iter().flat_map(|(_, text)| text.split("Code::").skip(1));
    let reported = Vec::from_iter(uses.filter_map(|rest| rest.split(|c: char| !c.is_alphanumeric()).next()));
    for (code, rule) in Code::ALL.iter().zip(RULES) {
        let variant = format!("{code:?}");
        assert_eq!(variant.to_lowercase(), rule.name().replace('-', ""), "{code} has the name of its page");
        assert!(reported.contains(&variant.as_str()), "nothing reports {code}");
    }

    // The constructors of `Diagnostic` also take a code as text.
    for (path, text) in &sources {
        for literal in codes(text) {
            assert!(Code::parse(&literal).is_some(), "{path}: {literal} is not in lang/graph/src/diag/code.rs");
        }
    }
}

/// String literals that are codes: a letter of the six kinds and three digits.
fn codes(text: &str) -> Vec<String> {
    let literals = text.split('"');
    literals
        .filter(|word| {
            word.len() == 4
                && word.starts_with(['E', 'L', 'M', 'D', 'P', 'R'])
                && word[1..].bytes().all(|b| b.is_ascii_digit())
        })
        .map(String::from)
        .collect()
}

#[test]
fn rank_programs_do_not_depend_on_estimates() {
    let mut violations = find_uses("interpreter/plan/src", &["estimate::"]);
    // An event of `job.rs` carries what `rlhf profile` measured.
    violations.retain(|place| !place.contains("/estimate/") && !place.contains("/job.rs"));
    assert!(violations.is_empty(), "{violations:#?}");
}
