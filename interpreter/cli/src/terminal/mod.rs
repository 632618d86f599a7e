//! Display of a run: the table, the progress bar and the summary, or JSON lines.

mod summary;
mod table;

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use rlhf_driver::run_dir::batches;
use rlhf_driver::{Event, Report, SharedObserver, Status};
use rlhf_lang::display::number;
use rlhf_reports::batch_text;

use crate::args::Output;
use crate::output;
use crate::progress::{self, BARS};
use crate::report::{self, Format};
use table::Table;

/// Columns of a recorded batch where the output is no terminal.
const PIPE_WIDTH: usize = 130;

/// Output mode of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// A line per iteration.
    Table,
    /// Only diagnostics, notices and the summary.
    Quiet,
    /// Events as JSON on standard output; the table goes to standard error.
    Json,
    /// Events as JSON, and only diagnostics, notices and the summary on standard error.
    QuietJson,
    /// Only diagnostics and notices: another process of the run shows the progress.
    Secondary,
}

impl Mode {
    /// Returns the mode that the flags `--json` and `--quiet` select.
    pub fn of(args: &Output) -> Mode {
        match (args.json, args.quiet) {
            (false, false) => Mode::Table,
            (false, true) => Mode::Quiet,
            (true, false) => Mode::Json,
            (true, true) => Mode::QuietJson,
        }
    }

    /// Returns the display of downloads and status messages.
    pub fn observer(self) -> SharedObserver {
        match self {
            Mode::Table | Mode::Json => progress::verbose(),
            _ => progress::bars_only(),
        }
    }
}

/// Clears the screen, if standard error is a terminal.
pub fn clear() {
    let terminal = console::Term::stderr();
    if terminal.is_term() {
        // If clearing fails, the old output just scrolls away.
        let _ = terminal.clear_screen();
    }
}

/// Terminal display of a run's events.
#[derive(Debug)]
pub struct Terminal {
    mode: Mode,
    bar: ProgressBar,
    table: Option<Table>,
    /// The run directory, from the launch of the ranks on; JSON events carry it.
    dir: Option<String>,
    iterations: usize,
    /// Time at which the models were loaded, and the iterations finished since.
    start: Instant,
    finished: usize,
}

impl Terminal {
    /// Makes a display. Its bar appears once the models are loaded, and only on a terminal.
    pub fn new(mode: Mode) -> Self {
        Terminal {
            mode,
            bar: ProgressBar::hidden(),
            table: None,
            dir: None,
            iterations: 0,
            start: Instant::now(),
            finished: 0,
        }
    }

    /// Displays an event.
    pub fn show(&mut self, event: Event) {
        if matches!(self.mode, Mode::Json | Mode::QuietJson) {
            let object = match &event {
                Event::Diagnostic { diagnostic, sources } => Some(report::event(sources, diagnostic)),
                // Events that are not for scripts do not serialize.
                event => serde_json::to_value(event).ok(),
            };
            if let Some(mut object) = object {
                if let Some(dir) = &self.dir {
                    object["dir"] = dir.as_str().into();
                }
                if matches!(event, Event::Iteration(_)) {
                    object["last_iteration"] = self.iterations.into();
                }
                BARS.suspend(|| output::object(&object));
            }
        }

        match event {
            Event::Note(line) => self.status(&line),
            Event::Notice(line) => BARS.suspend(|| output::err(&format!("{line}\n"))),
            Event::Diagnostic { diagnostic, sources } => {
                BARS.suspend(|| report::print(Format::Human, &sources, &[*diagnostic]))
            }
            Event::Launched { dir } => self.dir = Some(dir.display().to_string()),
            Event::Ready { iterations, done } => self.ready(iterations, done),
            Event::Progress { call, done, total } => {
                let percent = (100 * done).checked_div(total).unwrap_or(0);
                self.bar.set_message(format!("{call} {percent} %"));
            }
            Event::Iteration(report) => self.iteration(&report),
            Event::Eval(report) => self.status(&table::evaluation(&report)),
            Event::Recorded { path, .. } => self.recorded_batch(&path),
            Event::Exited(run) => {
                self.bar.finish_and_clear();
                *self = Terminal::new(self.mode);
                if matches!(run.status, Status::Completed | Status::Stopped) || !run.steps.is_empty() {
                    summary::lines(&run).iter().for_each(|line| self.print(line));
                }
            }
            _ => {}
        }
    }

    /// Prints a line unless the mode is quiet.
    fn status(&self, line: &str) {
        if matches!(self.mode, Mode::Table | Mode::Json) {
            self.print(line);
        }
    }

    /// Prints a line for people, in any mode of the first process.
    pub fn print(&self, line: &str) {
        BARS.suspend(|| match self.mode {
            Mode::Table | Mode::Quiet => output::out(&format!("{line}\n")),
            Mode::Json | Mode::QuietJson => output::err(&format!("{line}\n")),
            Mode::Secondary => {}
        });
    }

    /// Shows a recorded batch even in a secondary process, since only the recording rank's process gets the event.
    fn recorded_batch(&self, path: &str) {
        let width = console::Term::stdout().size_checked().map_or(PIPE_WIDTH, |(_, columns)| columns.into());
        let text = batches::read(path.as_ref())
            .map_or_else(|error| error.to_string(), |record| batch_text(&record, path, width));
        match self.mode {
            Mode::Secondary => output::err(&text),
            _ => self.print(&text),
        }
    }

    fn ready(&mut self, iterations: usize, done: usize) {
        self.iterations = iterations;
        self.start = Instant::now();
        if !matches!(self.mode, Mode::Table | Mode::Json) {
            return;
        }

        self.bar = BARS.add(ProgressBar::new(iterations as u64));
        // The template is a constant; the default style would serve too.
        if let Ok(style) = ProgressStyle::with_template("{pos}/{len} [{bar:32}] {prefix}{msg}") {
            self.bar.set_style(style.progress_chars("━╸ "));
        }
        self.bar.set_position(done as u64);
        self.bar.enable_steady_tick(Duration::from_millis(500));
    }

    fn iteration(&mut self, report: &Report) {
        let terminal = if self.mode == Mode::Json { console::Term::stderr() } else { console::Term::stdout() };
        let width = terminal.size_checked().map(|(_, columns)| usize::from(columns));
        // The first iteration, and the first after the terminal was resized, lay out a new table and print its header.
        let table = match self.table.take() {
            Some(table) if table.width() == width => table,
            _ => {
                let table = Table::new(report, self.iterations, width);
                self.status(&table.header());
                table
            }
        };
        self.status(&table.row(report));
        self.table = Some(table);

        self.bar.set_position(report.iteration as u64);
        self.bar.set_message("");
        self.finished += 1;

        // Iterations cost about the same, so their mean gives a better ETA than a moving rate.
        let iterations_left = self.iterations.saturating_sub(report.iteration) as f64;
        let seconds = iterations_left * self.start.elapsed().as_secs_f64() / self.finished as f64;
        let left = if seconds < 60.0 { format!("{seconds:.0} s") } else { number::duration(seconds) };
        self.bar.set_prefix(format!("{left} left  "));
    }
}
