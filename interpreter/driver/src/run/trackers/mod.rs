//! Experiment trackers: one Python process each, which tails the run's files.
//!
//! No metric passes through a pipe, so a slow or failing tracker cannot block training.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rlhf_base::secrets::{self, without_credentials};
use rlhf_base::untrusted;
use rlhf_lang::graph::{Const, Graph, NodeKind};
use rlhf_plan::job::Job;
use rlhf_workers::python::{self, Script};
use serde_json::{Map, Value, json};

use super::RunOptions;
use super::reporter::Reporter;
use crate::launch::Inbox;
use crate::sweep;

const TRACKER: Script = Script(include_str!("tracker.py"));

/// Names of the supported trackers.
pub const TRACKERS: [&str; 4] = ["wandb", "mlflow", "tensorboard", "trackio"];

/// Time that the end of a run waits for its trackers. They continue in the background after that.
const PATIENCE: Duration = Duration::from_secs(30);

/// Returns a run's trackers: the named ones, else those of its earlier launch.
pub fn chosen(named: &[String], earlier: Option<&Job>) -> Vec<String> {
    let names = match earlier {
        Some(job) if named.is_empty() => job.trackers.as_slice(),
        _ => named,
    };
    let names: BTreeSet<&String> = names.iter().filter(|name| TRACKERS.contains(&name.as_str())).collect();
    names.into_iter().cloned().collect()
}

/// Whether a run's trackers get its samples. An earlier launch's request holds only for the trackers of that launch.
pub fn tracks_samples(options: &RunOptions, earlier: Option<&Job>) -> bool {
    options.track_samples || options.track.is_empty() && earlier.is_some_and(|job| job.tracks_samples)
}

/// The tracker processes of one run.
pub struct Trackers {
    /// Senders to each tracker's standard input.
    inputs: Vec<Sender<String>>,
    threads: Vec<(String, JoinHandle<()>)>,
    messages: Receiver<String>,
}

impl Trackers {
    /// Starts these trackers for a job, without waiting for them.
    pub fn start(names: &[String], job: &Job) -> Trackers {
        let (sender, messages) = channel();
        let start = |name: &String| {
            let (input, lines) = channel();
            // The receiver is still in scope.
            let _ = input.send(tracker_settings(name, job).to_string());

            let log = Path::new(&job.out).join(format!("trackers/{name}.log"));
            let tracker = name.clone();
            let sender = sender.clone();
            let thread = std::thread::spawn(move || {
                // The receiver is gone if a tracker outlives its run.
                let notify = |line: &str| drop(sender.send(format!("track {tracker}: {line}")));
                match run_tracker(&tracker, &log, lines, &notify) {
                    Ok(status) if status.success() => {}
                    Ok(status) => {
                        notify(&format!("ended early ({status}), which does not affect the run; see {}", log.display()))
                    }
                    Err(e) => notify(&format!("cannot be started: {e}; set RLHF_PYTHON to choose its Python")),
                }
            });
            (input, (name.clone(), thread))
        };

        let (inputs, threads) = names.iter().map(start).unzip();
        Trackers { inputs, threads, messages }
    }

    /// Forwards the trackers' pending messages as notices.
    pub fn relay(&self, reporter: &Reporter) {
        reporter.notices(self.messages.try_iter());
    }

    /// Marks the run as successful; otherwise trackers record it as failed.
    pub fn succeed(&self) {
        for input in &self.inputs {
            // A tracker that has exited has reported that already.
            let _ = input.send("done".into());
        }
    }

    /// Waits up to [`PATIENCE`] for the trackers to flush, unless an interrupt comes.
    pub fn finish(mut self, reporter: &Reporter, inbox: &mut Inbox) {
        // Dropping the senders closes the trackers' standard input, which tells them that the run is over.
        self.inputs.clear();

        let deadline = Instant::now() + PATIENCE;
        let busy = || self.threads.iter().filter(|(_, thread)| !thread.is_finished());
        let interrupts = inbox.interrupts;
        while busy().next().is_some() && Instant::now() < deadline && inbox.interrupts == interrupts {
            self.relay(reporter);
            inbox.receive(Duration::from_millis(50));
        }
        self.relay(reporter);

        for (name, _) in busy() {
            reporter
                .notice(format!("track {name}: still sending; it continues in the background for at most ten minutes"));
        }
    }
}

/// Runs one tracker to its end, in its own process group so that Ctrl-C does not reach it.
fn run_tracker(name: &str, log: &Path, lines: Receiver<String>, notify: &dyn Fn(&str)) -> std::io::Result<ExitStatus> {
    untrusted::folder(&rlhf_base::disk::parent(log))?;
    // Folder for trackers that store files in the run directory.
    untrusted::folder(&log.with_extension(""))?;

    let mut child = Command::new(python::with_package(name))
        .arg("-u")
        .args(TRACKER.arguments())
        // The name identifies the process in `ps`.
        .arg(name)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(untrusted::append(log)?)
        .process_group(0)
        .spawn()?;

    if let (Some(mut input), Some(output)) = (child.stdin.take(), child.stdout.take()) {
        std::thread::spawn(move || {
            input.write_all(TRACKER.0.as_bytes())?;
            lines.iter().try_for_each(|line| writeln!(input, "{line}"))
        });
        BufReader::new(output).lines().map_while(Result::ok).for_each(|line| notify(&line));
    }
    let status = child.wait();

    // A tracker may outlive this process, so it writes its log directly. Secrets can only be masked afterwards.
    if let Ok(text) = untrusted::read(log)
        && secrets::mask(&text) != text
    {
        rlhf_base::disk::put(log, secrets::mask(&text).as_bytes())?;
    }
    status
}

/// Builds the first message to a tracker's script: the run to follow, and its params.
fn tracker_settings(tracker: &str, job: &Job) -> Value {
    let graph = &job.graph;
    let shown = |value: &Const| match value {
        Const::Text(text) => json!(without_credentials(text)),
        other => json!(other),
    };
    let mut config: Map<String, Value> =
        graph.params.iter().map(|param| (param.name.clone(), shown(&param.value))).collect();
    config.entry("seed").or_insert(json!(job.seed));

    let run = Path::new(&job.out).canonicalize().unwrap_or_else(|_| job.out.clone().into());
    json!({
        "tracker": tracker,
        "run": run.to_string_lossy(),
        "project": Path::new(&graph.name).file_stem().unwrap_or_default().to_string_lossy(),
        "name": sweep::run_name(&run),
        "config": config,
        "ambiguous": logged_by_step(graph),
        "resumed": job.resume.is_some(),
        "sends_samples": job.tracks_samples,
    })
}

/// Lists the names of the metrics that training iterations log. An evaluation's metric of the same name would be
/// ambiguous.
fn logged_by_step(graph: &Graph) -> Vec<&str> {
    let of_training = graph.dag.order().flat_map(|id| match &graph.dag.node(id).kind {
        NodeKind::Train(train) => &train.metrics[..],
        _ => &[],
    });
    graph.metrics.iter().chain(of_training).map(|metric| metric.name.as_str()).collect()
}
