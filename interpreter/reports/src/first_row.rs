//! The section that shows a row as the model reads it.

use rlhf_formats::shown_row::{FirstRow, Piece};
use rlhf_graph::display::markup::escaped;

use crate::document::{prose, section};

/// Empty for a run that has stored no row.
pub fn first_row(row: &FirstRow) -> String {
    let piece = |Piece { text, trained }: &Piece| {
        if *trained { format!("<mark>{}</mark>", escaped(text)) } else { escaped(text) }
    };

    let mut content = String::new();
    for line in &row.datasets {
        content += &format!("<p>{}</p>\n", prose(line));
    }
    for call in &row.calls {
        let text = String::from_iter(call.pieces.iter().map(piece));
        content += &format!("<h3>{}</h3>\n<pre class=\"tokens\">\n{text}</pre>\n", prose(&call.title()));
    }

    if content.is_empty() {
        return content;
    }
    section(
        "Data",
        "The first row as the model reads it. Tokens of the data that are trained on are highlighted.",
        &content,
    )
}
