//! Progress bars on standard error for downloads and data checks. They appear only on a terminal and leave no trace.

use std::sync::Arc;
use std::sync::LazyLock;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use rlhf_driver::{Observer, Progress, SharedObserver, Task};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::{SigId, flag, low_level};

use crate::output;

/// The visible bars.
pub static BARS: LazyLock<MultiProgress> = LazyLock::new(MultiProgress::new);

/// Returns an observer that draws bars and prints messages.
pub fn verbose() -> SharedObserver {
    Some(Arc::new(Stderr { is_quiet: false }))
}

/// Returns an observer that draws bars and drops messages.
pub fn bars_only() -> SharedObserver {
    Some(Arc::new(Stderr { is_quiet: true }))
}

struct Stderr {
    is_quiet: bool,
}

impl Observer for Stderr {
    fn message(&self, line: &str) {
        if !self.is_quiet {
            BARS.suspend(|| output::err(&format!("{line}\n")));
        }
    }

    fn begin(&self, task: Task) -> Box<dyn Progress> {
        let styled = |total: Option<u64>, template: &str| {
            let style = ProgressStyle::with_template(template).expect("a constant template parses");
            (BARS.add(ProgressBar::new(total.unwrap_or(0))), style)
        };
        match task {
            Task::HubRequests => Box::new(DefaultSignals::restore()),
            Task::Download { total } => {
                let template = "{msg} [{bar:32}] {bytes}/{total_bytes} · {bytes_per_sec} · {eta} left";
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
            Task::Wait { label } => {
                let bar = BARS.add(ProgressBar::new_spinner()).with_message(label.to_string());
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
