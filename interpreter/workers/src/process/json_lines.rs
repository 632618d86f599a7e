//! JSON lines to and from a process, each within its time.

use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use rlhf_base::progress::{self, PULSE};
use serde::Serialize;

/// Bytes of an answer at most. A reward that gives more is broken, and would fill the memory.
const LONGEST: usize = 256 << 20;

/// How long is waited for what should be there.
const GLANCE: Duration = Duration::from_millis(1);

/// One end of a socket.
#[derive(Debug)]
pub(crate) struct Line {
    stream: UnixStream,
    /// What has arrived and was not taken yet.
    read: Vec<u8>,
}

/// Why nothing was sent, or nothing came.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Broken {
    /// The time is over.
    Late,
    /// Nobody is at the other end.
    Closed,
    /// More has come than an answer has.
    Long,
}

impl Line {
    pub(crate) fn new(stream: UnixStream) -> Line {
        Line {
            stream,
            read: vec![],
        }
    }

    /// Tells the other end that nothing more will be asked.
    pub(crate) fn hang_up(&self) {
        // It may be gone.
        let _ = self.stream.shutdown(std::net::Shutdown::Write);
    }

    pub(crate) fn send(
        &mut self,
        message: &impl Serialize,
        until: Option<Instant>,
    ) -> Result<(), Broken> {
        // Numbers, texts and names are all that is sent, and these JSON can hold.
        let text = serde_json::to_string(message).map_err(|_| Broken::Closed)? + "\n";
        let text = rlhf_text::big_integers::unwrap(&text);
        let mut rest = text.as_bytes();
        while !rest.is_empty() {
            pulse(until)?;
            let wait = left(until)?.unwrap_or(PULSE).min(PULSE);
            let limit = self.stream.set_write_timeout(Some(wait));
            match limit.and_then(|()| self.stream.write(rest)) {
                Ok(n) => rest = &rest[n..],
                Err(e) => again(e.kind())?,
            }
        }
        Ok(())
    }

    /// The next line.
    pub(crate) fn receive(&mut self, until: Option<Instant>) -> Result<Vec<u8>, Broken> {
        let (mut searched, mut buffer) = (0, vec![0; 1 << 16]);
        let mut looked = false;
        loop {
            pulse(until)?;
            if let Some(end) = self.read[searched..].iter().position(|b| *b == b'\n') {
                progress::advance();
                let rest = self.read.split_off(searched + end + 1);
                return Ok(std::mem::replace(&mut self.read, rest));
            }
            searched = self.read.len();
            if searched > LONGEST {
                return Err(Broken::Long);
            }
            let wait = match left(until) {
                // Who was stopped for a while looks once more: the answer may be here.
                Err(Broken::Late) if !looked => {
                    looked = true;
                    Some(GLANCE)
                }
                wait => wait?,
            };
            let wait = wait.unwrap_or(PULSE).min(PULSE);
            let limit = self.stream.set_read_timeout(Some(wait));
            match limit.and_then(|()| self.stream.read(&mut buffer)) {
                Ok(0) => return Err(Broken::Closed),
                Ok(n) => {
                    self.read.extend_from_slice(&buffer[..n]);
                    looked = false;
                }
                Err(e) => again(e.kind())?,
            }
        }
    }
}

/// Ends a wait that is given up; one with a limit counts as progress.
fn pulse(until: Option<Instant>) -> Result<(), Broken> {
    if progress::is_given_up() {
        return Err(Broken::Late);
    }
    until.inspect(|_| progress::advance());
    Ok(())
}

/// The time that is left; none without a limit.
fn left(until: Option<Instant>) -> Result<Option<Duration>, Broken> {
    let left = until.map(|until| until.saturating_duration_since(Instant::now()));
    match left {
        Some(Duration::ZERO) => Err(Broken::Late),
        left => Ok(left),
    }
}

/// Whether to go on after an error; the time that is left is looked at next.
fn again(error: ErrorKind) -> Result<(), Broken> {
    match error {
        ErrorKind::Interrupted | ErrorKind::WouldBlock | ErrorKind::TimedOut => Ok(()),
        _ => Err(Broken::Closed),
    }
}
