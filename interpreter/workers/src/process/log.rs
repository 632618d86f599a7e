//! Captures the output of rewards: a log file of the run, and the tail for crash reports.

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rlhf_base::secrets;

use crate::lock;

/// Bytes after which the log is truncated: a reward that prints may do so a million times.
const MAX_LOG_BYTES: u64 = 64 << 20;

/// Bytes of an unfinished line that are held back at most.
const MAX_LINE_BYTES: usize = 1 << 18;

/// Bytes kept for a crash report.
const TAIL_BYTES: usize = 4000;

/// Time to wait for the remaining output after a process has exited.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// The log file, if any.
#[derive(Clone, Debug)]
pub(crate) struct Log(Option<Arc<File>>);

impl Log {
    /// Opens the log for appending; several processes share it.
    pub(crate) fn open(path: Option<&Path>) -> Log {
        let open = |path| rlhf_base::untrusted::append(path).ok();
        Log(path.and_then(open).map(Arc::new))
    }

    /// Best-effort write: a full disk does not stop the run here.
    fn write(&self, bytes: &[u8]) {
        let Some(mut file) = self.0.as_deref() else {
            return;
        };
        if file.metadata().is_ok_and(|m| m.len() > MAX_LOG_BYTES) && file.set_len(0).is_ok() {
            let _ = file.write_all(b"(earlier output omitted)\n");
        }
        let _ = file.write_all(secrets::mask(&String::from_utf8_lossy(bytes)).as_bytes());
    }
}

/// The last output of a process.
#[derive(Debug)]
pub(crate) struct Tail {
    bytes: Arc<Mutex<Vec<u8>>>,
    done: Receiver<()>,
}

impl Tail {
    /// Drains a pipe in a thread, into the log and the tail.
    pub(crate) fn follow(mut pipe: impl Read + Send + 'static, log: Log) -> Tail {
        let bytes = Arc::new(Mutex::new(vec![]));
        let tail = bytes.clone();
        let (done_sender, done) = channel();

        std::thread::spawn(move || {
            let mut buffer = vec![0; 1 << 16];
            let mut unlogged = vec![];
            while let Ok(n @ 1..) = pipe.read(&mut buffer) {
                // Whole lines are masked, since a read may end within a secret.
                unlogged.extend_from_slice(&buffer[..n]);
                let lines_end = unlogged.iter().rposition(|byte| b"\n\r".contains(byte)).map_or(0, |at| at + 1);
                let ready = if unlogged.len() - lines_end > MAX_LINE_BYTES { unlogged.len() } else { lines_end };
                log.write(unlogged.drain(..ready).as_slice());

                let mut tail = lock(&tail);
                tail.extend_from_slice(&buffer[..n]);
                let excess = tail.len().saturating_sub(2 * TAIL_BYTES);
                tail.drain(..excess);
            }

            log.write(&unlogged);
            // The receiver may be gone.
            let _ = done_sender.send(());
        });
        Tail { bytes, done }
    }

    /// The last output of a process that has exited.
    pub(crate) fn text(&self) -> String {
        let _ = self.done.recv_timeout(DRAIN_TIMEOUT);
        let bytes = lock(&self.bytes);
        // Mask before truncating. The buffer may begin in the middle of a secret, which is then not recognised. That is
        // why it holds twice as much as is shown.
        let masked = secrets::mask(&String::from_utf8_lossy(&bytes));
        String::from_utf8_lossy(&masked.as_bytes()[masked.len().saturating_sub(TAIL_BYTES)..]).trim().to_string()
    }
}
