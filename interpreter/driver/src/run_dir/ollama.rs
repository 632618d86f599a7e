//! The `Modelfile` with which Ollama prompts and samples a saved model as its run did.
//!
//! Ollama does not run a model's Jinja template. It takes the most similar of its own templates, or else sends the bare prompt.
//! So the Modelfile has a Go template, which is derived from what the real template writes around placeholder messages.
//!
//! The Modelfile also makes the run's system message the default, and has its stop strings and sampling settings.

use std::path::Path;

use rlhf_base::untrusted;
use rlhf_checkpoint::files;
use rlhf_text::{Conversation, Message, Tokenizer, Turn};
use serde_json::{Value as Json, json};

use super::prompting::Prompting;

pub const FILE: &str = "Modelfile";

/// The content of every placeholder message. No template contains or changes it.
const PLACEHOLDER: &str = "qzjxmessageqzjx";

/// The texts that a chat template writes around the contents of messages.
struct Frame {
    /// The text before the first question if the user gives no system message.
    opening: String,
    /// The texts before and after a user's system message, if the template takes one.
    around_system: Option<[String; 2]>,
    /// The texts before and after an earlier answer.
    around_answer: [String; 2],
    /// The text after the last question.
    closing: String,
}

/// The Modelfile of the model in `folder`; `None` if its prompts cannot be written as a template.
pub fn modelfile(folder: &Path, prompting: &Prompting) -> Option<String> {
    let tokenizer = Tokenizer::load(folder).ok()?;
    let read = |name: &str| serde_json::from_str::<Json>(&untrusted::read(&folder.join(name)).ok()?).ok();

    // Ollama adds the start token by itself only if the tokenizer's configuration asks for it.
    let start = tokenizer.bos().and_then(|id| tokenizer.text_of(id)).unwrap_or_default();
    let adds_start = read("tokenizer_config.json").is_some_and(|config| config["add_bos_token"] == true);
    let beginning = |text: &str| literal(text.strip_prefix(&start).filter(|_| adds_start).unwrap_or(text));

    let template = if prompting.is_plain {
        let has_start = tokenizer.encode(PLACEHOLDER, true).ok()?.first().copied() == tokenizer.bos();
        beginning(if has_start { &start } else { "" }) + "{{ .Prompt }}"
    } else {
        Frame::of(&tokenizer, prompting)?.template(beginning)
    };

    let mut lines = vec!["FROM .".into(), format!("TEMPLATE \"\"\"{template}\"\"\"")];
    let end_tokens = tokenizer.eos().iter().filter_map(|id| tokenizer.text_of(*id));
    for stop in end_tokens.chain(prompting.stop.iter().cloned()) {
        // A Modelfile has no way to escape its own delimiter.
        lines.push(if stop.contains("\"\"\"") {
            format!("# Pass this stop string with each request: {}", json!(stop))
        } else {
            format!("PARAMETER stop \"\"\"{stop}\"\"\"")
        });
    }
    let settings = sampling(&read(files::GENERATION).unwrap_or_default());
    lines.extend(settings.iter().map(|(name, value)| format!("PARAMETER {name} {value}")));
    Some(lines.join("\n") + "\n")
}

impl Frame {
    fn of(tokenizer: &Tokenizer, prompting: &Prompting) -> Option<Frame> {
        // The texts between the placeholders of a conversation with these roles.
        let pieces = |system: &[String], roles: &[&str]| {
            let system = system.iter().map(|text| Message::new("system", text));
            let messages = Vec::from_iter(system.chain(roles.iter().map(|role| Message::new(*role, PLACEHOLDER))));
            let chat = Conversation::new(messages).add_variables(prompting.template_options.clone());
            let text = tokenizer.render(&chat, Turn::Open).ok()?;
            Some(Vec::from_iter(text.split(PLACEHOLDER).map(String::from)))
        };

        let [opening, closing] = pieces(&prompting.system, &["user"])?.try_into().ok()?;
        let [_, before_answer, after_answer, _] =
            pieces(&prompting.system, &["user", "assistant", "user"])?.try_into().ok()?;
        let with_system = pieces(&[], &["system", "user"]).and_then(|pieces| <[String; 3]>::try_from(pieces).ok());
        let around_system = with_system.map(|[before, after, _]| [before, after]);
        Some(Frame { opening, around_system, around_answer: [before_answer, after_answer], closing })
    }

    /// The Go template. `beginning` writes the text with which a prompt begins.
    fn template(&self, beginning: impl Fn(&str) -> String) -> String {
        let mut head = beginning(&self.opening);
        if let Some([before, after]) = &self.around_system {
            let given = format!("{}{{{{ .System }}}}{}", beginning(before), literal(after));
            head = format!("{{{{ if .System }}}}{given}\n{{{{- else }}}}{head}{{{{ end }}}}");
        }

        let [before, after] = self.around_answer.each_ref().map(|text| literal(text));
        let lines = [
            head,
            r#"{{- range .Messages }}{{ if eq .Role "user" }}{{ .Content }}"#.into(),
            format!(r#"{{{{- else if eq .Role "assistant" }}}}{before}{{{{ .Content }}}}{after}{{{{ end }}}}"#),
            format!("{{{{- end }}}}{}", literal(&self.closing)),
        ];
        lines.join("\n")
    }
}

/// An action of a Go template that writes a text. As a string constant, the text can end neither the action nor the template.
fn literal(text: &str) -> String {
    let escaped = text.chars().map(|c| match c {
        '"' | '\\' => format!("\\{c}"),
        '\n' => "\\n".into(),
        // The parser of Modelfiles drops the characters that Go does not count as printable.
        ' '..='~' => c.into(),
        _ if c.is_alphanumeric() => c.into(),
        _ => format!("\\U{:08x}", u32::from(c)),
    });
    format!("{{{{ \"{}\" }}}}", String::from_iter(escaped))
}

/// Ollama's parameters for a `generation_config.json`. An absent setting gets the default of transformers' `GenerationConfig`,
/// since those of Ollama differ. A saved model never has a repetition penalty, but Ollama would apply one of 1.1.
fn sampling(generation: &Json) -> [(&'static str, f64); 5] {
    let value = |name: &str, default: f64| generation[name].as_f64().unwrap_or(default);
    [
        ("temperature", if generation["do_sample"] == true { value("temperature", 1.0) } else { 0.0 }),
        ("top_k", value("top_k", 50.0)),
        ("top_p", value("top_p", 1.0)),
        ("min_p", value("min_p", 0.0)),
        ("repeat_penalty", 1.0),
    ]
}
