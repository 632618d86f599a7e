//! Embedded Python scripts, which Python reads from its standard input.
//!
//! Unlike an argument, that keeps them out of every list of processes. Unlike a file, it needs no writable folder that
//! the child can see, and nothing can be shared by accident, replaced or cleaned away.

use std::env;
use std::io::{self, Write};
use std::path::Path;
use std::process::Command;

/// The source of a script that runs as `__main__`.
#[derive(Clone, Copy, Debug)]
pub struct Script<'s>(pub &'s str);

impl Script<'_> {
    /// The arguments that make Python run the script. The caller writes it first to standard input, and may write more.
    pub fn arguments(self) -> [String; 2] {
        // A buffer of one byte does not read ahead.
        let source = format!("io.BufferedReader(io.FileIO(0, closefd=False), 1).read({})", self.0.len());
        ["-c".into(), format!("import io; exec(compile({source}, '<rlhf>', 'exec'))")]
    }

    /// Makes a Python command run the script, without further input. The command can be started once.
    pub fn pass_to(self, command: &mut Command) -> io::Result<&mut Command> {
        let (reader, mut writer) = io::pipe()?;
        let source = self.0.to_owned();
        // The script may exceed the pipe's buffer.
        std::thread::Builder::new().spawn(move || writer.write_all(source.as_bytes()))?;
        Ok(isolate(command).args(self.arguments()).stdin(reader))
    }
}

/// Keeps a Python that runs only rlhf's own code from importing any of the working directory, where a `sitecustomize.py`
/// would run before the script. An empty entry of `PYTHONPATH` names that folder too, and the Python package adds it there.
pub fn isolate(command: &mut Command) -> &mut Command {
    let resolved = |path: &Path| Path::new(".").join(path).canonicalize().ok();
    let listed = env::var_os("PYTHONPATH").unwrap_or_default();
    let others = env::split_paths(&listed).filter(|entry| resolved(entry) != resolved(Path::new(".")));
    command.env("PYTHONPATH", env::join_paths(others).unwrap_or_default()).env("PYTHONSAFEPATH", "1")
}
