//! The error of reading a checkpoint.

/// A problem, with its file, key and value, and a suggested fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    /// The problem.
    pub message: String,
    /// A suggested fix, if known.
    pub help: Option<String>,
    /// The errno, if a file could not be read.
    pub errno: Option<i32>,
}

/// Results of this crate.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// An error without help.
    pub fn new(message: impl Into<String>) -> Error {
        Error { message: message.into(), help: None, errno: None }
    }

    /// Keeps the errno of the failed read, by which a save tells an unreachable disk from a bad file.
    pub fn caused_by(self, cause: &std::io::Error) -> Error {
        Error { errno: cause.raw_os_error(), ..self }
    }

    /// Adds a suggested fix.
    pub fn help(self, text: impl Into<String>) -> Error {
        Error { help: Some(text.into()), ..self }
    }

    /// Prefixes the message with a location.
    pub fn context(self, place: &str) -> Error {
        Error { message: format!("{place}: {}", self.message), ..self }
    }
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}
