//! Recognizes a conversation that is written out as one text, such as `Question: … Answer: …`.

use std::sync::LazyLock;

use regex::Regex;

/// The border between two turns: a label such as `Answer:` or `### Response:`, or a token of a chat template. Chinese and
/// Japanese have neither capitals nor spaces, so any phrase before a colon would pass for a label. Theirs are therefore listed.
static BORDER: LazyLock<Regex> = LazyLock::new(|| {
    let label = r"(?:#+ *|\*\*)?(?:\p{Lu}[\p{Lu}\p{Ll}]*|回答|答案?|助手|问题?|質問|用户|답변|질문)[:：]";
    rlhf_text::pattern(&format!(r"{label}|#+ *(?:Response|Assistant)\n|<[|｜]|</s>|<end_of_turn>|\[/INST\]"))
});

/// Bytes of the longest border.
const MAX_BORDER_BYTES: usize = 32;

/// Whether the text after a question begins the next turn.
pub(crate) fn begins_turn(text: &str) -> bool {
    let text = text.trim_start();
    BORDER.find(&text[..text.floor_char_boundary(MAX_BORDER_BYTES)]).is_some_and(|border| border.start() == 0)
}

/// Whether a text has a turn after its first one.
pub(super) fn has_turns(text: &str) -> bool {
    BORDER.find_iter(text.trim_start()).any(|border| border.start() > 0)
}
