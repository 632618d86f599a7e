//! Wrong programs whose mistake is in the data they name: each has one message, and on its line.
//!
//! The programs and their small files are in `tests/wrong/data/`; a line that ends in
//! `// expect: D301` is where the message begins.

#[allow(dead_code)] // not every test reads all of it
use std::path::{Path, PathBuf};

use rlhf_test_support::Scene;
use serde_json::Value;

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/wrong/data")
}

/// The programs by name, with the line and the code that each expects.
fn programs() -> Vec<(String, Vec<(usize, String)>)> {
    let entries = std::fs::read_dir(folder()).expect("the corpus is there");
    let mut paths: Vec<PathBuf> = entries.map(|e| e.expect("an entry").path()).collect();
    paths.retain(|p| p.extension().is_some_and(|e| e == "rlhf"));
    paths.sort();
    assert!(paths.len() >= 8, "the programs are found");
    let expected = |path: &PathBuf| {
        let text = std::fs::read_to_string(path).expect("programs are text");
        let lines = text.lines().enumerate();
        let marked = lines.filter_map(|(i, l)| Some((i + 1, l.split_once("// expect: ")?.1.into())));
        let name = path.file_name().expect("a file has a name");
        (name.to_string_lossy().into_owned(), marked.collect())
    };
    paths.iter().map(expected).collect()
}

/// A folder with a copy of the corpus.
fn scene() -> Scene {
    let scene = Scene::scripted();
    let template = "{% for m in messages %}<{{ m.role }}>{{ m.content }}{% endfor %}\
                    {% if add_generation_prompt %}<assistant>{% endif %}";
    scene.write("model/chat_template.jinja", template);
    for entry in std::fs::read_dir(folder()).expect("the corpus is there") {
        let path = entry.expect("an entry").path();
        let name = path.file_name().expect("a file has a name").to_string_lossy();
        let text = std::fs::read_to_string(&path).expect("small text files");
        scene.write(&name, &text);
    }
    scene
}

#[test]
fn data_mistakes_each_give_exactly_the_expected_diagnostic() {
    let scene = scene();
    for (name, expected) in programs() {
        let ran = scene.rlhf(&["check", &name, "--scripts", "--format", "json"]);
        let diagnostics: Vec<Value> =
            ran.out.lines().map(|l| serde_json::from_str(l).expect("one JSON object per line")).collect();
        let reported: Vec<(usize, String)> = diagnostics
            .iter()
            .filter(|diagnostic| diagnostic["level"] != "hint")
            .map(|diagnostic| {
                let line = diagnostic["line"].as_u64().unwrap_or_default();
                let code = diagnostic["code"].as_str().unwrap_or_default();
                (line as usize, code.to_string())
            })
            .collect();
        assert_eq!(reported, expected, "{name}: {}", ran.out);
        assert_eq!(ran.code, 1, "{name}");
    }
}

#[test]
fn data_diagnostics_fit_on_one_line() {
    let scene = scene();
    for (name, _) in programs() {
        let ran = scene.rlhf(&["check", &name, "--scripts", "--format", "json"]);
        for line in ran.out.lines() {
            let diagnostic: Value = serde_json::from_str(line).expect("one JSON object per line");
            let message = diagnostic["message"].as_str().unwrap_or_default();
            assert!(message.chars().count() <= 100, "{name}: {message}");
        }
    }
}
