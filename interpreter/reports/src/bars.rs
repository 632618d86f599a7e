//! Stacked horizontal bar charts, for timelines and memory.
//!
//! Positions are percentages and the font size is fixed, so one drawing is readable on a phone and on a wide screen.
//!
//! A piece of a bar shows its name if that fits, else a shorter label, else nothing. What fits depends on the screen,
//! so both labels are written and CSS hides one. Screens have three sizes: 0 (phone), 1 (tablet) and 2 (wide). The
//! class `fromN` shows a label on size N and larger, and `toN` shows it only on sizes below N.

use rlhf_graph::display::markup::escaped;

/// A chart of rows over one axis.
pub struct Bars {
    /// Tick positions, 0 to 1, with their labels.
    pub ticks: Vec<(f64, String)>,
    /// Rows, from top to bottom.
    pub rows: Vec<Row>,
}

/// One bar with a line of text above it.
pub struct Row {
    /// Label at the left.
    pub name: String,
    /// Text after the name, hidden on a phone.
    pub detail: String,
    /// Total at the right.
    pub note: String,
    /// Width of the background, 0 to 1.
    pub track: f64,
    /// Segments; later ones are drawn over earlier ones.
    pub pieces: Vec<Piece>,
}

/// A segment of a bar.
pub struct Piece {
    /// Start, 0 to 1.
    pub from: f64,
    /// End, 0 to 1.
    pub to: f64,
    /// CSS class of the colour.
    pub class: &'static str,
    /// Label, shown if it fits.
    pub name: String,
    /// Shorter label, shown if the name does not fit.
    pub short: String,
    /// Tooltip.
    pub title: String,
}

/// Heights: of the axis, of the text above a bar, of a bar, and between rows.
const AXIS: usize = 22;
const TEXT: usize = 20;
const BAR: usize = 30;
const GAP: usize = 14;
/// Plot widths in pixels on a phone, a tablet and a wide screen; the CSS breakpoints are the same.
const PLOT_WIDTHS: [f64; 3] = [330.0, 660.0, 1000.0];
/// Pixels per character of a label, and of its padding.
const LETTER: f64 = 7.0;
const PADDING: f64 = 14.0;

impl Bars {
    /// Height in pixels.
    pub fn height(&self) -> usize {
        AXIS + self.rows.len() * (TEXT + BAR + GAP)
    }

    /// The SVG elements of the chart, as wide as their container.
    pub fn elements(&self) -> String {
        let ticks = self.ticks.iter().map(|(position, text)| {
            let anchor = match *position {
                position if position <= 0.0 => "start",
                position if position >= 1.0 => "end",
                _ => "middle",
            };
            format!(
                "<text class=\"tick\" x=\"{}\" y=\"12\" text-anchor=\"{anchor}\">{}</text>\n",
                percentage(*position),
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
        let bar_top = top + TEXT;
        let inner = ticks.iter().filter(|(position, _)| *position > 0.0 && *position < 1.0);
        let grid = inner.map(|(position, _)| {
            format!(
                "<line class=\"grid\" x1=\"{x}\" x2=\"{x}\" y1=\"{}\" y2=\"{}\"/>",
                bar_top - 3,
                bar_top + BAR + 3,
                x = percentage(*position)
            )
        });
        let inside: String = grid.chain(self.pieces.iter().map(|piece| piece.element(bar_top))).collect();

        format!(
            "<text class=\"name\" x=\"0\" y=\"{text}\">{}<tspan class=\"from1\">{}</tspan></text>\
             <text class=\"note\" x=\"100%\" y=\"{text}\" text-anchor=\"end\">{}</text>\n\
             <rect class=\"track\" y=\"{bar_top}\" width=\"{}\" height=\"{BAR}\" rx=\"3\"/>{inside}\n",
            escaped(&self.name),
            escaped(&self.detail),
            escaped(&self.note),
            percentage(self.track),
            text = top + 13,
        )
    }
}

impl Piece {
    /// A nested `<svg>`, which clips a label that is too long.
    fn element(&self, y: usize) -> String {
        let fraction = self.to - self.from;
        let name_breakpoint = first_fitting(fraction, self.name.chars().count());
        let short_breakpoint = first_fitting(fraction, self.short.chars().count());

        let from_classes = ["", " from1", " from2"];
        let to_classes = ["", " to1", " to2", ""];
        let mut labels = String::new();
        if let Some(from) = from_classes.get(name_breakpoint) {
            let name = escaped(&self.name);
            labels += &format!("<text class=\"on{from}\" x=\"7\" y=\"20\">{name}</text>");
        }
        if short_breakpoint < name_breakpoint {
            labels += &format!(
                "<text class=\"on{}{}\" x=\"50%\" y=\"20\" text-anchor=\"middle\">{}</text>",
                from_classes[short_breakpoint],
                to_classes[name_breakpoint],
                escaped(&self.short)
            );
        }

        format!(
            "<svg x=\"{}\" y=\"{y}\" width=\"{}\" height=\"{BAR}\"><title>{}</title>\
             <rect class=\"piece {}\" width=\"100%\" height=\"100%\" rx=\"3\"/>{labels}</svg>\n",
            percentage(self.from),
            percentage(fraction),
            escaped(&self.title),
            self.class,
        )
    }
}

/// Returns the smallest screen size, as an index of [`PLOT_WIDTHS`], on which a label fits into a piece that takes
/// `fraction` of the plot. Returns the number of sizes if it fits on none.
fn first_fitting(fraction: f64, letters: usize) -> usize {
    // A short label is centred and needs less padding.
    let padding = if letters <= 4 { 3.0 } else { PADDING };
    let needed = letters as f64 * LETTER + padding;
    let fits = |width: &f64| width * fraction >= needed;
    PLOT_WIDTHS.iter().position(fits).unwrap_or(PLOT_WIDTHS.len())
}

/// A fraction as a percentage, to a tenth of a pixel.
pub fn percentage(fraction: f64) -> String {
    format!("{:.2}%", fraction * 100.0)
}
