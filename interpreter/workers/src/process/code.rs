//! Resolves `python("…:name")` to a file, an installed module, or a module of the standard library.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use rlhf_base::files::{elsewhere, find};
use rlhf_base::{Result, disk};
use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_graph::source::Span;
use rlhf_graph::{PythonOptions, Reward, RewardSource};
use serde_json::{Value as Json, json};

/// The folder in which the files of a reward's command are looked up, and in which an agent's command runs.
pub fn command_folder<'a>(reward: &'a Reward, program_folder: &'a Path) -> &'a Path {
    reward.options.command_folder.as_ref().map_or(program_folder, Path::new)
}

/// The location of Python code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UserCode {
    /// A file, by its absolute path.
    File(PathBuf),
    /// A module that Python imports, also from the program's folder.
    Module,
    /// A module of the standard library, by its source.
    Shipped(&'static str),
}

impl UserCode {
    /// Resolves a name against the program's folder; `None` for a missing file.
    pub fn find(folder: &Path, name: &str) -> Option<UserCode> {
        let file = find(folder, name).filter(|path| !path.is_dir());
        let file = file.and_then(|path| path.canonicalize().ok()).map(UserCode::File);
        let shipped = || rlhf_stdlib::python(name).map(UserCode::Shipped);
        file.or_else(shipped).or_else(|| is_module(name).then_some(UserCode::Module))
    }

    /// Resolves a name as [`UserCode::find`] does; D312 if it is not found.
    pub fn require(folder: &Path, name: &str, span: Span) -> Result<UserCode> {
        UserCode::find(folder, name).ok_or_else(|| {
            let (message, help) = match find(folder, name) {
                Some(_) => (
                    format!("`{name}` is a folder, not a Python file"),
                    "a reward is a function in a file: `python(\"exact.py:score\")`".into(),
                ),
                None if name.starts_with("std.") => (
                    format!("the standard library has no Python module `{name}`"),
                    "it has `std.classifier`, `std.envs`, `std.maths` and `std.verifiers`".into(),
                ),
                None => (format!("there is no file `{name}`"), elsewhere(folder, name)),
            };
            Box::new(Diagnostic::error(Code::RewardUnresolvable, span, message).help(help))
        })
    }

    /// The file of a name that is not installed or shipped: a script, or a module in the program's folder.
    pub fn local_file(folder: &Path, name: &str) -> Option<PathBuf> {
        match UserCode::find(folder, name)? {
            UserCode::File(path) => Some(path),
            UserCode::Module => {
                let stem = name.replace('.', "/");
                let files = [format!("{stem}.py"), format!("{stem}/__init__.py")];
                files.iter().find_map(|file| folder.join(file).canonicalize().ok())
            }
            UserCode::Shipped(_) => None,
        }
    }

    /// Whether `function` is rlhf's own: the standard library defines it, or a file of the shipped programs in the cache or
    /// in the checkout. A name that such a module only imports is not, since `os.system` would run anything.
    pub fn ships(&self, function: &str) -> bool {
        let defines = |source: &str| {
            [format!("\ndef {function}("), format!("\nclass {function}:")].iter().any(|head| source.contains(head))
        };
        match self {
            UserCode::Shipped(source) => defines(source),
            UserCode::File(path) => {
                let checkout = disk::path_from_env("RLHF_ROOT").map(|root| root.join("algorithms"));
                let mut folders =
                    disk::cache("shipped").into_iter().chain(checkout).flat_map(|folder| folder.canonicalize());
                folders.any(|folder| path.starts_with(folder))
                    && std::fs::read_to_string(path).is_ok_and(|source| defines(&source))
            }
            UserCode::Module => false,
        }
    }

    /// Checksums of the local files of a program's rewards and environments, by reward name.
    pub fn checksums(rewards: &[Reward], folder: &Path) -> BTreeMap<String, u32> {
        let checksum = |reward: &Reward| {
            let RewardSource::Python { file, .. } = &reward.source else {
                return None;
            };
            let bytes = std::fs::read(UserCode::local_file(folder, file).filter(|path| path.is_file())?).ok()?;
            Some((reward.name.clone(), crc32fast::hash(&bytes)))
        };
        rewards.iter().filter_map(checksum).collect()
    }

    /// The `CodeTarget` of `protocol.py`, with the options of its declaration, if it has its own.
    pub(crate) fn target(&self, folder: &Path, (name, function): (&str, &str), reward: Option<&Reward>) -> Json {
        let folder = std::path::absolute(folder.join(".")).unwrap_or_else(|_| folder.into());
        let mut target = json!(reward.map_or(&PythonOptions::default(), |reward| &reward.options));
        target["needs_pillow"] = reward.is_some_and(crate::python::needs_pillow).into();
        target["name"] = function.into();
        target["folder"] = folder.to_string_lossy().into();
        target["is_shipped"] = matches!(self, UserCode::Shipped(_)).into();
        target["file"] = match self {
            UserCode::File(path) => path.to_string_lossy().into(),
            UserCode::Module | UserCode::Shipped(_) => name.into(),
        };
        target
    }
}

fn is_module(name: &str) -> bool {
    let is_word = |word: &str| {
        word.starts_with(|c: char| c.is_alphabetic() || c == '_')
            && word.chars().all(|c| c.is_alphanumeric() || c == '_')
    };
    name.split('.').all(is_word) && !name.ends_with(".py") && !name.starts_with("std.")
}
