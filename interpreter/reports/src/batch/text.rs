//! A recorded batch for the terminal: the loss, and one group of each rollout.

use rlhf_formats::batch_record::BatchRecord;
use rlhf_graph::display::abridged;

use super::{Group, MEANS, PUSH, TERM_HEADS, remarks, term_rows, title};

/// The minimum width of the last column, which has the text of a response or of a loss term.
const MIN_TEXT: usize = 24;
const GAP: &str = "  ";

/// The lines that show a record, which is stored at `path`. Tables that are wider than `width` continue below.
pub fn batch_text(record: &BatchRecord, path: &str, width: usize) -> String {
    let mut paragraphs = vec![vec![format!("{}: {path}", title(record))]];

    let rows = term_rows(record);
    if !rows.is_empty() {
        let column = |index: usize| TextColumn::new(TERM_HEADS[index], rows.iter().map(|row| row[index].clone()));
        paragraphs.push(lines(&[column(0), column(1), column(2)], &column(3), width));
    }
    for group in record.rollouts.iter().filter_map(|rollout| Group::at(record, rollout, rollout.focus)) {
        paragraphs.push(group_lines(&group, width));
    }

    let more = (record.recorded_rows > 1)
        .then(|| format!("`rlhf report` shows more rows, and `rlhf eval --batch` reads all {}.", record.recorded_rows));
    let legend = if rows.is_empty() { &[MEANS][..] } else { &[PUSH, MEANS] };
    paragraphs.push(legend.iter().map(|line| line.to_string()).chain(remarks(record)).chain(more).collect());
    String::from_iter(paragraphs.iter().map(|lines| format!("\n{}\n", lines.join("\n"))))
}

/// Formats the responses to one row of the data: a heading with their prompt, then a table with a line per response.
/// Columns that do not fit into `width` go into further tables below.
fn group_lines(group: &Group, width: usize) -> Vec<String> {
    let title = group.title();
    let context = one_line(&group.responses[0].context);
    // A prompt that is too long loses its beginning. The 3 is for `: …`.
    let hidden_chars = (title.len() + context.chars().count() + 3).saturating_sub(width);
    let ellipsis = if hidden_chars > 0 { "…" } else { "" };
    let mut paragraph = vec![format!("{title}: {ellipsis}{}", String::from_iter(context.chars().skip(hidden_chars)))];

    let responses = || group.responses.iter();
    let numbers = TextColumn::new("", (1..=group.responses.len()).map(|number| (group.skipped + number).to_string()));
    let texts = TextColumn::new("response", responses().map(|response| one_line(&response.tokens.concat())));
    let lengths = TextColumn::new("tokens", responses().map(|response| response.length.to_string()));

    let mut table = vec![numbers.clone(), lengths];
    for column in &group.columns {
        let column = TextColumn::new(&column.head(), responses().map(|response| column.cell(response)));
        let columns_width: usize = table.iter().chain([&column]).map(|column| column.width() + GAP.len()).sum();
        if columns_width + MIN_TEXT > width {
            paragraph.extend(lines(&table, &texts, width));
            paragraph.push(String::new());
            table = vec![numbers.clone()];
        }
        table.push(column);
    }
    paragraph.extend(lines(&table, &texts, width));
    paragraph.extend(group.foreign_columns());
    paragraph
}

/// A head, then the cells.
#[derive(Clone)]
struct TextColumn(Vec<String>);

impl TextColumn {
    fn new(head: &str, cells: impl Iterator<Item = String>) -> TextColumn {
        TextColumn(std::iter::once(head.into()).chain(cells).collect())
    }

    fn width(&self) -> usize {
        self.0.iter().map(|cell| cell.chars().count()).max().unwrap_or(0)
    }
}

/// A table of right-aligned `columns`, with `texts` in the rest of each line.
fn lines(columns: &[TextColumn], texts: &TextColumn, width: usize) -> Vec<String> {
    let line = |(row, text): (usize, &String)| {
        let cells =
            String::from_iter(columns.iter().map(|column| format!("{:>1$}{GAP}", column.0[row], column.width())));
        let room = width.saturating_sub(cells.chars().count()).max(MIN_TEXT);
        format!("{cells}{}", abridged(text, room - 1)).trim_end().to_string()
    };
    texts.0.iter().enumerate().map(line).collect()
}

fn one_line(text: &str) -> String {
    text.replace('\n', "\\n").replace('\r', "\\r").replace('\t', "\\t")
}
