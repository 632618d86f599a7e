//! The library's error: diagnostics with the source texts that they point into.

use std::path::Path;

use rlhf_base::secrets;
use rlhf_lang::diag::{Diagnostic, Level, NO_CODE};
use rlhf_lang::source::Sources;

/// Result of a library call.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A failed library call.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Error {
    /// The kind of failure.
    pub kind: ErrorKind,
    /// At least one error, and the warnings found with it.
    pub diagnostics: Vec<Diagnostic>,
    /// Texts that the diagnostics' spans refer to.
    pub sources: Sources,
    /// Whether a run lost a rank, a machine or a link, so that the same program may succeed on other machines.
    pub is_cluster_fault: bool,
    /// Whether the same run may start on another device.
    pub(crate) is_device_fault: bool,
}

/// Kind of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The request names something that does not exist, or contradicts itself. `rlhf` exits with 2.
    Usage,
    /// The program has errors, or an operation failed. `rlhf` exits with 1.
    Failed,
    /// A run failed after its ranks were launched, and has yielded this as an event too. `rlhf` exits with 1.
    Run,
}

#[doc(hidden)]
impl Error {
    /// Makes a usage error with its help line.
    pub fn usage(message: impl Into<String>, help: impl Into<String>) -> Error {
        Error { kind: ErrorKind::Usage, ..Error::failed(message, help) }
    }

    /// Makes a failure with its help line.
    pub fn failed(message: impl Into<String>, help: impl Into<String>) -> Error {
        Diagnostic::bare(NO_CODE, message).help(help).into()
    }

    /// Makes the failure to write a file.
    pub fn unwritable(path: &Path, error: std::io::Error, help: &str) -> Error {
        let message = format!("`{}` cannot be written: {error}", path.display());
        Error::failed(message, help)
    }

    /// Makes the failure to create a temporary directory.
    pub fn no_temp_dir(error: std::io::Error) -> Error {
        Error::failed(format!("no temporary folder: {error}"), "set TMPDIR")
    }

    /// Marks the error as a fault of the device or its software.
    pub(crate) fn blame_device(self) -> Error {
        Error { is_device_fault: true, ..self }
    }

    /// Attaches the texts that the diagnostics point into.
    pub fn with_sources(mut self, sources: &Sources) -> Error {
        self.diagnostics.iter_mut().for_each(|diagnostic| crate::caller_terms::redirect(diagnostic, sources));
        self.sources = sources.clone();
        self
    }
}

impl From<Vec<Diagnostic>> for Error {
    fn from(mut diagnostics: Vec<Diagnostic>) -> Error {
        diagnostics.iter_mut().for_each(secrets::mask_diagnostic);
        Error {
            kind: ErrorKind::Failed,
            diagnostics,
            sources: Sources::default(),
            is_cluster_fault: false,
            is_device_fault: false,
        }
    }
}

impl From<Diagnostic> for Error {
    fn from(diagnostic: Diagnostic) -> Error {
        vec![diagnostic].into()
    }
}

impl From<Box<Diagnostic>> for Error {
    fn from(diagnostic: Box<Diagnostic>) -> Error {
        (*diagnostic).into()
    }
}

/// The messages of the errors, without the warnings.
impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let errors = self.diagnostics.iter().filter(|d| d.level == Level::Error);
        f.write_str(&Vec::from_iter(errors.map(|d| &*d.message)).join("; "))
    }
}

impl std::error::Error for Error {}

/// Whether any diagnostic is an error.
pub fn has_errors(diagnostics: &[Diagnostic]) -> bool {
    diagnostics.iter().any(|d| d.level == Level::Error)
}

/// Gives a diagnostic the level of a warning.
pub fn as_warning(diagnostic: Diagnostic) -> Diagnostic {
    Diagnostic { level: Level::Warning, ..diagnostic }
}
