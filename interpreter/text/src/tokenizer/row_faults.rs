//! The faults of a dataset's row that show only against a tokenizer or its chat template. `check` and the ranks look for them
//! wherever they tokenize a row. Texts that a model or an environment wrote are not checked, since they must never stop a run.

use std::collections::BTreeSet;

use rlhf_base::files::alike;
use rlhf_graph::diag::{Code, Diagnostic};

use super::{TextOrChatRef, Tokenizer};
use crate::Message;

/// Roles that templates commonly know.
const ROLES: [&str; 5] = ["system", "user", "assistant", "tool", "developer"];

/// Names that datasets give to the assistant.
const ASSISTANT_NAMES: [&str; 12] =
    ["model", "bot", "chatbot", "chatgpt", "gpt", "gpt4", "gpt-4", "ai", "bard", "bing", "claude", "gemini"];

impl Tokenizer {
    /// The errors of a row. Those about the fields of the response's messages are among the
    /// [`warnings`](super::EncodedExample::warnings) of its tokens.
    pub fn row_faults(&self, prompt: TextOrChatRef, response: Option<TextOrChatRef>) -> Vec<Diagnostic> {
        let TextOrChatRef::Chat(prompt) = prompt else { return Vec::from_iter(self.double_bos(prompt)) };
        let (prompt, answers) = match response {
            Some(TextOrChatRef::Chat(response)) => {
                let joined = response.with_earlier_turns(prompt);
                let (prompt, response) = joined.unwrap_or_else(|| (prompt.clone(), response.clone()));
                (prompt.with_row_variables(&response), response.messages)
            }
            _ => (prompt.clone(), Default::default()),
        };
        let messages = || prompt.messages.iter().chain(answers.iter());

        // A prompt for sampling may have its earlier answers under the template's own name for them, such as Gemma's `model`.
        let is_history = |index: usize, role: &str| {
            let is_named = |quote| self.template().is_some_and(|text| text.contains(&format!("{quote}{role}{quote}")));
            response.is_none() && index + 1 < prompt.messages.len() && ['"', '\''].into_iter().any(is_named)
        };
        let misnamed = messages().map(Message::role).enumerate().find_map(|(index, role)| {
            let is_answer = ASSISTANT_NAMES.iter().any(|name| name.eq_ignore_ascii_case(role));
            (is_answer && !is_history(index, role)).then_some(role)
        });

        let faults = [
            misnamed.map(misnamed_answer).or_else(|| messages().find_map(|message| self.misspelt_role(message.role()))),
            messages().find_map(|message| self.formatted_message(message)),
            self.double_bos(TextOrChatRef::Chat(&prompt)),
            self.dropped_from_prompt(&prompt),
            self.dropped_tools(&prompt),
            answers.iter().find_map(unread_weight),
        ];
        faults.into_iter().flatten().collect()
    }

    /// The roles that the template knows: the usual ones, and those in its comparisons, such as `role == 'ipython'`.
    pub fn roles(&self) -> &BTreeSet<String> {
        self.roles.get_or_init(|| {
            let quoted = crate::pattern(r#"role['"\]\)]*\s*(?:==|!=)\s*['"](\w+)['"]"#);
            let compared = quoted.captures_iter(self.template().unwrap_or_default()).map(|role| role[1].to_string());
            ROLES.map(String::from).into_iter().chain(compared).collect()
        })
    }

    /// D306 if the data adds a second BOS token to a prompt. A template may write two itself, as ShieldGemma's does.
    fn double_bos(&self, prompt: TextOrChatRef) -> Option<Diagnostic> {
        let bos = self.bos?;
        let token = self.text_of(bos)?;

        // Only suspects are tokenized here, so that an ordinary row is not tokenized twice.
        let begins_with_bos = |text: &str| text.trim_start().starts_with(token.as_str());
        let is_suspect = match prompt {
            TextOrChatRef::Text(text) => begins_with_bos(text),
            TextOrChatRef::Chat(chat) => chat.messages.iter().any(|message| begins_with_bos(&message.text())),
        };

        let is_doubled = is_suspect && self.prompt(prompt).is_ok_and(|ids| ids.starts_with(&[bos, bos]));
        is_doubled.then(|| {
            let help = format!("the tokenizer or the template writes one itself, so leave `{token}` out of the data");
            Diagnostic::bare(Code::DoubleBos, format!("the prompt begins with `{token}` twice")).help(help)
        })
    }

    /// D311 for a role that resembles a known one. Many templates would render it, and an answer under it would not be trained.
    fn misspelt_role(&self, role: &str) -> Option<Diagnostic> {
        if self.roles().contains(role) {
            return None;
        }
        let similar = alike(role, self.roles().iter().map(String::as_str))?;
        let message = format!("role `{role}` is not one this template knows");
        Some(Diagnostic::bare(Code::UnknownRole, message).help(format!("a similar one: `{similar}`")))
    }
}

/// D311 for an answer under another role. Many templates would render it, so it would stay in the prompt and not be trained.
fn misnamed_answer(role: &str) -> Diagnostic {
    let message = format!("a message with the role `{role}` would be read as a part of the prompt, not as an answer");
    Diagnostic::bare(Code::UnknownRole, message).help("answers need the role `assistant`")
}

/// D339 if an answer has a weight that the loss mask cannot express.
fn unread_weight(answer: &Message) -> Option<Diagnostic> {
    let message = format!("an answer's `{}` is neither 0 nor 1, and would count as 1", answer.fractional_weight()?);
    let help = "write 0 or 1; for other weights, declare a column and multiply the loss by it";
    Some(Diagnostic::bare(Code::UnreadPart, message).help(help))
}
