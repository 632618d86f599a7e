//! `--restarts N`: starts the ranks again when one of them was lost or has stalled.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::attempt;
use super::follow::INTERRUPTED;
use crate::args::Run;
use crate::events::{Inbox, Message};
use crate::launch::LauncherEnv;
use crate::outcome::{Outcome, Stop};
use crate::output;
use crate::resume;

/// The pause of a process of several before it reads the run directory again. Rank 0 may be finishing a save until then.
const PAUSE: Duration = Duration::from_secs(6);

/// Runs the job, and resumes it after R402 as often as `--restarts` allows. Gives the exit code.
pub fn run(asked: &Run, launched: Option<&LauncherEnv>) -> Outcome<u8> {
    let is_one_of_several = launched.is_some_and(|launched| launched.tasks > 1);
    if asked.restarts > 0 && is_one_of_several && asked.out.is_none() && asked.resume.is_none() {
        return Err(Stop::usage(
            "with `--restarts`, the processes of a run need to be told its directory",
            "add `--out DIR`, on a volume that all machines share",
        ));
    }
    let (mut args, mut inbox, mut restarts) = (asked.clone(), None, 0);
    loop {
        let (ended, out) = attempt(&args, launched, &mut inbox)?;
        let restarts_now = ended.lost_a_rank && ended.interrupts == 0 && restarts < asked.restarts;
        let Some((out, inbox)) = out.zip(inbox.as_mut()).filter(|_| restarts_now) else {
            return Ok(ended.code);
        };
        restarts += 1;
        output::err(&format!(
            "restart {restarts} of at most {}\n",
            asked.restarts
        ));
        if is_interrupted(
            inbox,
            if is_one_of_several {
                PAUSE
            } else {
                Duration::ZERO
            },
        ) {
            return Ok(INTERRUPTED);
        }
        args = again(asked, out);
    }
}

/// The command line that resumes the run in `out` as it was, or begins it there again if it has saved nothing.
fn again(asked: &Run, out: PathBuf) -> Run {
    if !resume::has_state(&out) && asked.resume.is_none() {
        return Run {
            out: Some(out),
            continues: true,
            ..asked.clone()
        };
    }
    Run {
        words: vec![],
        resume: Some(out),
        out: None,
        continues: false,
        ..asked.clone()
    }
}

/// Waits for so long, unless an interrupt comes.
fn is_interrupted(inbox: &mut Inbox, pause: Duration) -> bool {
    let until = Instant::now() + pause;
    std::iter::from_fn(|| inbox.next_before(until))
        .any(|message| matches!(message, Message::Interrupt))
}
