//! JSON lines over a Unix socket, with deadlines.

use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use rlhf_base::progress::{self, PULSE};
use serde::Serialize;

/// Size limit of a reply in bytes. A reward that sends more is broken, and would fill the memory.
const MAX_REPLY_BYTES: usize = 256 << 20;

/// Timeout of the last read after a deadline.
const LAST_READ: Duration = Duration::from_millis(1);

/// One end of a socket.
#[derive(Debug)]
pub(crate) struct JsonChannel {
    stream: UnixStream,
    /// Received bytes that have not been returned yet.
    pending: Vec<u8>,
}

/// The failure of a send or a receive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ChannelError {
    /// The deadline has passed.
    Timeout,
    /// The peer has closed the socket.
    Closed,
    /// The reply exceeds the size limit.
    TooLong,
    /// An image of the request can no longer be read.
    Image(String),
}

impl JsonChannel {
    pub(crate) fn new(stream: UnixStream) -> JsonChannel {
        JsonChannel { stream, pending: vec![] }
    }

    /// Shuts down the writing side: no more requests follow.
    pub(crate) fn shutdown(&self) {
        // The peer may be gone.
        let _ = self.stream.shutdown(std::net::Shutdown::Write);
    }

    pub(crate) fn send(&mut self, message: &impl Serialize, deadline: Option<Instant>) -> Result<(), ChannelError> {
        // Messages hold only numbers and strings, so serialization does not fail.
        let text = serde_json::to_string(message).map_err(|_| ChannelError::Closed)? + "\n";
        let text = rlhf_text::big_integers::unwrap(&text);
        let text = rlhf_image::reference::with_bytes(&text).map_err(|error| ChannelError::Image(error.message))?;
        self.send_text(&text, deadline)
    }

    /// Sends a text as it is.
    pub(crate) fn send_text(&mut self, text: &str, deadline: Option<Instant>) -> Result<(), ChannelError> {
        let mut rest = text.as_bytes();
        while !rest.is_empty() {
            pulse(deadline)?;
            let wait = time_left(deadline)?.unwrap_or(PULSE).min(PULSE);
            let timeout_set = self.stream.set_write_timeout(Some(wait));
            match timeout_set.and_then(|()| self.stream.write(rest)) {
                Ok(n) => rest = &rest[n..],
                Err(e) => check_retryable(e.kind())?,
            }
        }
        Ok(())
    }

    /// Receives the next line.
    pub(crate) fn receive(&mut self, deadline: Option<Instant>) -> Result<Vec<u8>, ChannelError> {
        let mut searched = 0;
        let mut buffer = vec![0; 1 << 16];
        let mut has_read_after_deadline = false;
        loop {
            pulse(deadline)?;
            if let Some(end) = self.pending[searched..].iter().position(|b| *b == b'\n') {
                progress::advance();
                let rest = self.pending.split_off(searched + end + 1);
                return Ok(std::mem::replace(&mut self.pending, rest));
            }
            searched = self.pending.len();
            if searched > MAX_REPLY_BYTES {
                return Err(ChannelError::TooLong);
            }

            let wait = match time_left(deadline) {
                // Read once more after the deadline. If this process was suspended, the reply may have arrived in time.
                Err(ChannelError::Timeout) if !has_read_after_deadline => {
                    has_read_after_deadline = true;
                    Some(LAST_READ)
                }
                wait => wait?,
            };
            let wait = wait.unwrap_or(PULSE).min(PULSE);
            let timeout_set = self.stream.set_read_timeout(Some(wait));
            match timeout_set.and_then(|()| self.stream.read(&mut buffer)) {
                Ok(0) => return Err(ChannelError::Closed),
                Ok(n) => {
                    self.pending.extend_from_slice(&buffer[..n]);
                    has_read_after_deadline = false;
                }
                Err(e) => check_retryable(e.kind())?,
            }
        }
    }
}

/// Fails if the run is cancelled. Otherwise a wait with a deadline reports progress to the watchdog, since such a wait
/// cannot hang.
fn pulse(deadline: Option<Instant>) -> Result<(), ChannelError> {
    if progress::is_cancelled() {
        return Err(ChannelError::Timeout);
    }
    if deadline.is_some() {
        progress::advance();
    }
    Ok(())
}

/// The time until the deadline, if there is one.
fn time_left(deadline: Option<Instant>) -> Result<Option<Duration>, ChannelError> {
    let time_left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
    match time_left {
        Some(Duration::ZERO) => Err(ChannelError::Timeout),
        time_left => Ok(time_left),
    }
}

/// Whether to retry after an I/O error; the caller checks the deadline next.
fn check_retryable(error: ErrorKind) -> Result<(), ChannelError> {
    match error {
        ErrorKind::Interrupted | ErrorKind::WouldBlock | ErrorKind::TimedOut => Ok(()),
        _ => Err(ChannelError::Closed),
    }
}
