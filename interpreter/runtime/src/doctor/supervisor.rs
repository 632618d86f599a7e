//! Runs the checks in a worker process, and starts another one after a check that crashed or hung.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use rlhf_base::progress;
use rlhf_formats::doctor::{DoctorJob, Finding, HANG_SECONDS};
use rlhf_plan::job::Event;
use serde::Serialize;

use crate::fault::{Fault, Result};

/// The verb of `rlhf-rank` that starts a worker.
pub const WORKER: &str = "check";

/// The findings of all checks; `report` sees each as it arrives. Fails if a worker ends outside a check.
pub(super) fn examine(job: &DoctorJob, mut report: impl FnMut(&Finding)) -> Result<Vec<Finding>> {
    let mut job = job.clone();
    loop {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg(WORKER);
        let (mut worker, events) = start(command, &job)?;

        // A worker announces each check with a provisional finding, which stands if the worker dies in it.
        let mut provisional = None;
        let mut last_error = None;
        let is_hung = loop {
            let deadline = Instant::now() + Duration::from_secs(HANG_SECONDS);
            match progress::receive(&events, Some(deadline)) {
                Ok(Event::Checking(finding)) => provisional = Some(finding),
                Ok(Event::Checked(finding)) => {
                    provisional = None;
                    report(&finding);
                    job.done.push(finding);
                }
                Ok(Event::Diagnostic(diagnostic)) => last_error = Some(diagnostic.message),
                Ok(_) => {}
                Err(error) => break error == RecvTimeoutError::Timeout,
            }
        };

        if is_hung {
            worker.kill()?;
        }
        let status = worker.wait()?;

        let reason = last_error.unwrap_or_else(|| format!("the process ended with {status}"));
        let finding = match provisional {
            None if status.success() => return Ok(job.done),
            Some(finding) if !progress::is_cancelled() && is_hung => finding.hung(),
            Some(finding) if !progress::is_cancelled() => finding.because(reason),
            _ => return Err(Fault::device(reason)),
        };
        report(&finding);
        job.done.push(finding);
    }
}

/// Starts a worker in this process group, so that it ends with the rank.
pub(super) fn start(mut command: Command, job: &impl Serialize) -> Result<(Child, Receiver<Event>)> {
    let mut worker = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let (mut input, output) = worker.stdin.take().zip(worker.stdout.take()).expect("both are pipes");
    input.write_all(&serde_json::to_vec(job).map_err(std::io::Error::from)?)?;

    let (sender, events) = channel();
    std::thread::spawn(move || {
        let lines = BufReader::new(output).split(b'\n').map_while(std::io::Result::ok);
        let mut parsed = lines.filter_map(|line| serde_json::from_slice(&line).ok());
        parsed.try_for_each(|event| sender.send(event).ok())
    });
    Ok((worker, events))
}
