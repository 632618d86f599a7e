//! How far a check of all rows has come, on a terminal.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use rlhf_data::Part;

/// A line on standard error while rows go by; nothing where that is no terminal, and it leaves no trace.
pub struct Progress(ProgressBar);

impl Progress {
    /// `total` is the number of rows, where it is known.
    pub fn new(doing: &str, parts: &[Part], total: Option<usize>) -> Progress {
        let (bar, form) = match total {
            Some(total) => (
                ProgressBar::new(total as u64),
                "{msg} {bar:24} {percent} %, {eta} left",
            ),
            None => (
                ProgressBar::new_spinner(),
                "{msg} {human_pos} rows, {elapsed}",
            ),
        };
        // The forms are constants that parse.
        if let Ok(style) = ProgressStyle::with_template(form) {
            bar.set_style(style);
        }
        let name = parts.first().map_or("", |part| part.data.path.as_str());
        let more = match parts.len() {
            0 | 1 => String::new(),
            n => format!(" and {} more", n - 1),
        };
        bar.set_message(format!("{doing} `{name}`{more}:"));
        bar.enable_steady_tick(Duration::from_millis(200));
        Progress(bar)
    }

    /// So many rows were looked at.
    pub fn at(&self, rows: usize) {
        self.0.set_position(rows as u64);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}
