//! The timeline of a plan for a terminal.

use rlhf_graph::display::number::{duration, number, range};
use rlhf_plan::estimate::forecast::Forecast;

use crate::iteration::{Block, Iteration};
use crate::scale;

/// Header of the device column.
const HEAD: &str = "devices";
/// Minimum width of the plot, in columns.
const MIN_PLOT_WIDTH: usize = 24;

/// A line for every group of devices with the same calls, under an axis in seconds. Readable without colour: calls carry
/// their names, or numbers that are explained below. Lines are at most `width` wide, where that is 40 or more.
pub fn timeline(forecast: &Forecast, width: usize) -> String {
    let iteration = Iteration::from(forecast);
    let groups = iteration.groups();
    let labels: Vec<String> = groups.iter().map(|g| range(g.first, g.count)).collect();
    let lengths = labels.iter().map(|l| l.chars().count());
    let margin = lengths.fold(HEAD.len(), usize::max) + 2;
    let plot_width = width.saturating_sub(margin).max(MIN_PLOT_WIDTH);

    let names = iteration.names();
    let drawn: Vec<TextRow> =
        groups.iter().map(|group| draw(&iteration, &iteration.blocks_of(*group), &names, plot_width)).collect();

    let mut lines = vec![format!("{HEAD:margin$}{}", axis(iteration.seconds, plot_width))];
    let rows = labels.iter().zip(&drawn);
    lines.extend(rows.map(|(label, row)| format!("{label:margin$}{}", row.text)));
    lines.extend(legend(&iteration, &names, &drawn, width.max(MIN_PLOT_WIDTH)));
    let lines = lines.iter().map(|line| format!("{}\n", line.trim_end()));
    lines.collect()
}

/// One line of the timeline.
struct TextRow {
    text: String,
    /// Calls that are labelled by number.
    numbered: Vec<usize>,
    /// Calls that are too short to draw.
    left_out: Vec<usize>,
}

fn draw(iteration: &Iteration, blocks: &[&Block], names: &[&str], plot_width: usize) -> TextRow {
    let mut cells = vec![' '; plot_width];
    let mut numbered = vec![];
    let mut left_out = vec![];
    let column = |second: f64| (iteration.part(second) * plot_width as f64).round() as usize;
    for block in blocks {
        let from = column(block.start);
        let to = column(block.end);
        let number = names.iter().position(|n| *n == block.name).unwrap_or(0);
        if block.is_move() {
            cells[from..to].fill('░');
        } else if from == to {
            left_out.push(number);
        } else {
            let (bar, named) = bar(&block.name, number, to - from);
            cells.splice(from..to, bar);
            if !named {
                numbered.push(number);
            }
        }
    }
    TextRow { text: cells.into_iter().collect(), numbered, left_out }
}

/// Draws a call as `█ roll ████▌`, or with its number as `█3█▌` if the name does not fit. Also returns whether the name
/// fit.
fn bar(name: &str, number: usize, width: usize) -> (Vec<char>, bool) {
    let mut cells = vec!['█'; width];
    // The half block keeps calls apart that follow each other.
    cells[width - 1] = '▌';

    let name: Vec<char> = format!(" {} ", without_controls(name)).chars().collect();
    let named = name.len() + 2 <= width;
    let label = if named { name } else { (number + 1).to_string().chars().collect() };

    // The label follows one block if there is room, and otherwise starts at the edge. A number that is wider than the
    // bar appears only in the legend.
    let has_room_for_edges = label.len() + 2 <= width;
    let at = if has_room_for_edges { 1 } else { 0 };
    if at + label.len() <= width {
        cells.splice(at..at + label.len(), label);
    }
    (cells, named)
}

/// `0         5         10        15        19.8 s`
fn axis(seconds: f64, plot_width: usize) -> String {
    let mut cells = vec![' '; plot_width];
    let total: Vec<char> = format!("{} s", number(seconds)).chars().collect();
    let tick_columns = plot_width.saturating_sub(total.len());
    cells.splice(tick_columns.., total);

    for (tick, label) in scale::ticks(0.0, seconds) {
        let label: Vec<char> = label.chars().collect();
        let at = (tick / seconds * plot_width as f64).round() as usize;
        if at + label.len() + 2 <= tick_columns {
            cells.splice(at..at + label.len(), label);
        }
    }
    cells.into_iter().collect()
}

/// The legend of numbers and shades, in lines of at most `width`.
fn legend(iteration: &Iteration, names: &[&str], drawn: &[TextRow], width: usize) -> Vec<String> {
    let is_in_any_row =
        |call: &usize, list: fn(&TextRow) -> &Vec<usize>| drawn.iter().any(|row| list(row).contains(call));
    let calls = 0..names.len();

    let mut entries: Vec<String> = calls
        .clone()
        .filter(|call| is_in_any_row(call, |row| &row.numbered))
        .map(|call| {
            let seconds = iteration.seconds_of(names[call]);
            format!("{} {} {}", call + 1, without_controls(names[call]), duration(seconds))
        })
        .collect();
    if iteration.blocks.iter().any(Block::is_move) {
        entries.push("░ weight transfer".into());
    }

    let left_out = calls
        .filter(|call| is_in_any_row(call, |row| &row.left_out) && !is_in_any_row(call, |row| &row.numbered))
        .map(|call| without_controls(names[call]))
        .collect::<Vec<_>>();
    if !left_out.is_empty() {
        entries.push(format!("too short to draw: {}", left_out.join(", ")));
    }
    wrapped(&entries, width)
}

/// Entries with three spaces between them; what is longer than a line ends in `…`.
fn wrapped(entries: &[String], width: usize) -> Vec<String> {
    let mut lines: Vec<String> = vec![];
    for entry in entries {
        let length = entry.chars().count();
        let entry = if length > width { entry.chars().take(width - 1).chain(['…']).collect() } else { entry.clone() };
        match lines.last_mut() {
            Some(line) if line.chars().count() + 3 + length <= width => *line += &format!("   {entry}"),
            _ => lines.push(entry),
        }
    }
    lines
}

/// Blanks control characters, so that a name cannot move the cursor or change colours.
fn without_controls(name: &str) -> String {
    name.replace(char::is_control, " ")
}
