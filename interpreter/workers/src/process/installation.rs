//! Recognises a broken installation in the error output of a command. `failures.py` does so for exceptions.
//!
//! A command may run code that the model wrote, so `ModuleNotFoundError` can be the response's fault or the user's. The
//! user's fault must stop the run. It is recognised by the files involved: all are *installed*, which means unchanged
//! since the run began, and the one that failed contains the missing name.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::SystemTime;

use regex::Regex;
use rlhf_text::pattern;

/// A larger file is not a script.
const MAX_SCRIPT_BYTES: u64 = 1 << 20;

/// Python's last line for a missing package or name.
static PYTHON_ERROR: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"^(?:ModuleNotFoundError|ImportError|NameError): [^']*'(\w+)[^(]*(?:\((/.+)\))?"));
static PYTHON_FRAME: LazyLock<Regex> = LazyLock::new(|| pattern(r#"(?m)^  File "(.+)", line \d+"#));
/// The message of bash and dash for a missing executable.
static SHELL_ERROR: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"^(.+?): (?:line )?\d+: (?:exec: )?([^\s/]+): (?:command )?not found$"));

/// The module in the message of an `ImportError`.
static MODULE: LazyLock<Regex> = LazyLock::new(|| pattern(r"(?:named|from) '(\w+)"));
/// The usual names of a module that the model writes.
const RESPONSE_MODULES: [&str; 5] = ["solution", "submission", "answer", "candidate", "main"];
static TEST_FILE: LazyLock<Regex> = LazyLock::new(|| pattern(r"(?:^|/)(?:tests?(?:_\w+)?|\w+_tests?)\.\w+$"));
/// Python that lets other code define its global names.
static ADDS_GLOBALS: LazyLock<Regex> = LazyLock::new(|| {
    pattern(
        r"(?m)import\s+\*|globals\(\)(?:[^\[]|\[.*\] *=[^=])|exec\(.*(?:__dict__|vars\()|^\s*exec\((?:[^,()]|\(.*\))*\)",
    )
});
/// Python that chooses the folder of its imports during a call.
static ADDS_IMPORT_PATH: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"(?m)^[ \t]+(?:sys\.path\.(?:insert|append)|os\.chdir)\("));

/// The files that a command had when the run began. A newer one may be the model's work.
pub(crate) struct Installation {
    /// The command's working directory.
    folder: PathBuf,
    started: SystemTime,
}

impl Installation {
    pub(crate) fn new(folder: &Path) -> Installation {
        Installation { folder: folder.into(), started: SystemTime::now() }
    }

    /// Whether `stderr` ends with a missing package, name or executable that one of these files names.
    pub(crate) fn is_broken(&self, stderr: &str) -> bool {
        let last_line = stderr.trim_end().lines().last().unwrap_or_default();
        if let Some(error) = SHELL_ERROR.captures(last_line) {
            let script = &error[1];
            let executable = &error[2];
            return self.is_installed(script) && self.mentions(script, executable) && !TEST_FILE.is_match(script);
        }

        let Some(error) = PYTHON_ERROR.captures(last_line) else { return false };
        let missing_name = &error[1];
        // The path in "cannot import name 'x' from 'module' (/path/module.py)".
        let imported_file = error.get(2);

        let traceback = stderr.rsplit("Traceback (most recent call last):").next().unwrap_or(stderr);
        let files = PYTHON_FRAME.captures_iter(traceback).map(|frame| frame[1].to_string());
        let files = Vec::from_iter(files.filter(|file| !file.starts_with("<frozen")));
        files.iter().all(|file| self.is_installed(file))
            && imported_file.is_none_or(|imported| self.is_installed(imported.as_str()))
            && files
                .last()
                .is_some_and(|file| self.mentions(file, missing_name) && !self.is_left_to_response(file, last_line))
    }

    /// Whether `file` may expect the response to define the name or module that Python's `message` misses.
    fn is_left_to_response(&self, file: &str, message: &str) -> bool {
        if file.contains("-packages/") {
            return false;
        }
        if TEST_FILE.is_match(file) {
            return true;
        }

        let source = read_script(&self.folder.join(file)).unwrap_or_default();
        let Some(module) = MODULE.captures(message) else { return ADDS_GLOBALS.is_match(&source) };
        RESPONSE_MODULES.contains(&&module[1])
            || ADDS_IMPORT_PATH.is_match(&source)
            || self.mentions(file, &format!("{}.py", &module[1]))
    }

    /// Whether a file was there, unchanged, when the run began.
    fn is_installed(&self, file: &str) -> bool {
        self.folder.join(file).metadata().and_then(|file| file.modified()).is_ok_and(|time| time <= self.started)
    }

    fn mentions(&self, file: &str, name: &str) -> bool {
        let word = Regex::new(&format!(r"(?:^|\W){}(?:$|\W)", regex::escape(name)));
        read_script(&self.folder.join(file)).zip(word.ok()).is_some_and(|(source, word)| word.is_match(&source))
    }
}

/// The text of a file that may be a script.
pub(super) fn read_script(path: &Path) -> Option<String> {
    path.metadata().ok().filter(|file| file.is_file() && file.len() <= MAX_SCRIPT_BYTES)?;
    std::fs::read_to_string(path).ok()
}
