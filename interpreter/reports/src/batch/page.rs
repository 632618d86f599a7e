//! A recorded batch on the page, with its tokens coloured by a value of the reader's choice.
//!
//! The page has no scripts. Each token has one CSS variable per value, and a radio button selects the variable that colours it.
//!
//! A group is the responses of a rollout to one row of the data. A shade is one value at one token, scaled to the range
//! from -1 to 1.

use rlhf_formats::batch_record::{BatchRecord, RecordedResponse, RecordedRollout, ValueKind, as_number};
use rlhf_graph::display::markup::escaped;
use rlhf_graph::display::number;

use super::{Column, Group, MEANS, PUSH, TERM_HEADS, element_text, is_numeric, remarks, term_rows, title};
use crate::document::{prose, section, table};

/// Groups of a rollout that are shown.
const MAX_GROUPS: usize = 4;
/// The maximum number of shades per rollout: shown tokens times values. It keeps the markup to about 2 MB.
const MAX_SHADES: usize = 60_000;

/// A section for each record.
pub(crate) fn sections(records: &[BatchRecord]) -> String {
    records.iter().map(batch_section).collect()
}

fn batch_section(record: &BatchRecord) -> String {
    let paragraph = |text: &String| format!("<p>{}</p>\n", prose(text));
    let mut content = String::from_iter(record.failure.iter().map(paragraph));

    let terms = Vec::from_iter(term_rows(record).iter().map(|row| row.iter().map(|cell| escaped(cell)).collect()));
    if !terms.is_empty() {
        let heads = Vec::from_iter(TERM_HEADS.into_iter().zip(["n", "n", "n", "formula"]));
        content += &format!("<div class=\"terms\">{}</div>\n", table(&heads, &terms));
    }
    content.extend(record.rollouts.iter().map(|rollout| rollout_form(record, rollout)));
    content.extend(remarks(record).iter().map(paragraph));

    let kind = if record.failure.is_some() { "Failed" } else { "Inspected" };
    let note = format!("From `{}`. {PUSH} {MEANS} Point at a token to see its values.", record.file_name());
    section(&format!("{kind} batch: {}", title(record).replace('`', "")), &note, &content)
}

/// A value by which tokens can be coloured.
struct Colouring<'a> {
    column: &'a Column<'a>,
    /// The magnitude that gets the full colour.
    scale: f64,
}

/// Renders up to [`MAX_GROUPS`] groups of a rollout, beginning with its `focus` group, below the radio buttons that
/// choose the colouring. Each rollout is a `<form>`, so that its buttons are independent of the other rollouts'.
fn rollout_form(record: &BatchRecord, rollout: &RecordedRollout) -> String {
    let positions = std::iter::once(rollout.focus).chain((0..MAX_GROUPS).filter(|position| *position != rollout.focus));
    let groups = Vec::from_iter(positions.filter_map(|position| Group::at(record, rollout, position)).take(MAX_GROUPS));
    let Some(first) = groups.first() else {
        return String::new();
    };

    let responses = || groups.iter().flat_map(|group| &group.responses);
    let colourings = Vec::from_iter(first.columns.iter().filter(|column| is_numeric(column.value)).map(|column| {
        let elements =
            responses().flat_map(|response| (0..response.tokens.len()).map(|token| column.at_token(response, token)));
        let scale =
            elements.map(|element| as_number(element).abs()).filter(|size| size.is_finite()).fold(0.0, f64::max);
        Colouring { column, scale }
    }));

    let mut tokens_left = MAX_SHADES / colourings.len().max(1);
    let mut content = choices(&colourings);
    for (number, group) in groups.iter().enumerate() {
        let tokens: usize = group.responses.iter().map(|response| response.tokens.len()).sum();
        // The first group is always shown, with shortened responses if necessary. The others must fit entirely.
        let is_first = number == 0;
        if !is_first && tokens > tokens_left {
            break;
        }
        let limit = if tokens > tokens_left { tokens_left / group.responses.len() } else { usize::MAX };
        tokens_left = tokens_left.saturating_sub(tokens);

        let open = if is_first { " open=\"\"" } else { "" };
        let table = group_table(group, &colourings, limit);
        content += &format!("<details{open}><summary>{}</summary>\n{table}</details>\n", prose(&group.title()));
    }
    content.extend(first.foreign_columns().map(|sentence| format!("<p>{}</p>\n", prose(&sentence))));
    format!("<form class=\"recorded\">\n{content}</form>\n")
}

/// Renders a radio button for each colouring, and the CSS rule that applies it while the button is checked. At first
/// the push (the negative gradient of the loss) is checked, or else the last value.
fn choices(colourings: &[Colouring]) -> String {
    let chosen = colourings.iter().position(|colouring| colouring.column.value.kind == ValueKind::Push);
    let chosen = chosen.or(colourings.len().checked_sub(1));

    let mut rules = String::new();
    let mut buttons = String::new();
    for (index, Colouring { column, scale }) in colourings.iter().enumerate() {
        let checked = if chosen == Some(index) { " checked=\"\"" } else { "" };
        let scale = number::number(*scale);
        rules += &format!(".recorded:has([value='{index}']:checked) .token{{--shade:var(--{index},0)}}");
        buttons += &format!(
            "<label><input type=\"radio\" name=\"colour\" value=\"{index}\"{checked}/><code>{}</code>\
             <small>−{scale}<i></i>{scale}</small></label>",
            escaped(column.name())
        );
    }
    format!("<style>{rules}</style>\n<div class=\"choices\">Colour by {buttons}</div>\n")
}

fn group_table(group: &Group, colourings: &[Colouring], limit: usize) -> String {
    let names = Vec::from_iter(group.columns.iter().map(|column| escaped(&column.head())));
    let heads = [("", "n"), ("response", "text")].into_iter().chain(names.iter().map(|name| (name.as_str(), "n")));

    let rows = Vec::from_iter((group.skipped + 1..).zip(&group.responses).map(|(number, response): (usize, _)| {
        let cells = group.columns.iter().map(|column| escaped(&column.cell(response)));
        [number.to_string(), coloured_tokens(response, colourings, limit)].into_iter().chain(cells).collect()
    }));
    let context = escaped(&group.responses[0].context);
    format!(
        "<pre class=\"tokens\">\n{context}</pre>\n<div class=\"runs\">{}</div>\n",
        table(&Vec::from_iter(heads), &rows)
    )
}

/// A response's tokens, with an environment's replies between them. Beyond `limit` tokens its middle is left out.
fn coloured_tokens(response: &RecordedResponse, colourings: &[Colouring], limit: usize) -> String {
    let recorded = response.tokens.len();
    let middle = limit / 2..recorded.saturating_sub(limit / 2);
    let gap = |tokens: usize| format!("<em> … {} … </em>", number::count(tokens, "token"));

    let mut markup = String::new();
    for index in 0..recorded {
        if !middle.contains(&index) {
            let replies = response.replies.iter().filter(|(before, _)| *before == index);
            markup.extend(replies.map(|(_, reply)| format!("<em>{}</em>", escaped(reply))));
            markup += &token(response, index, colourings);
        } else if index == middle.start {
            markup += &gap(middle.len());
        }
    }
    if response.length > recorded {
        markup += &gap(response.length - recorded);
    }
    markup
}

fn token(response: &RecordedResponse, index: usize, colourings: &[Colouring]) -> String {
    let mut class = "token";
    let mut shades = String::new();
    let mut tooltip = format!("token {}", index + 1);
    for (variable, Colouring { column, scale }) in colourings.iter().enumerate() {
        let element = column.at_token(response, index);
        tooltip += &format!("\n{} = {}", column.name(), element_text(element, column.value.elem));

        let number = as_number(element);
        if !number.is_finite() {
            class = "token not-finite";
        } else if number != 0.0 {
            shades += &format!("--{variable}:{:.2};", number / scale);
        }
    }

    let text = escaped(&response.tokens[index]);
    format!("<span class=\"{class}\" style=\"{shades}\" title=\"{}\">{text}</span>", escaped(&tooltip))
}
