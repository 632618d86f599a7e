//! Rewords diagnostics so that they speak of what the caller has written.

use rlhf_lang::diag::Diagnostic;
use rlhf_lang::source::Sources;

use crate::replaced::{FROM_PYTHON, split_stored};

/// Rewords a diagnostic in two ways.
///
/// The user of a shipped program does not edit its text, so the advice names the settings to override. And a DataFrame
/// that was passed from Python is called by its param's name, rather than by the path of the file that stores it.
pub fn reword(diagnostic: &mut Diagnostic, sources: &Sources) {
    // The first source is the program itself.
    let is_shipped = sources.iter().next().is_some_and(|(_, program)| {
        let stem = std::path::Path::new(&program.name).file_stem().unwrap_or_default().to_string_lossy();
        crate::program::shipped(&stem) == Some(&program.text)
    });
    if is_shipped {
        rlhf_check::advise_settings(diagnostic);
    }

    for text in diagnostic.help.iter_mut().chain([&mut diagnostic.message]) {
        // Messages quote paths in backticks.
        let tables = text.split('`').filter_map(|path| Some((format!("`{path}`"), table_name(path)?.to_string())));
        for (path, name) in Vec::from_iter(tables) {
            *text = text.replace(&path, &format!("the table `{name}`"));
        }
    }
}

/// Returns the param whose DataFrame a file stores: `demos` for `demos-DIGEST.jsonl`.
fn table_name(path: &str) -> Option<&str> {
    let (_, stored) = split_stored(path)?;
    let file = stored.strip_prefix(FROM_PYTHON)?.strip_prefix('/')?.strip_suffix(".jsonl")?;
    Some(file.rsplit_once('-')?.0)
}
