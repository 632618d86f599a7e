//! Checks that all machines have the same version of rlhf and the same files. Each rank compares its own with those of rank 0.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use rlhf_base::untrusted;
use rlhf_comm::{Combine, Group};
use rlhf_kernels::philox;
use rlhf_plan::job::{InputDigests, Job, MachineInputs};
use rlhf_workers::reward::IMPORTS;
use serde::Deserialize;
use tch::Tensor;

use super::rendezvous::Hosts;
use super::{broadcast_json, broadcast_json_from};
use crate::fault::{Fault, Result};

/// Maximum number of hosts that a message lists.
const LISTED_HOSTS: usize = 4;

const SAME_FILES: &str = "copy one version to all machines, or put it on a shared file system";

/// Fails on all ranks unless they have the same version of rlhf.
pub fn check_version(local: &MachineInputs, ranks: &dyn Group, hosts: &Hosts) -> Result<()> {
    let of_rank_0 = broadcast_json(ranks, vec![local.version.clone()])?.concat();
    let difference =
        (of_rank_0 != local.version).then(|| format!("version of rlhf ({of_rank_0} and {})", local.version));
    refuse_difference(difference, "install the same version on all machines", ranks, hosts)
}

/// Fails on all ranks unless they have the same program, code, data and checkpoints.
pub fn check_files(local: &MachineInputs, ranks: &dyn Group, hosts: &Hosts) -> Result<()> {
    let of_rank_0 = broadcast_json(ranks, local.inputs.clone())?;
    let difference = differing_input(&of_rank_0, &local.inputs).or_else(|| differing_input(&local.inputs, &of_rank_0));
    refuse_difference(difference.map(|input| format!("version of {input}")), SAME_FILES, ranks, hosts)
}

/// Compares the Python files that the workers have imported while they started. Reading the code does not find all of them.
pub fn check_imports(job: &Job, ranks: &dyn Group, hosts: &Hosts) -> Result<()> {
    if job.machine_inputs.is_none() || job.graph.rewards.is_empty() {
        return Ok(());
    }
    let digest = |path: &Path| Some(philox::hash(&untrusted::read(&Path::new(&job.base).join(path)).ok()?));
    let imported = if ranks.group_rank() == 0 { imported_files(job) } else { BTreeSet::new() };
    let of_rank_0 =
        broadcast_json(ranks, imported.into_iter().filter_map(|path| Some((digest(&path)?, path))).collect())?;

    // A machine without the file imports it from another path, or reports the failed import.
    let different = of_rank_0.iter().find(|(expected, path)| digest(path).is_some_and(|local| local != *expected));
    refuse_difference(different.map(|(_, path)| format!("version of `{}`", path.display())), SAME_FILES, ranks, hosts)
}

/// Fails on all ranks if any has a `difference` from rank 0. The error names the first difference, and the hosts that have it.
pub(super) fn refuse_difference(
    difference: Option<String>,
    help: &str,
    ranks: &dyn Group,
    hosts: &Hosts,
) -> Result<()> {
    // Each rank contributes a nonzero hash of its difference, or 0.
    let mut ids = vec![0i64; ranks.members().len()];
    ids[ranks.group_rank()] = difference.as_ref().map_or(0, |text| (philox::hash(text) >> 1) as i64 | 1);
    let ids = Tensor::from_slice(&ids);
    ranks.all_reduce(&ids, Combine::Max)?;
    let ids = Vec::<i64>::try_from(&ids)?;
    let Some(rank) = ids.iter().position(|id| *id != 0) else { return Ok(()) };

    let subject = broadcast_json_from(ranks, Vec::from_iter(difference), rank)?.concat();
    let mut message = format!(
        "the processes of this run do not have the same {subject}: rank {rank} on {} differs from rank 0 on {}",
        hosts.of(rank),
        hosts.of(0)
    );

    let affected = (0..ids.len()).filter(|other| ids[*other] == ids[rank]).map(|other| hosts.of(other));
    let others = BTreeSet::from_iter(affected.filter(|host| *host != hosts.of(rank)));
    if !others.is_empty() {
        message +=
            &format!(", as do the ranks on {}", Vec::from_iter(others.iter().copied().take(LISTED_HOSTS)).join(", "));
    }
    if others.len() > LISTED_HOSTS {
        message += &format!(" and {} more", others.len() - LISTED_HOSTS);
    }
    Err(Fault::new(message).help(help))
}

/// Names one of `inputs` that the other machine, which has `others`, lacks or has in another version.
///
/// Inputs with the same label are compared first, since that can name the file that differs. Labels may contain paths,
/// which vary between machines, so any other input is missing only if none of `others` has its content.
fn differing_input(inputs: &[InputDigests], others: &[InputDigests]) -> Option<String> {
    let content = |input: &InputDigests| input.files.last().map(|file| file.digest.clone());
    let changed = inputs.iter().find_map(|input| {
        let mut same_label = others.iter().filter(|other| other.label == input.label).peekable();
        let other = *same_label.peek()?;
        same_label.all(|other| content(other) != content(input)).then(|| match differing_file(input, other) {
            Some(file) => format!("`{file}` in {}", input.label),
            None => input.label.clone(),
        })
    });

    let is_missing = |input: &&InputDigests| others.iter().all(|other| content(other) != content(input));
    changed.or_else(|| Some(inputs.iter().find(is_missing)?.label.clone()))
}

/// Names the first file in which two versions of an input differ, unless the input is that file.
fn differing_file<'i>(input: &'i InputDigests, other: &'i InputDigests) -> Option<&'i str> {
    let names = |input: &'i InputDigests| BTreeSet::from_iter(input.files.iter().map(|file| file.name.as_str()));
    let missing = names(input).symmetric_difference(&names(other)).next().copied();
    let changed = || Some(input.files.iter().zip(&other.files).find(|(a, b)| a != b)?.0.name.as_str());
    missing.or_else(changed).filter(|name| input.files.len() > 1 || !input.label.contains(name))
}

/// The files that workers have recorded as imported, relative to the program's folder if they are in it.
fn imported_files(job: &Job) -> BTreeSet<PathBuf> {
    #[derive(Deserialize)]
    struct Import {
        path: PathBuf,
    }

    let folder = Path::new(&job.base).canonicalize().unwrap_or_default();
    let entries = std::fs::read_dir(Path::new(&job.out).join(IMPORTS)).into_iter().flatten().flatten();
    let imports = entries.filter_map(|entry| serde_json::from_str(&untrusted::read(&entry.path()).ok()?).ok());
    imports.map(|Import { path }| path.strip_prefix(&folder).unwrap_or(&path).into()).collect()
}
