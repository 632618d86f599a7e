//! The held-out gain at the top of a run's page, and the section with prompts before and after.

use rlhf_formats::eval_row::EvalRow;
use rlhf_graph::display::markup::escaped;
use rlhf_graph::display::number::{count, metric};
use serde::Deserialize;

use super::{Examples, Gain, HeldOut, TaskResult};
use crate::document;
use crate::responses::{prompt_of, response_of, unfinished};
use crate::samples::Sample;

/// The number of prompts in each group, such as "Better" or "Worse", that are visible without a click.
const OPEN: usize = 2;
/// Responses that are shown of each call of a row.
const PER_CALL: usize = 2;

/// The gain of the main metric in large figures, unless the table of tasks has it, and the sentences that qualify it.
pub fn lead(held_out: &HeldOut) -> String {
    let caveat = |(_, sentence): (_, String)| format!("<p><strong>Note:</strong> {}.</p>", document::prose(&sentence));
    let caveats = String::from_iter(held_out.caveats().into_iter().map(caveat));
    let Some((result, gain)) = held_out.of(None).and_then(|result| Some((result, result.leading_gain()?))) else {
        return if caveats.is_empty() { caveats } else { format!("<div class=\"gain\">{caveats}</div>\n") };
    };

    // The examples are chosen by the main metric, which does not lead if its start is fixed.
    let counts = if gain.metric == result.metric {
        Vec::from_iter(result.groups.iter().map(|group| format!("{}: {}", group.title, group.total)))
    } else {
        vec![format!("Higher: {}", gain.rose), format!("Lower: {}", gain.fell)]
    };
    let mut note = counts.join(" · ") + ".";
    if gain.standard_error.is_some_and(|error| gain.change().abs() < 2.0 * error) {
        note += " The change is within two standard errors, so it may be chance.";
    }

    format!(
        "<div class=\"gain\"><p><b>{gain}</b> <span>in <code>{}</code></span> <span>{}</span></p><p>{note}</p>{caveats}</div>\n",
        escaped(&gain.metric),
        gain.basis()
    )
}

/// The gains of all metrics, then the examples; nothing for a run without stored rows. The tasks of a mixture are folded.
pub fn section(held_out: &HeldOut) -> String {
    let part = |result: &TaskResult| {
        let groups = result.groups.iter().map(|group| examples(group, &result.metric));
        let content = table(&result.gains) + &String::from_iter(groups);
        if content.is_empty() {
            return content;
        }

        let content = format!("<p>{}</p>\n<div class=\"held-out\">\n{content}</div>\n", document::prose(&note(result)));
        match &result.task {
            Some(task) => {
                format!("<details class=\"task\"><summary>{}</summary>\n{content}</details>\n", escaped(task))
            }
            None => content,
        }
    };
    let content = String::from_iter(held_out.tasks.iter().map(part));
    if content.is_empty() {
        return content;
    }

    let has_gains = held_out.tasks.iter().any(|result| !result.gains.is_empty());
    document::section(if has_gains { "Before and after" } else { "Held-out responses" }, "", &content)
}

fn note(result: &TaskResult) -> String {
    let mut note = match result.metric.as_str() {
        "" => "No metric is a mean over the rows, so there is no paired gain.".into(),
        name => format!("The examples are chosen by `{name}`."),
    };
    if result.is_unpaired {
        note += " No prompt has a value in both the first and the last evaluation, so there is no paired gain.";
    } else if result.gains.iter().any(|gain| gain.unpaired > 0) {
        note += " A prompt counts only if it has a value in both evaluations.";
    }
    if !result.fixed_starts.is_empty() {
        let names = result.fixed_starts.join("`, `");
        note += &format!(
            " The first value of `{names}` is the same for any model, so its change is no measure of quality."
        );
    }
    note + " More rows are in `eval-rows/`."
}

fn table(gains: &[Gain]) -> String {
    if gains.is_empty() {
        return String::new();
    }
    let columns = [
        ("metric", ""),
        ("before", "n"),
        ("after", "n"),
        ("change ± error", "n"),
        ("prompts", "n wide"),
        ("higher", "n wide"),
        ("lower", "n wide"),
    ];
    let row = |gain: &Gain| {
        let mut cells = vec![escaped(&gain.metric), metric(gain.means[0]), metric(gain.means[1]), gain.to_string()];
        cells.extend([gain.prompts, gain.rose, gain.fell].map(|n| n.to_string()));
        cells
    };
    document::table(&columns, &Vec::from_iter(gains.iter().map(row)))
}

fn examples(group: &Examples, name: &str) -> String {
    let cards = Vec::from_iter(group.prompts.iter().filter_map(|rows| card(rows, name)));
    if cards.is_empty() {
        return String::new();
    }

    let (open, folded) = cards.split_at(cards.len().min(OPEN));
    let more = match folded.len() {
        0 => String::new(),
        n => format!("<details class=\"more\"><summary><p>{n} more</p></summary>\n{}</details>", folded.concat()),
    };
    format!("<div><h3>{}: {}</h3>\n{}{more}</div>\n", group.title, count(group.total, "prompt"), open.concat())
}

/// A prompt above its responses, with a column for each evaluation.
fn card(rows: &[EvalRow], name: &str) -> Option<String> {
    let last = rows.last()?;
    let first_sample = samples(last).next()?;
    let columns = String::from_iter(rows.iter().map(|row| column(row, name, &first_sample)));
    let source = last.source.iter().map(|source| ("source", source));
    let cells = last.columns.iter().map(|(name, cell)| (name.as_str(), cell)).chain(source);
    let cells = String::from_iter(
        cells.map(|(name, cell)| format!(" · <bdi>{}</bdi> <b><bdi>{}</bdi></b>", escaped(name), escaped(cell))),
    );
    Some(format!(
        "<article>\n{}<div class=\"sides\">{columns}</div>\n<footer>row {} of <bdi>{}</bdi>{cells}</footer>\n</article>\n",
        prompt_of(&first_sample),
        last.row.saturating_add(1),
        escaped(&last.data)
    ))
}

/// Renders one evaluation of a prompt: its value of the metric `name`, and its responses. The card already shows the
/// prompt of the sample `above`, so a response shows its own prompt only if that is different.
fn column(row: &EvalRow, name: &str, above: &Sample) -> String {
    let score = row.value(name).map(|x| format!(" · {} <b>{}</b>", escaped(name), metric(x)));
    let mut markup = format!("<h4>iteration {}{}</h4>\n", row.iteration, score.unwrap_or_default());

    let stored = Vec::from_iter(samples(row));
    let shown = Vec::from_iter(stored.chunk_by(|a, b| a.call == b.call).flat_map(|call| call.iter().take(PER_CALL)));
    for sample in &shown {
        let mut facts = vec![];
        if stored.len() > 1 {
            facts.push(escaped(&sample.call));
            facts.extend(sample.reward.map(|reward| format!("reward {}", metric(reward))));
        }
        facts.extend(unfinished(sample));

        let prompt = if sample.prompt == above.prompt { String::new() } else { prompt_of(sample) };
        let facts = facts.join(" · ");
        markup +=
            &format!("<div class=\"turn\">{prompt}<span class=\"role\">{facts}</span>{}</div>", response_of(sample));
    }

    if stored.len() > shown.len() {
        markup += &format!("<p class=\"none\">{} of {} responses</p>", shown.len(), stored.len());
    }
    format!("<div>{markup}</div>")
}

fn samples(row: &EvalRow) -> impl Iterator<Item = Sample> {
    row.responses.iter().flat_map(Sample::deserialize)
}
