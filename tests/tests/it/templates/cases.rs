//! The conversations of `tests/reference/conversation_cases.py`, and how texts are compared with its renderings.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use regex::Regex;
use rlhf_test_support::{root, variable};
use rlhf_text::{Conversation, Message, Tokenizer, big_integers, pattern};
use serde::Deserialize;
use serde_json::{Map, Value};
use tempfile::TempDir;

pub struct Template {
    pub name: String,
    pub folder: PathBuf,
    pub tokens: Tokenizer,
    pub cases: Vec<Case>,
}

/// A conversation with transformers' renderings, which are none where the template refuses.
#[derive(Deserialize)]
pub struct Case {
    pub shape: String,
    pub messages: Vec<Message>,
    pub variables: Map<String, Value>,
    pub whole: Option<String>,
    /// The text of the assistant mask, if the template has one.
    pub trained: Option<String>,
    pub continued: Option<String>,
    pub turns: Vec<Option<SampledTurn>>,
}

/// An assistant message as a model would write it.
#[derive(Deserialize)]
pub struct SampledTurn {
    pub index: usize,
    pub prompt: String,
    pub text: String,
}

/// The templates of a folder, by name. Their files last as long as the directory.
pub fn templates(folder: &Path) -> (TempDir, Vec<Template>) {
    let out = tempfile::tempdir().unwrap();
    let script = root().join("tests/reference/conversation_cases.py");
    assert!(Command::new(variable("RLHF_PYTHON")).args([&script, folder, out.path()]).status().unwrap().success());

    let read = |entry: std::fs::DirEntry| {
        let name = entry.file_name().into_string().unwrap();
        let cases = std::fs::read_to_string(entry.path().join("conversations.json")).unwrap();
        let cases = serde_json::from_str(&big_integers::wrap(&cases)).unwrap();
        Template { tokens: Tokenizer::load(&entry.path()).expect(&name), name, folder: entry.path(), cases }
    };
    let mut templates = Vec::from_iter(out.path().read_dir().unwrap().flatten().map(read));
    templates.sort_by(|a, b| a.name.cmp(&b.name));
    (out, templates)
}

impl Case {
    pub fn chat(&self, messages: &[Message]) -> Conversation {
        Conversation::new(messages).with_variables(self.variables.clone())
    }

    /// Whether a template passes although this is refused: it has no system message or no second call in transformers either, or it
    /// drops a second system message or rewrites the beginning for it.
    pub fn may_be_refused(&self) -> bool {
        let Some(whole) = &self.whole else {
            return self.shape.contains(['s', 'd']);
        };
        if self.shape != "uasua" {
            return false;
        }

        let before =
            |text: &str, message: usize| Some(undated(text.split_once(&self.messages[message].text()[..8])?.0));
        let drops_system_message = before(whole, 2).is_none();
        drops_system_message || self.turns[0].as_ref().is_none_or(|first| before(&first.prompt, 0) != before(whole, 0))
    }

    pub fn has_tools(&self) -> bool {
        self.variables.contains_key("tools")
    }
}

/// A text without what differs by design in earlier turns: thoughts with the white space around them, the kind of end token, and the
/// ids of calls.
pub fn outline(text: &str) -> String {
    static THOUGHT: LazyLock<Regex> = LazyLock::new(|| {
        let analysis = r"<\|start\|>assistant<\|channel\|>analysis<\|message\|>[^<]*<\|end\|>";
        let tagged = r"\s*(thought\d{4}|</?think>|<\|channel>thought|<channel\|>)\s*";
        let space_before_answer =
            r"\s+(?<kept>answer\d{4}|<tool_call>|<\|tool_call>|<｜tool▁call▁begin｜>|<function=|\[TOOL_CALLS|\{.name)";
        // DeepSeek-R1's template drops the generation prompt before a second turn with calls.
        let second_call = r"<｜(tool▁outputs▁end|Assistant)｜>[^｜]*(?<call><｜tool▁call▁begin｜>)";
        pattern(&[analysis, tagged, space_before_answer, second_call, r"c(all|000)\d{5}"].join("|"))
    });
    static END: LazyLock<Regex> = LazyLock::new(|| pattern(r"</s>|<\|(return|end|im_end)\|>"));

    // GLM ends a turn with the token of the user, whoever speaks next.
    let text = undated(text).replace("<|user|><|system|>", "<|system|>");
    let without_thoughts = THOUGHT.replace_all(&text, "$kept$call");
    END.replace_all(&without_thoughts, "¶").into()
}

/// Replaces dates with a placeholder, since midnight may pass between two renderings.
pub fn undated(text: &str) -> String {
    static DATE: LazyLock<Regex> =
        LazyLock::new(|| pattern(r"\b[0-9]{2} [A-Za-z]+ [0-9]{4}|[0-9]{4}-[0-9]{2}-[0-9]{2}"));
    DATE.replace_all(text, "DATE").into()
}

/// The words that mark the texts of a conversation, sorted.
pub fn words(text: &str) -> Vec<&str> {
    static WORD: LazyLock<Regex> = LazyLock::new(|| pattern(r"(system|user|answer|thought|argument|result)[0-9]{4}"));
    let mut markers = Vec::from_iter(WORD.find_iter(text).map(|word| word.as_str()));
    markers.sort_unstable();
    markers
}
