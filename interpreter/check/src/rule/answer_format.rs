//! The formats in which a response gives its final answer, such as `\boxed{…}`.

use rlhf_data::Row;
use rlhf_text::row::Scalar;

use crate::view::Call;

/// The usual formats without tags, each with the text by which a prompt asks for it.
const MARKED: [(&str, &str); 4] =
    [("\\boxed{…}", "boxed"), ("#### …", "####"), ("Answer: …", "answer:"), ("The answer is ….", "the answer is")];
/// Tags of a prompt that are read. A web page in a prompt has many more.
const MAX_TAGS: usize = 4;

/// A response with `…` in the place of its answer.
#[derive(Clone, PartialEq)]
pub struct AnswerFormat(String);

impl AnswerFormat {
    /// The formats that a row's prompt or its system message mentions.
    pub fn requested(call: &Call, row: &Row) -> Vec<AnswerFormat> {
        let prompt = prompt_texts(call, row).join("\n");
        let mut tags = vec![];
        for (tag, _) in prompt.split('<').skip(1).filter_map(|rest| rest.split_once('>')) {
            let is_name = !tag.is_empty() && tag.chars().all(|c| c.is_ascii_alphabetic() || c == '_');
            if is_name && tags.len() < MAX_TAGS && !tags.contains(&tag) {
                tags.push(tag);
            }
        }

        let lower = prompt.to_lowercase();
        let marked = MARKED.iter().filter(|(_, mention)| lower.contains(mention));
        marked.map(|(format, _)| AnswerFormat(format.to_string())).chain(tagged(&tags)).collect()
    }

    /// The bare answer, the usual formats, and any other that a row's prompt mentions.
    pub fn plausible(call: &Call, row: &Row) -> Vec<AnswerFormat> {
        let untagged = ["…"].into_iter().chain(MARKED.map(|(format, _)| format));
        let mut formats = Vec::from_iter(untagged.map(|format| AnswerFormat(format.into())));
        for format in tagged(&["think", "answer"]).into_iter().chain(AnswerFormat::requested(call, row)) {
            if !formats.contains(&format) {
                formats.push(format);
            }
        }
        formats
    }

    /// The response that gives this answer.
    pub fn with(&self, answer: &str) -> String {
        self.0.replace('…', answer)
    }
}

/// The text of a row's prompt, or that of each of its messages.
pub fn prompt_texts(call: &Call, row: &Row) -> Vec<String> {
    match call.prompt.as_ref().and_then(|prompt| prompt.eval(row).value) {
        Some(Scalar::Chat(chat)) => chat.messages.iter().map(|message| message.text().into()).collect(),
        other => Vec::from_iter(other.as_ref().and_then(Scalar::text).map(String::from)),
    }
}

/// The answer in the last of the tags: alone, and after a word in each of the others.
fn tagged(tags: &[&str]) -> Vec<AnswerFormat> {
    let Some((last, earlier)) = tags.split_last() else { return vec![] };
    let thoughts = String::from_iter(earlier.iter().map(|tag| format!("<{tag}>\nSo.\n</{tag}>\n")));
    vec![AnswerFormat(format!("<{last}>…</{last}>")), AnswerFormat(format!("{thoughts}<{last}>\n…\n</{last}>"))]
}
