//! Prints how the data is read, and rows with their trained tokens marked.

use rlhf_base::secrets;
use rlhf_driver::Preview;
use serde_json::{Value, json};

use crate::output;

/// Prints the rows for people. The marks are characters, so that they survive a pipe or a paste.
pub fn print_rows(preview: &Preview) {
    for row in &preview.rows {
        let mut text = format!("── {}\n", row.title());
        for piece in &row.pieces {
            text += &if piece.trained { format!("⟦{}⟧", piece.text) } else { piece.text.clone() };
        }
        output::out(&secrets::mask(&(text + "\n")));
    }

    if preview.rows.is_empty() {
        output::err(
            "no row can be shown: that needs readable data, the model's tokenizer, and a prompt that the row alone decides\n",
        );
    }
}

/// Prints one JSON object for each dataset and each row.
pub fn print_events(preview: &Preview) {
    let print = |event: &str, mut object: Value| {
        object["event"] = event.into();
        output::object(&secrets::in_strings(object, &secrets::mask));
    };
    preview.datasets.iter().for_each(|data| print("data", json!(data)));

    for mut row in preview.rows.iter().cloned() {
        // The ids would spell out a secret that the text masks.
        if row.pieces.iter().any(|piece| secrets::mask(&piece.text) != piece.text) {
            row.ids.clear();
        }
        print("row", json!(row));
    }
}
