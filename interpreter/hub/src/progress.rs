//! Progress reporting. Library code prints nothing: it reports slow work to an [`Observer`] that its caller supplies.

use std::sync::Arc;

/// Receiver of status messages and progress. `()` ignores everything; a closure gets the messages alone.
pub trait Observer {
    /// Receives one status line, such as `downloading …`.
    fn message(&self, _line: &str) {}

    /// Announces a task, which lasts until the result is dropped.
    fn begin(&self, _task: Task) -> Box<dyn Progress> {
        Box::new(())
    }
}

/// An observer that a struct of options can own; `None` ignores everything.
pub type SharedObserver = Option<Arc<dyn Observer + Send + Sync>>;

/// A piece of work that may take long.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Task<'a> {
    /// Requests to the hub. Killing the process meanwhile loses nothing, since partial downloads are resumed.
    HubRequests,
    /// A computation of unknown length.
    Wait {
        /// Description of the computation.
        label: &'a str,
    },
    /// A download, counted in bytes.
    Download {
        /// Size of all files, if the hub lists it.
        total: Option<u64>,
    },
    /// A pass over a dataset, counted in rows.
    Rows {
        /// Description of the pass and its files.
        label: &'a str,
        /// Number of rows, if known.
        total: Option<u64>,
    },
}

/// Progress counter of one [`Task`].
pub trait Progress {
    /// Counts finished units; negative when a damaged download is discarded.
    fn advance(&self, _units: i64) {}

    /// Counts units that were finished earlier, and so do not enter the rate.
    fn skip(&self, _units: u64) {}

    /// Adds units to the total.
    fn extend(&self, _units: u64) {}

    /// Names the current file.
    fn label(&self, _name: &str) {}
}

impl Observer for () {}

impl Progress for () {}

impl<F: Fn(&str)> Observer for F {
    fn message(&self, line: &str) {
        self(line);
    }
}

impl Observer for SharedObserver {
    fn message(&self, line: &str) {
        self.iter().for_each(|observer| observer.message(line));
    }

    fn begin(&self, task: Task) -> Box<dyn Progress> {
        self.as_ref().map_or_else(|| ().begin(task), |observer| observer.begin(task))
    }
}

impl std::fmt::Debug for dyn Observer + Send + Sync {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Observer")
    }
}
