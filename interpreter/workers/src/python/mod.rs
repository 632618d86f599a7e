//! Chooses the Python that runs the user's code: rewards, trackers, the Ray driver.
//!
//! `script` and `package` pass rlhf's own Python code to it.
//!
//! There are two candidates: the *user's* Python, and rlhf's *own*, in which it is installed or built. In a checkout,
//! the own environment starts out small, and is *completed* with further packages on demand.

pub(crate) mod package;
mod script;

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::SystemTime;

use rlhf_base::disk;
use rlhf_graph::{Graph, Reward, RewardSource};

use crate::lock;
use crate::process::UserCode;
pub use script::{Script, isolate};

const MISSING: Script = Script(include_str!("missing.py"));

/// Modules that rewards may import from the packages that `setup/complete` installs.
const INSTALLABLE: &str = "torch transformers tokenizers safetensors numpy huggingface_hub sympy mpmath networkx jinja2 regex \
                         yaml tqdm httpx filelock fsspec packaging typing_extensions markupsafe rich typer PIL";

/// The user's Python: `RLHF_PYTHON`, else that of the active environment, else `python3`.
pub fn of_user() -> String {
    let active = || {
        ["VIRTUAL_ENV", "CONDA_PREFIX"].into_iter().find_map(|name| python_in(&disk::path_from_env(name)?.join("bin")))
    };
    let named = disk::path_from_env("RLHF_PYTHON").map(|path| path.display().to_string());
    named.or_else(active).unwrap_or_else(|| "python3".into())
}

/// The Python of the environment that `rlhf` is installed in, or of the checkout that it was built in.
pub fn own() -> Option<String> {
    let installed = || python_in(env::current_exe().ok()?.canonicalize().ok()?.parent()?);
    installed().or_else(|| python_in(&disk::path_from_env("RLHF_ROOT")?.join(".venv/bin")))
}

/// The Python that runs a package: the user's, unless only rlhf's own environment has it.
pub fn with_package(package: &str) -> String {
    choose(&[package.into()])
}

/// The Python for the rewards of a program. It is the user's, unless rlhf's own provides more of the packages that the
/// rewards import, and lacks none that the user's has. None of the user's code runs for this.
pub fn for_rewards(graph: &Graph, folder: &Path) -> String {
    type Scripts = Vec<(PathBuf, Option<SystemTime>)>;
    // Cached: checking, planning and running all ask, and each answer starts a Python.
    static CHOSEN: Mutex<BTreeMap<Scripts, String>> = Mutex::new(BTreeMap::new());

    let scripts = graph
        .rewards
        .iter()
        .filter_map(|reward| match &reward.source {
            RewardSource::Python { file, .. } => Some(file),
            _ => None,
        })
        .flat_map(|name| match (UserCode::local_file(folder, name), UserCode::find(folder, name)) {
            (Some(script), _) => vec![script],
            (_, Some(UserCode::Module)) => Vec::from_iter(name.split('.').next().map(PathBuf::from)),
            _ if name == "std.classifier" => vec!["torch".into(), "transformers".into()],
            _ => vec![],
        });
    let pillow = graph.rewards.iter().any(needs_pillow).then(|| "PIL".into());
    let stamped = scripts.chain(pillow).map(|path| {
        let modified = path.metadata().and_then(|m| m.modified()).ok();
        (path, modified)
    });

    let mut chosen = lock(&CHOSEN);
    let python = chosen.entry(stamped.collect()).or_insert_with_key(|scripts| {
        let needs: Vec<OsString> = scripts.iter().map(|(path, _)| path.into()).collect();
        choose(&needs)
    });
    python.clone()
}

/// Whether a reward or an environment declares an argument that it gets as Pillow images.
pub(crate) fn needs_pillow(reward: &Reward) -> bool {
    matches!(reward.source, RewardSource::Python { .. })
        && reward.options.agent.is_none()
        && reward.params.iter().any(|(_, elem)| elem.is_image())
}

/// Chooses between the user's Python and rlhf's own, by asking each which imports it lacks. Installs packages into the
/// own environment if that makes it the better one. `needs` are names of packages and absolute paths of scripts.
fn choose(needs: &[OsString]) -> String {
    let user = of_user();
    // A checkout that was given a libtorch has no environment until a reward needs one.
    let can_complete =
        disk::path_from_env("RLHF_ROOT").is_some() && (own().is_some() || disk::path_from_env("LIBTORCH").is_some());
    if needs.is_empty() || disk::path_from_env("RLHF_PYTHON").is_some() || own().is_none() && !can_complete {
        return user;
    }

    let user_lacks = match missing(Command::new(&user), needs) {
        Some(user_lacks) if user_lacks.is_empty() => return user,
        Some(user_lacks) => user_lacks,
        None => return own().unwrap_or(user),
    };

    // An environment that does not exist yet lacks the same packages as a Python without site-packages.
    let mut bare = Command::new(&user);
    bare.arg("-S");
    let Some(own_lacks) = missing(own().map_or(bare, Command::new), needs) else {
        return user;
    };

    let (to_install, still_lacking): (BTreeSet<String>, _) =
        own_lacks.into_iter().partition(|name| can_complete && INSTALLABLE.split(' ').any(|known| known == name));
    // A module that both lack may be optional, or on a path that the script adds itself.
    let is_better = still_lacking.is_subset(&user_lacks) && still_lacking != user_lacks;
    if is_better && (to_install.is_empty() || complete_checkout(&to_install)) { own().unwrap_or(user) } else { user }
}

/// The packages that a Python lacks; none for a Python that does not start or is too old.
fn missing(mut command: Command, needs: &[OsString]) -> Option<BTreeSet<String>> {
    MISSING.pass_to(&mut command).ok()?.args(needs);
    let output = command.output().ok().filter(|output| output.status.success())?;
    // Earlier lines may come from a site's start-up code.
    serde_json::from_str(String::from_utf8_lossy(&output.stdout).lines().last()?).ok()
}

/// Runs `setup/complete`: a checkout without a GPU has little more than libtorch until something needs the rest.
fn complete_checkout(packages: &BTreeSet<String>) -> bool {
    disk::path_from_env("RLHF_ROOT").is_some_and(|root| {
        let mut command = Command::new(root.join("setup/complete"));
        command.args(packages).stdin(Stdio::null()).stdout(Stdio::null());
        command.status().is_ok_and(|status| status.success())
    })
}

fn python_in(folder: &Path) -> Option<String> {
    let path = folder.join("python3");
    path.is_file().then(|| path.display().to_string())
}
