//! Starts a rank on every GPU to check the collectives, and starts them again after a check that crashed or hung.
//!
//! Each finding is added to `DoctorJob::done`, and restarted ranks continue after the checks that are listed there.

use std::path::Path;
use std::time::Duration;

use rlhf_driver::launch::{Cause, Inbox, Launcher, LocalRanks, Message, Target};
use rlhf_driver::{Error, Result};
use rlhf_formats::doctor::{DoctorJob, Finding, HANG_SECONDS, Verdict};
use rlhf_plan::job::{Event, JOB};

use crate::signals;

/// Checks the collectives between `gpus` GPUs; `None` if the user interrupts. The ranks' job and logs go into `scratch`.
pub fn check(job: &DoctorJob, gpus: usize, scratch: &Path) -> Result<Option<Vec<Finding>>> {
    let launcher = Launcher::find(None, &Target::local(job.device, gpus))?;
    let path = scratch.join(JOB);
    let mut job = job.clone();
    loop {
        let text = serde_json::to_vec(&job).map_err(std::io::Error::from);
        text.and_then(|text| std::fs::write(&path, text)).map_err(Error::no_temp_dir)?;

        let local = LocalRanks::new(None, Some(gpus))?;
        let mut inbox = Inbox::default();
        let handle = inbox.stop_handle();
        signals::on_interrupt(move || handle.interrupt())?;
        let ranks = launcher.start_all("collectives", &local, &path, scratch, 1, &inbox);
        let mut ranks = ranks.map_err(|e| launcher.start_error(&e))?;

        let mut in_progress = None;
        let mut is_hung = false;
        while ranks.running() && ranks.cause().is_none() && !is_hung {
            match inbox.receive(Duration::from_secs(HANG_SECONDS)) {
                Some(Message::Event(rank, event)) => match *event {
                    Event::Checking(finding) => in_progress = Some(finding),
                    Event::Checked(finding) => {
                        in_progress = None;
                        job.done.push(finding);
                    }
                    other => ranks.record_event(rank, &other),
                },
                Some(Message::Exited(rank, exit)) => ranks.record_exit(rank, exit),
                Some(Message::Stop | Message::Interrupt) => return Ok(None),
                None => is_hung = true,
            }
        }

        let reason = match ranks.cause() {
            None if !is_hung => return Ok(Some(job.done)),
            None => None,
            Some((rank, Cause::Reported(error) | Cause::Lost(_, Some(error)))) => {
                Some(format!("rank {rank}: {}", error.message))
            }
            Some((rank, Cause::Ended(exit))) => Some(format!("rank {rank} ended with {exit}")),
            Some((rank, Cause::Lost(text, None))) => Some(format!("rank {rank}: {text}")),
        };

        // Ranks that fail outside a check cannot connect, and would fail again.
        let failed_to_connect = in_progress.is_none();
        let finding = in_progress.unwrap_or_else(|| Finding {
            check: "rendezvous".into(),
            subject: format!("{gpus} GPUs"),
            verdict: Verdict::Failed,
            ..Finding::default()
        });
        job.done.push(match reason {
            Some(reason) => finding.because(reason),
            None => finding.hung(),
        });
        if failed_to_connect {
            return Ok(Some(job.done));
        }
    }
}
