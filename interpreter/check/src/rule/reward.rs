//! D312: the file of a reward and the function in it, or its program, found without running it.

use std::path::{Path, PathBuf};

use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::{Reward, RewardSource};
use rlhf_lang::source::Span;
use rlhf_workers::process::UserCode;
use rlhf_workers::reward::{self, IMPORT_TIMEOUT, Python, RewardWorkers};

use super::python_names;

/// Reports a missing script, or one that does not define the function.
pub fn check(reward: &Reward, folder: &Path) -> Option<Diagnostic> {
    let RewardSource::Python { file, function, span } = &reward.source else {
        return missing_executable(reward, folder);
    };
    let scoring = reward.options.rewards.iter().map(|path| path.rsplit_once(':').unwrap_or((file, path)));
    let mut paths = [(file.as_str(), function.as_str())].into_iter().chain(scoring);
    paths.find_map(|(file, function)| missing_name(reward, file, function, *span, folder))
}

/// Reports a missing file, or a name that it does not define.
fn missing_name(reward: &Reward, file: &str, function: &str, span: Span, folder: &Path) -> Option<Diagnostic> {
    let text = match UserCode::require(folder, file, span) {
        // A file that is not UTF-8 is left to Python, which knows other encodings.
        Ok(UserCode::File(path)) => std::fs::read_to_string(path).ok()?,
        Ok(UserCode::Shipped(source)) => source.into(),
        Ok(UserCode::Module) => std::fs::read_to_string(UserCode::local_file(folder, file)?).ok()?,
        Err(missing) => return Some(*missing),
    };

    let names = python_names::names(&text)?;
    if names.iter().any(|n| Some(n.as_str()) == function.split('.').next()) {
        return None;
    }

    let public_names = names.iter().map(String::as_str);
    let public_names = public_names.filter(|n| !n.starts_with('_'));
    let mut diagnostic = reward::no_function(file, function, public_names, span);
    if reward.turns.is_some() {
        diagnostic.message = format!("`{file}` has no class or function `{function}`");
    }
    Some(diagnostic)
}

/// Reports a missing executable, without starting it.
fn missing_executable(reward: &Reward, folder: &Path) -> Option<Diagnostic> {
    let RewardSource::Command { command, .. } = &reward.source else {
        return None;
    };
    // A shell runs an agent's command, so only a plain one is known to begin with a program.
    if reward.options.agent.is_some()
        && (command.contains(['=', ';', '&', '|', '$', '(', '~']) || command.starts_with("exec "))
    {
        return None;
    }

    let python = Python { executable: PathBuf::new(), log: None, start: IMPORT_TIMEOUT };
    let started = RewardWorkers::start(reward, folder, &python);
    started.err().map(|diagnostic| *diagnostic)
}
