//! The local files of a program's rewards, environments and agents, as far as reading their source shows them.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use rlhf_base::{disk, files, untrusted};
use rlhf_lang::graph::{Graph, Reward, RewardSource};
use rlhf_workers::process::{UserCode, command_folder};
use tree_sitter::Node;
use walkdir::{DirEntry, WalkDir};

use crate::rule::python_names::{children, parse};

/// Extensions of the arguments of a command that are code. Other files may be its output.
const SCRIPTS: [&str; 14] = ["py", "sh", "bash", "js", "mjs", "ts", "rb", "pl", "lua", "jl", "R", "jar", "awk", "jq"];

/// The means by which Python loads a file that no `import` statement names, or finds it in another folder.
const LOADERS: [&str; 5] = ["importlib", "__import__", "runpy", "sys.path", "exec("];

/// Bytes above which a file is not taken for Python source.
const MAX_SOURCE_BYTES: u64 = 4 << 20;

/// Limits of the search for Python files that no `import` names.
const MAX_SEARCHED_ENTRIES: usize = 1024;
const MAX_SEARCH_DEPTH: usize = 3;

/// The absolute paths of the files that a program names, and of the modules that those import from their folders or the program's.
pub fn local_code(graph: &Graph, folder: &Path) -> BTreeSet<PathBuf> {
    reward_code(&graph.rewards, folder)
}

/// [`local_code`] of some rewards or environments.
pub fn reward_code(rewards: &[Reward], folder: &Path) -> BTreeSet<PathBuf> {
    let mut code_files = BTreeSet::new();
    for script in rewards.iter().flat_map(|reward| named_files(reward, folder)) {
        let above_package = script.ancestors().skip(1).find(|dir| !dir.join("__init__.py").exists());
        let roots = [disk::parent(&script), above_package.unwrap_or(folder).into(), folder.into()];

        let mut pending = vec![script];
        while let Some(path) = pending.pop() {
            if let Ok(path) = path.canonicalize()
                && path.is_file()
                && code_files.insert(path.clone())
            {
                pending.extend(imported_files(&path, &roots).unwrap_or_default());
            }
        }
    }
    code_files
}

/// Whether a file of a reward may load further code in a way that [`reward_code`] does not follow.
pub fn loads_unnamed_code(reward: &Reward, folder: &Path) -> bool {
    let files = reward_code(std::slice::from_ref(reward), folder).into_iter();
    let mut texts = files
        .filter(|path| path.metadata().is_ok_and(|file| file.len() <= MAX_SOURCE_BYTES))
        .flat_map(|path| untrusted::read(&path));
    texts.any(|text| LOADERS.iter().any(|loader| text.contains(loader)))
}

/// The files whose change may change a reward: its code, the other files in its command, and the code that it may load.
pub(crate) fn possible_inputs(reward: &Reward, folder: &Path) -> BTreeSet<PathBuf> {
    let mut paths = reward_code(std::slice::from_ref(reward), folder);
    if let RewardSource::Command { command, .. } = &reward.source {
        let named =
            command_words(command).into_iter().flat_map(|word| files::find(command_folder(reward, folder), word));
        paths.extend(named.filter(|path| path.is_file()));
    }
    if loads_unnamed_code(reward, folder) {
        paths.extend(named_files(reward, folder).iter().flat_map(|script| python_files(&disk::parent(script))));
    }
    paths
}

/// The Python files in and below a folder. The search is breadth-first, so that a large folder of data does not use up its limit.
fn python_files(folder: &Path) -> Vec<PathBuf> {
    let is_visible = |entry: &DirEntry| entry.depth() == 0 || !entry.file_name().as_encoded_bytes().starts_with(b".");
    let at_depth = |depth| {
        let entries = WalkDir::new(folder).max_depth(depth).into_iter().filter_entry(is_visible);
        entries.flatten().filter(move |entry| entry.depth() == depth)
    };
    let paths = (1..=MAX_SEARCH_DEPTH).flat_map(at_depth).take(MAX_SEARCHED_ENTRIES).map(DirEntry::into_path);
    paths.filter(|path| path.extension() == Some("py".as_ref())).collect()
}

/// The code files that a reward's declaration names: its Python files, or the scripts and `-m` modules in its command.
fn named_files(reward: &Reward, folder: &Path) -> Vec<PathBuf> {
    match &reward.source {
        RewardSource::Python { file, .. } => {
            let others = reward.options.rewards.iter().filter_map(|name| Some(name.rsplit_once(':')?.0));
            others.chain([file.as_str()]).filter_map(|name| UserCode::local_file(folder, name)).collect()
        }
        RewardSource::Command { command, .. } => {
            let folder = command_folder(reward, folder);
            let words = command_words(command);
            let modules = words.windows(2).filter(|pair| pair[0] == "-m");
            let modules = modules.flat_map(|pair| module_files(folder, &format!("{}.__main__", pair[1])));
            words
                .iter()
                .filter_map(|word| files::find(folder, word))
                .filter(|path| is_code(path))
                .chain(modules)
                .collect()
        }
        RewardSource::Http { .. } => vec![],
    }
}

/// The parts of a command that may be paths. A quoted part may be one path, or code for a shell or for `python -c`.
fn command_words(command: &str) -> Vec<&str> {
    let quoted = || command.split(['"', '\'']);
    quoted().flat_map(str::split_whitespace).chain(quoted()).collect()
}

/// Whether a file has the extension of a script, or has no extension and is executable.
fn is_code(path: &Path) -> bool {
    match path.extension() {
        Some(extension) => SCRIPTS.iter().any(|known| extension == *known),
        None => path.metadata().is_ok_and(|file| file.permissions().mode() & 0o111 != 0),
    }
}

/// Candidate paths of the code that the script at `path` uses; the caller drops those that do not exist.
///
/// For Python, each import is resolved against each folder of `roots`. For another language, every word of the script
/// is tried as a path below those folders.
fn imported_files(path: &Path, roots: &[PathBuf]) -> Option<Vec<PathBuf>> {
    if path.metadata().ok()?.len() > MAX_SOURCE_BYTES {
        return None;
    }
    let text = untrusted::read(path).ok().filter(|text| !text.contains('\0'))?;

    let is_python = path.extension() == Some("py".as_ref())
        || text.lines().next()?.starts_with("#!") && text.lines().next()?.contains("python");
    if !is_python {
        let words = text.split(|c: char| c.is_whitespace() || "\"';()".contains(c));
        let names = words.map(|word| word.trim_start_matches('/'));
        return Some(
            names.flat_map(|name| roots.iter().map(move |root| root.join(name))).filter(|path| is_code(path)).collect(),
        );
    }

    let tree = parse(&text)?;
    let source = |node: Node| &text[node.byte_range()];
    let mut paths = vec![];
    let mut pending = vec![tree.root_node()];
    while let Some(node) = pending.pop() {
        if !matches!(node.kind(), "import_statement" | "import_from_statement") {
            pending.extend(children(node));
            continue;
        }

        let from = node.child_by_field_name("module_name").map_or("", source);
        // Each leading dot of a relative import goes up one level.
        let roots = match from.len() - from.trim_start_matches('.').len() {
            0 => roots.to_vec(),
            level => Vec::from_iter(path.ancestors().nth(level).map(PathBuf::from)),
        };

        let mut cursor = node.walk();
        let names = node.children_by_field_name("name", &mut cursor);
        let names = names.map(|name| source(name.child_by_field_name("name").unwrap_or(name)));
        // `from a import b` may load the submodule `a.b`, and always runs `a` itself.
        let package_init = (!from.is_empty()).then_some("__init__");
        for name in names.chain(package_init) {
            paths.extend(roots.iter().flat_map(|root| module_files(root, &format!("{from}.{name}"))));
        }
    }
    Some(paths)
}

/// The files that importing a dotted name from a folder may run.
fn module_files(root: &Path, name: &str) -> Vec<PathBuf> {
    let mut stem = root.to_path_buf();
    let mut paths = vec![];
    for part in name.split('.').filter(|part| !part.is_empty()) {
        stem.push(part);
        paths.extend([stem.with_extension("py"), stem.join("__init__.py")]);
    }
    paths
}
