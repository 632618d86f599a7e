//! Progress bars on standard error for downloads and data checks. They appear only on a terminal and leave no trace.

use std::sync::Arc;
use std::sync::LazyLock;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use rlhf_hub::progress::{Observer, Progress, Task};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::{SigId, flag, low_level};

use crate::output;

/// The visible bars, which are hidden while a message is printed.
static BARS: LazyLock<MultiProgress> = LazyLock::new(MultiProgress::new);

/// Observer that draws bars and hands messages to a function.
pub struct Bars<F>(pub F);

/// Bars and messages on standard error.
pub const STDERR: Bars<fn(&str)> = Bars(|line| output::err(&format!("{line}\n")));

impl<F: Fn(&str)> Observer for Bars<F> {
    fn message(&self, line: &str) {
        BARS.suspend(|| self.0(line));
    }

    fn begin(&self, task: Task) -> Box<dyn Progress> {
        let styled = |total: Option<u64>, template: &str| {
            let style = ProgressStyle::with_template(template).expect("a constant template parses");
            (BARS.add(ProgressBar::new(total.unwrap_or(0))), style)
        };
        match task {
            Task::HubRequests => Box::new(DefaultSignals::restore()),
            Task::Download { total } => {
                let template =
                    "{msg} [{bar:32}] {bytes}/{total_bytes} · {bytes_per_sec} · {eta} left";
                let (bar, style) = styled(total, template);
                Box::new(Bar(bar.with_style(style.progress_chars("━╸ "))))
            }
            Task::Rows { label, total } => {
                let (bar, style) = match total {
                    Some(_) => styled(total, "{msg} {bar:24} {percent} %, {eta} left"),
                    None => styled(total, "{msg} {human_pos} rows, {elapsed}"),
                };
                let bar = bar.with_style(style).with_message(format!("{label}:"));
                bar.enable_steady_tick(Duration::from_millis(200));
                Box::new(Bar(bar))
            }
            _ => Box::new(()),
        }
    }
}

struct Bar(ProgressBar);

impl Progress for Bar {
    fn advance(&self, units: i64) {
        match units {
            0.. => self.0.inc(units.unsigned_abs()),
            _ => self.0.dec(units.unsigned_abs()),
        }
    }

    fn skip(&self, units: u64) {
        self.0.inc(units);
        self.0.reset_eta();
    }

    fn extend(&self, units: u64) {
        self.0.inc_length(units);
    }

    fn label(&self, name: &str) {
        self.0.set_message(name.to_string());
    }
}

impl Drop for Bar {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

/// Guard under which SIGINT and SIGTERM kill the process. `rlhf run` catches them in order to save, but during a download
/// there is nothing to save.
struct DefaultSignals(Vec<SigId>);

impl DefaultSignals {
    fn restore() -> DefaultSignals {
        let always = Arc::new(AtomicBool::new(true));
        let kill = |signal| flag::register_conditional_default(signal, always.clone()).ok();
        DefaultSignals([SIGINT, SIGTERM].into_iter().filter_map(kill).collect())
    }
}

impl Progress for DefaultSignals {}

impl Drop for DefaultSignals {
    fn drop(&mut self) {
        for signal in self.0.drain(..) {
            low_level::unregister(signal);
        }
    }
}
