//! The language server: `lang::ide` over the Language Server Protocol.
//!
//! It has one thread. Edits are applied as they arrive, and a document is compiled on a request or when the editor pauses, so
//! fast typing costs one compilation.

mod answer;
mod convert;
mod library;
mod paths;
mod publish;
mod server;
mod session;
mod texts;

use std::path::PathBuf;

use lsp_server::{Connection, ProtocolError};

pub use server::run;

/// Settings of the server.
pub struct Options {
    /// The folder that modules of the standard library are written to when an editor opens one.
    pub library: PathBuf,
    /// Whether opening or saving a program also checks its data, tokenizers and placement. No reward code runs.
    pub checks_files: bool,
}

/// Error that ends a session.
#[derive(Debug)]
pub enum SessionError {
    /// The editor violated the protocol.
    Protocol(ProtocolError),
    /// The pipe broke.
    Pipe(std::io::Error),
    /// A message could not be written or read as JSON.
    Json(serde_json::Error),
}

impl std::fmt::Display for SessionError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            SessionError::Protocol(e) => write!(f, "the editor does not keep to the protocol: {e}"),
            SessionError::Pipe(e) => write!(f, "the connection to the editor broke: {e}"),
            SessionError::Json(e) => write!(f, "a message of the editor cannot be read: {e}"),
        }
    }
}

impl std::error::Error for SessionError {}

impl From<ProtocolError> for SessionError {
    fn from(e: ProtocolError) -> Self {
        SessionError::Protocol(e)
    }
}

impl From<serde_json::Error> for SessionError {
    fn from(e: serde_json::Error) -> Self {
        SessionError::Json(e)
    }
}

/// Serves an editor over standard input and output until it shuts the server down.
pub fn serve(options: &Options) -> Result<(), SessionError> {
    let (connection, threads) = Connection::stdio();
    let outcome = run(&connection, options);
    // The writing thread ends when its channel closes.
    drop(connection);
    outcome?;
    threads.join().map_err(SessionError::Pipe)
}
