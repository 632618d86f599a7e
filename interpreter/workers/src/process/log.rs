//! What rewards print: a file of the run, and the last lines for the report of a crash.

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Bytes after which the file begins anew: rewards that print may do so a million times.
const LONGEST: u64 = 64 << 20;

/// Bytes that are kept for the report of a crash.
const TAIL: usize = 4000;

/// What is still on its way when a process has ended arrives within this time.
const ARRIVAL: Duration = Duration::from_millis(500);

/// The file; nothing where there is none.
#[derive(Clone, Debug)]
pub(crate) struct Log(Option<Arc<File>>);

impl Log {
    /// Opens it for appending, as several processes do.
    pub(crate) fn open(path: Option<&Path>) -> Log {
        let open = |path| rlhf_base::untrusted::append(path).ok();
        Log(path.and_then(open).map(Arc::new))
    }

    /// The log is a convenience: a full disk does not stop the run here.
    fn write(&self, bytes: &[u8]) {
        let Some(mut file) = self.0.as_deref() else {
            return;
        };
        if file.metadata().is_ok_and(|m| m.len() > LONGEST) && file.set_len(0).is_ok() {
            let _ = file.write_all(b"(what was printed earlier is left out)\n");
        }
        let _ = file.write_all(bytes);
    }
}

/// The last that a process has printed.
#[derive(Debug)]
pub(crate) struct Tail {
    bytes: Arc<Mutex<Vec<u8>>>,
    done: Receiver<()>,
}

impl Tail {
    /// Reads a pipe to its end, for the log and for this.
    pub(crate) fn follow(mut pipe: impl Read + Send + 'static, log: Log) -> Tail {
        let bytes = Arc::new(Mutex::new(vec![]));
        let (kept, (end, done)) = (bytes.clone(), channel());
        std::thread::spawn(move || {
            let mut buffer = vec![0; 1 << 16];
            while let Ok(n @ 1..) = pipe.read(&mut buffer) {
                log.write(&buffer[..n]);
                let mut kept = kept.lock().unwrap_or_else(|e| e.into_inner());
                kept.extend_from_slice(&buffer[..n]);
                let old = kept.len().saturating_sub(TAIL);
                kept.drain(..old);
            }
            // Nobody may want to know.
            let _ = end.send(());
        });
        Tail { bytes, done }
    }

    /// What a process that has ended printed last.
    pub(crate) fn last_words(&self) -> String {
        let _ = self.done.recv_timeout(ARRIVAL);
        let bytes = self.bytes.lock().unwrap_or_else(|e| e.into_inner());
        String::from_utf8_lossy(&bytes).trim().to_string()
    }
}
