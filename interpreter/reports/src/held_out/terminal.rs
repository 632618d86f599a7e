//! The lines of a run's summary about single sources and prompts. Each has a label and a text.

use rlhf_graph::display::abridged;
use rlhf_graph::display::number::count;
use serde::Deserialize;

use super::sources::{self, SourceResult};
use super::{Examples, TaskResult};
use crate::run::Run;
use crate::samples::Sample;

const MAX_SOURCES: usize = 8;
/// Characters that are shown of each end of a text.
const END_CHARS: usize = 45;

impl Run {
    /// The main evaluation metric of each source, the worst change first.
    pub fn source_lines(&self) -> Vec<(&'static str, String)> {
        let mut results = Vec::from_iter(self.held_out.tasks.iter().flat_map(|task| sources::results(self, task)));
        results.retain(|result| !result.held_out.is_empty());
        sources::sort(&mut results);
        let has_gains = results.iter().any(|result| result.gain.is_some());
        let further = results.split_off(results.len().min(MAX_SOURCES));

        let line = |SourceResult { name, task, held_out, gain, pass_at_k, .. }| {
            let task = task.map_or(String::new(), |task| format!(" in `{task}`"));
            let mut text = format!("{}{task}: {held_out}", on_one_line(name));
            text.extend(pass_at_k.map(|figures| format!(", {figures}")));
            text.extend(gain.map(|gain| format!("  ({gain}, {}{})", count(gain.prompts, "prompt"), gain.caveat())));
            ("source", text)
        };
        let order = if has_gains { "; these have the worst changes" } else { "" };
        let rest =
            (!further.is_empty()).then(|| ("source", format!("{} more are in the report{order}", further.len())));
        results.into_iter().map(line).chain(rest).collect()
    }
}

impl TaskResult {
    /// One prompt with its response before and after: of those that rose or that fell, whichever are more.
    pub fn example_lines(&self) -> Vec<(&'static str, String)> {
        let mut groups = Vec::from_iter(&self.groups);
        if let [first, second, ..] = &mut groups[..]
            && second.total > first.total
        {
            std::mem::swap(first, second);
        }
        groups.into_iter().find_map(first_changed_response).unwrap_or_default()
    }
}

fn first_changed_response(group: &Examples) -> Option<Vec<(&'static str, String)>> {
    group.prompts.iter().find_map(|rows| {
        let [earlier, later] = &rows[..] else { return None };
        let before = Sample::deserialize(earlier.responses.first()?).ok()?;
        let after =
            Sample::deserialize(later.responses.first()?).ok().filter(|after| after.response != before.response)?;

        let question =
            after.prompt.as_array().and_then(|messages| messages.last()?.get("content")).unwrap_or(&after.prompt);
        let mut prompt = on_one_line(&question.as_str().map_or_else(|| question.to_string(), String::from));
        let cells = later.columns.iter().map(|(name, cell)| format!("{}: {}", on_one_line(name), on_one_line(cell)));
        let kind = format!(
            "the metric is {} on {}, including this one",
            group.title.to_lowercase(),
            count(group.total, "prompt")
        );
        prompt += &format!("  ({})", Vec::from_iter(cells.chain([kind])).join("; "));
        Some(vec![
            ("prompt", prompt),
            ("before", on_one_line(&before.response)),
            ("after", on_one_line(&after.response)),
        ])
    })
}

/// A text with visible line breaks. A long one keeps both ends, since answers come last.
pub(crate) fn on_one_line(text: &str) -> String {
    let text = text.replace('\n', "\\n");
    match text.char_indices().nth_back(END_CHARS) {
        _ if text.is_empty() => "(empty)".into(),
        Some((end, _)) => abridged(&text[..end], END_CHARS) + &text[end..],
        None => text,
    }
}
