//! The section with sampled prompts, responses and rewards.

use rlhf_graph::display::markup::escaped;
use rlhf_graph::display::number::metric;
use serde_json::Value;

use crate::document::section;
use crate::samples::{Sample, Samples};

/// Characters and lines of a text that are shown collapsed.
const PREVIEW_CHARS: usize = 320;
const PREVIEW_LINES: usize = 8;
/// Characters of a text that are shown at most.
const MAX_CHARS: usize = 20_000;

/// Responses of the first and the last iteration side by side, then the best and the worst; nothing where a run has
/// sampled none.
pub fn responses(samples: &Samples) -> String {
    let iteration = |samples: &[&Sample]| samples.first().map_or(0, |s| s.iteration);
    let first = samples.first();
    let last = samples.last();
    let best: Vec<&Sample> = samples.best().iter().collect();
    let worst: Vec<&Sample> = samples.worst().iter().collect();
    let groups = [
        (format!("Iteration {}", iteration(&first)), first),
        (format!("Iteration {}", iteration(&last)), last),
        ("Highest rewards".into(), best),
        ("Lowest rewards".into(), worst),
    ];

    let calls = samples.calls();
    let groups: String = groups
        .iter()
        .filter(|(_, samples)| !samples.is_empty())
        .map(|(title, samples)| {
            let cards: String = samples.iter().map(|sample| card(sample, &calls)).collect();
            format!("<div><h3>{}</h3>\n{cards}</div>\n", escaped(title))
        })
        .collect();

    match groups.as_str() {
        "" => String::new(),
        groups => section(
            "Responses",
            "Samples from training, whose prompts may differ between iterations.",
            &format!("<div class=\"responses\">{groups}</div>\n"),
        ),
    }
}

/// A response with its prompt and reward; with the call that sampled it, if `calls` are several.
fn card(sample: &Sample, calls: &[&str]) -> String {
    let reward = sample.reward.map(|r| format!("reward <b>{}</b>", metric(r)));
    let facts = [
        Some(format!("iteration {}", sample.iteration)),
        (calls.len() > 1).then(|| format!("<bdi>{}</bdi>", escaped(&sample.call))),
        unfinished(sample),
        reward,
    ];
    let facts: Vec<String> = facts.into_iter().flatten().collect();
    format!(
        "<article>\n{}{}<footer>{}</footer>\n</article>\n",
        prompt_of(sample),
        response_of(sample),
        facts.join(" · ")
    )
}

/// The markup of a sample's prompt, below its images.
pub fn prompt_of(sample: &Sample) -> String {
    format!("<div class=\"prompt\">{}{}</div>\n", thumbnails(sample), prompt(&sample.prompt))
}

/// The markup of a sample's response, or of its turns.
pub fn response_of(sample: &Sample) -> String {
    let text = if sample.messages.is_empty() {
        after_thought(sample.thought.as_deref(), sample.answer.as_ref().unwrap_or(&sample.response))
    } else {
        turns(sample)
    };
    format!("<div class=\"response\">{text}</div>\n")
}

/// The reason why a response did not finish, as markup.
pub fn unfinished(sample: &Sample) -> Option<String> {
    (!sample.finished).then(|| match &sample.end {
        Some(end) => format!("unfinished: {}", escaped(end)),
        None => "truncated".into(),
    })
}

/// The images of a sample, in the order in which its messages name them. Only embedded ones are shown, so a page loads nothing.
fn thumbnails(sample: &Sample) -> String {
    let mut embedded =
        Vec::from_iter(sample.thumbnails.iter().filter(|(_, uri)| uri.starts_with("data:image/jpeg;base64,")));
    embedded.sort_by_cached_key(|(digest, _)| {
        serde_json::json!([sample.prompt, sample.messages]).to_string().find(*digest)
    });

    let image = |(digest, uri): (&String, &String)| {
        format!("<img alt=\"image {0}\" title=\"{0}\" src=\"{1}\"/>", escaped(digest), escaped(uri))
    };
    match String::from_iter(embedded.into_iter().map(image)).as_str() {
        "" => String::new(),
        images => format!("<div>{images}</div>"),
    }
}

/// The messages of an episode, the assistant's with their tool calls and turn rewards.
fn turns(sample: &Sample) -> String {
    let mut rewards = sample.turn_rewards.iter();
    let turn = |message: &Value| {
        let role = message["role"].as_str().unwrap_or_default();
        let mut text = message["content"].as_str().unwrap_or_default().to_string();
        for call in message["tool_calls"].as_array().into_iter().flatten() {
            let function = &call["function"];
            text += &format!("\n{}({})", function["name"].as_str().unwrap_or_default(), function["arguments"]);
        }

        // An agent may hold several conversations, called threads. All its messages have a `thread`, and those that a
        // model sampled also have a `model`. Other episodes have neither, and all their assistant messages are sampled.
        let thread = message["thread"].as_u64();
        let model = message["model"].as_str();
        let label = thread.map_or(role.into(), |thread| format!("thread {thread} · {}", model.unwrap_or(role)));
        let is_sampled = role == "assistant" && thread.is_some() == model.is_some();
        let (class, reward) =
            if is_sampled { ("turn", rewards.next().filter(|r| **r != 0.0)) } else { ("turn told", None) };
        let reward = reward.map_or(String::new(), |r| format!(" · {}", metric(*r)));

        format!(
            "<div class=\"{class}\"><span class=\"role\">{}{reward}</span>{}</div>",
            escaped(&label),
            after_thought(message["reasoning_content"].as_str(), &text)
        )
    };
    sample.messages.iter().map(turn).collect()
}

/// An answer below its thought.
fn after_thought(thought: Option<&str>, answer: &str) -> String {
    let shown =
        |thought| format!("<div class=\"turn told\"><span class=\"role\">thought</span>{}</div>", folded(thought));
    thought.map(shown).unwrap_or_default() + &folded(answer)
}

/// A prompt: text, or messages with their roles.
fn prompt(prompt: &Value) -> String {
    let message = |message: &Value| {
        let role = message.get("role")?.as_str()?;
        let content = message.get("content")?;
        let text = content.as_str().map_or_else(|| content.to_string(), String::from);
        Some(format!("<span class=\"role\">{}</span>{}", escaped(role), folded(&text)))
    };
    let messages = prompt.as_array().and_then(|messages| messages.iter().map(message).collect::<Option<String>>());
    match (messages, prompt) {
        (Some(messages), _) => messages,
        (None, Value::String(text)) => folded(text),
        (None, other) => folded(&other.to_string()),
    }
}

/// A text in its own writing direction; a long one is collapsed.
fn folded(text: &str) -> String {
    // White space around a text is rarely what one looks for, and moves its first line.
    let text = match text.trim() {
        "" if text.is_empty() => return "<p class=\"none\">empty</p>".into(),
        "" => return "<p class=\"none\">whitespace only</p>".into(),
        text => text,
    };

    let byte_offset = |limit: usize| text.char_indices().nth(limit).map_or(text.len(), |(at, _)| at);
    let lines_end = text.match_indices('\n').nth(PREVIEW_LINES - 1).map_or(text.len(), |(at, _)| at);
    let preview_end = byte_offset(PREVIEW_CHARS).min(lines_end);
    // A short remainder is not worth collapsing.
    if text[preview_end..].chars().nth(40).is_none() {
        return format!("<p dir=\"auto\">{}</p>", escaped(text));
    }

    // A very long text loses its middle, since its end has the answer.
    let paragraph = |part: &str| format!("<p dir=\"auto\">{}</p>", escaped(part));
    let whole = match text.chars().count().saturating_sub(MAX_CHARS) {
        0 => paragraph(text),
        omitted => format!(
            "{}<p class=\"none\">{omitted} more characters are in the run directory</p>{}",
            paragraph(&text[..byte_offset(MAX_CHARS / 2)]),
            paragraph(&text[byte_offset(MAX_CHARS / 2 + omitted)..])
        ),
    };
    format!("<details><summary><p dir=\"auto\">{}…</p></summary>{whole}</details>", escaped(&text[..preview_end]))
}
