//! Episodes of gpt-oss with tools, against openai-harmony.

use std::process::Command;

use rlhf_test_support::{root, variable};
use serde_json::json;

use super::runs::program;
use super::scripted::ScriptedModel;

#[test]
fn slow_episodes_with_tools_have_the_tokens_and_the_messages_of_openai_harmony() {
    let folder = tempfile::tempdir().unwrap();
    let mut vocabulary = Command::new(root().join(".cache/vocabulary/bin/python"));
    assert!(vocabulary.arg(root().join("tests/reference/o200k.py")).arg(folder.path()).status().unwrap().success());
    let reference = |words: &[&str]| {
        let mut python = Command::new(variable("RLHF_LONG_PYTHON"));
        python.env("TIKTOKEN_ENCODINGS_BASE", folder.path());
        python.arg(root().join("tests/reference/harmony.py")).args(words).arg(folder.path());
        assert!(python.status().unwrap().success());
    };
    reference(&["write", &format!("{}/gptoss.jinja", variable("RLHF_TEMPLATES"))]);

    let model = ScriptedModel::new(folder.path());
    model.scene.write("rows.jsonl", &model.scene.read("model/rows.jsonl"));
    let turns: Vec<String> = serde_json::from_str(&model.scene.read("model/turns.json")).unwrap();
    let run = model.run(&program("Shelves"), &[&turns[..], &turns].concat());
    assert_eq!((run.ran.code, run.prompts.len()), (0, 6), "{}", run.ran.err);

    std::fs::write(folder.path().join("prompts.json"), json!(run.prompts).to_string()).unwrap();
    reference(&["check"]);

    let received = model.scene.lines("got.jsonl");
    assert_eq!(
        [&received[1]["reasoning"], &received[1]["content"], &received[2]["content"]],
        ["Then B.", "Still looking.", "On shelf B."]
    );
    assert_eq!(
        received[1]["tool_calls"][0]["function"]["arguments"],
        r#"{"shelf": "B", "number": 10000000000000000000001}"#
    );
}
