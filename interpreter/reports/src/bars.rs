//! Rows of labelled pieces over one axis: what time lines and memory are drawn with.
//!
//! Places are percentages and letters have a fixed size, so the same drawing fills a phone and a wide screen and is
//! readable on both. A piece shows its name where there is room, else a shorter one, else nothing; which of them it shows
//! at which width is decided by the classes `from1`, `from2`, `to1` and `to2` in the styles.

use rlhf_lang::display::markup::escaped;

/// Rows, one above the other.
pub struct Bars {
    /// Places on the axis, 0 to 1, and what is written there.
    pub ticks: Vec<(f64, String)>,
    /// From top to bottom.
    pub rows: Vec<Row>,
}

/// One bar with a line of text above it.
pub struct Row {
    /// At the left: whose bar it is.
    pub name: String,
    /// After the name, where there is more room than on a phone.
    pub detail: String,
    /// At the right: what it comes to.
    pub note: String,
    /// How far the background reaches, 0 to 1.
    pub track: f64,
    /// Later ones are drawn over earlier ones.
    pub pieces: Vec<Piece>,
}

/// A part of a bar.
pub struct Piece {
    /// Where it begins, 0 to 1.
    pub from: f64,
    /// Where it ends, 0 to 1.
    pub to: f64,
    /// Its colour, by name in the styles.
    pub class: &'static str,
    /// Written into it where there is room.
    pub name: String,
    /// Stands for the name where there is less.
    pub short: String,
    /// Shown when a pointer rests on it.
    pub title: String,
}

/// Heights: of the axis, of the text above a bar, of a bar, and between rows.
const AXIS: usize = 22;
const TEXT: usize = 20;
const BAR: usize = 30;
const GAP: usize = 14;
/// Pixels of a plot on a phone, on a tablet and on a wide screen; the styles change at the same widths.
const PLOT_WIDTHS: [f64; 3] = [330.0, 660.0, 1000.0];
/// Pixels of a letter in a piece, and those beside the text.
const LETTER: f64 = 7.0;
const PADDING: f64 = 14.0;

impl Bars {
    /// Pixels from top to bottom.
    pub fn height(&self) -> usize {
        AXIS + self.rows.len() * (TEXT + BAR + GAP)
    }

    /// The elements of a drawing that is as wide as what contains it.
    pub fn elements(&self) -> String {
        let ticks = self.ticks.iter().map(|(at, text)| {
            let anchor = match *at {
                at if at <= 0.0 => "start",
                at if at >= 1.0 => "end",
                _ => "middle",
            };
            format!(
                "<text class=\"tick\" x=\"{}\" y=\"12\" text-anchor=\"{anchor}\">{}</text>\n",
                percentage(*at),
                escaped(text)
            )
        });
        let rows = self.rows.iter().enumerate();
        let rows = rows.map(|(i, row)| row.elements(AXIS + i * (TEXT + BAR + GAP), &self.ticks));
        ticks.chain(rows).collect()
    }
}

impl Row {
    fn elements(&self, top: usize, ticks: &[(f64, String)]) -> String {
        let bar = top + TEXT;
        let inner = ticks.iter().filter(|(at, _)| *at > 0.0 && *at < 1.0);
        let grid = inner.map(|(at, _)| {
            format!(
                "<line class=\"grid\" x1=\"{x}\" x2=\"{x}\" y1=\"{}\" y2=\"{}\"/>",
                bar - 3,
                bar + BAR + 3,
                x = percentage(*at)
            )
        });
        let inside: String = grid
            .chain(self.pieces.iter().map(|piece| piece.element(bar)))
            .collect();
        format!(
            "<text class=\"name\" x=\"0\" y=\"{text}\">{}<tspan class=\"from1\">{}</tspan></text>\
             <text class=\"note\" x=\"100%\" y=\"{text}\" text-anchor=\"end\">{}</text>\n\
             <rect class=\"track\" y=\"{bar}\" width=\"{}\" height=\"{BAR}\" rx=\"3\"/>{inside}\n",
            escaped(&self.name),
            escaped(&self.detail),
            escaped(&self.note),
            percentage(self.track),
            text = top + 13,
        )
    }
}

impl Piece {
    /// A drawing in the drawing, which cuts off what is too long.
    fn element(&self, y: usize) -> String {
        let part = self.to - self.from;
        let named = first_fitting(part, self.name.chars().count());
        let short = first_fitting(part, self.short.chars().count());
        let name = if named < PLOT_WIDTHS.len() {
            format!(
                "<text class=\"on{}\" x=\"7\" y=\"20\">{}</text>",
                ["", " from1", " from2"][named],
                escaped(&self.name)
            )
        } else {
            String::new()
        };
        let instead = if short < named {
            format!(
                "<text class=\"on{}{}\" x=\"50%\" y=\"20\" text-anchor=\"middle\">{}</text>",
                ["", " from1", " from2"][short],
                ["", " to1", " to2", ""][named],
                escaped(&self.short)
            )
        } else {
            String::new()
        };
        format!(
            "<svg x=\"{}\" y=\"{y}\" width=\"{}\" height=\"{BAR}\"><title>{}</title>\
             <rect class=\"piece {}\" width=\"100%\" height=\"100%\" rx=\"3\"/>{name}{instead}</svg>\n",
            percentage(self.from),
            percentage(part),
            escaped(&self.title),
            self.class,
        )
    }
}

/// The first of [`PLOT_WIDTHS`] in which a piece that takes `part` of the plot has room for a text.
fn first_fitting(part: f64, letters: usize) -> usize {
    // A short text stands in the middle and needs less beside it.
    let padding = if letters <= 4 { 3.0 } else { PADDING };
    let needed = letters as f64 * LETTER + padding;
    let fits = |width: &f64| width * part >= needed;
    PLOT_WIDTHS
        .iter()
        .position(fits)
        .unwrap_or(PLOT_WIDTHS.len())
}

/// A part as a percentage, to a tenth of a pixel.
fn percentage(part: f64) -> String {
    format!("{:.2}%", part * 100.0)
}
