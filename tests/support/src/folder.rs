//! A temporary project folder, for the tests of `check` and of `driver`.

use std::path::{Path, PathBuf};

/// The chat template of `model/`.
pub const TEMPLATE: &str = "{%- for message in messages -%}\
     {{- '<|start|>' + message['role'] + '\\n' + message['content'] + '<|end|>\\n' -}}\
     {%- endfor -%}\
     {%- if add_generation_prompt -%}{{- '<|start|>assistant\\n' -}}{%- endif -%}";

/// A folder with `model/`, a small tokenizer and a chat template; `base/`, the same without a template;
/// and `other/`, another vocabulary.
pub struct Folder(tempfile::TempDir);

impl Default for Folder {
    fn default() -> Self {
        Folder::new()
    }
}

impl Folder {
    pub fn new() -> Folder {
        let folder = Folder(tempfile::tempdir().expect("a temporary directory"));
        let small = crate::root().join("interpreter/text/tests/fixtures/tokenizer");
        for model in ["model", "base", "other"] {
            for file in ["tokenizer.json", "tokenizer_config.json"] {
                let text = std::fs::read_to_string(small.join(file)).expect("a fixture");
                let text = match model {
                    "other" => text.replace("<|none|>", "<|nothing|>"),
                    _ => text,
                };
                folder.write(&format!("{model}/{file}"), &text);
            }
            folder.write(&format!("{model}/generation_config.json"), "{\"eos_token_id\": 2}");
        }
        folder.write("model/chat_template.jinja", TEMPLATE);
        folder
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    pub fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.path().join(name);
        let parent = path.parent().expect("a path in the folder");
        std::fs::create_dir_all(parent).expect("a folder");
        std::fs::write(&path, text).expect("a small file");
        path
    }
}
