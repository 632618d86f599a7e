//! `rlhf launch`: a run on the nodes of a cluster. The cluster starts one `rlhf run` per node, which reads its task index from
//! the environment ([`rlhf_driver::launch::LauncherEnv`]) and starts its ranks.

mod environment;
mod kubernetes;
mod libtorch;
mod preflight;
mod ray;
mod servers;
mod slurm;

use std::path::{Path, PathBuf};

use rlhf_base::fault_policy::FaultPolicy;
use rlhf_base::secrets;
use rlhf_driver::plan::allocation::{Allocation, NamedCluster};
use rlhf_driver::plan::placement;
use rlhf_driver::run::{check_all_reduce, requested_device};
use rlhf_driver::run_dir::branch_point::BranchPoint;
use rlhf_driver::run_dir::resume::StoredRun;
use rlhf_driver::{DeviceType, Error, Result, RunDir};
use rlhf_plan::job::Job;

use super::run::program;
use crate::args::{Cli, ClusterRun, Launch, Plan, Run, Slurm};
use crate::{output, words};

/// Submits a program to a cluster.
pub fn launch(args: &Launch) -> Result<u8> {
    let (name, cluster) = match args {
        Launch::Slurm(args) => ("slurm", &args.cluster),
        Launch::Ray(cluster) => ("ray", cluster),
        Launch::Kubernetes(args) => ("kubernetes", &args.cluster),
    };
    let run = &cluster.run;
    if run.help {
        let help = Cli::subcommand(&["launch", name]).render_help();
        output::out(&format!("{help}\n"));
        return Ok(0);
    }

    if run.watch {
        return Err(Error::usage(
            "`--watch` is for runs on this machine",
            "omit it; `rlhf check --watch` checks a program while you write it",
        ));
    }
    check_all_reduce()?;
    FaultPolicy::from_env()?;

    // The arguments after `rlhf launch CLUSTER` are passed on as typed, except for the options of sbatch.
    let mut words: Vec<String> = std::env::args().skip(3).collect();
    if let Launch::Slurm(args) = args
        && !args.options.is_empty()
    {
        // The `--` before the options is dropped too.
        words.truncate(words.len() - args.options.len() - 1);
    }
    let mut job = describe_job(cluster, &words)?;

    seal_secrets(run, &mut job.words);
    // A job that this process submits gets the key from it.
    let is_printed = matches!(args, Launch::Kubernetes(_) | Launch::Slurm(Slurm { print: true, .. }));
    if is_printed && secrets::is_key_temporary() {
        let help = "set RLHF_CACHE to a directory that can be written, or set RLHF_SEALING_KEY";
        return Err(Error::failed("the key of the job's encrypted arguments cannot be stored", help));
    }
    refuse_secret_options(args)?;
    warn_of_device_mismatch(&job);
    preflight::check(args, run, &job)?;

    match args {
        Launch::Kubernetes(args) => kubernetes::launch(args, &job),
        Launch::Slurm(args) => slurm::launch(args, &job),
        Launch::Ray(args) => ray::launch(args, &job),
    }
}

/// Encrypts the secrets in the arguments of a job, which the cluster stores and every node's process list shows.
fn seal_secrets(run: &Run, words: &mut [String]) {
    // Compiling registers the values of secret params. A program that cannot be opened is no error here, since it may
    // exist only in the container. Any of its text params may then be a secret.
    let is_known = program(run).is_ok_and(|program| program.compile().graph.is_some());
    let is_text = |value: &str| value.parse::<f64>().is_err() && value.parse::<bool>().is_err();
    for word in words {
        *word = match word.split_once('=') {
            Some((name, value)) if !is_known && words::is_param_name(name) && is_text(value) => {
                format!("{name}={}", secrets::seal_whole(value))
            }
            _ => secrets::seal(word),
        };
    }
}

/// Refuses a secret in the options of sbatch or of the inference servers, which could not unseal it.
fn refuse_secret_options(args: &Launch) -> Result<()> {
    let options = match args {
        Launch::Slurm(args) => Vec::from_iter(args.options.iter().chain(&args.engine.server_options)),
        Launch::Kubernetes(args) => Vec::from_iter(&args.engine.server_options),
        Launch::Ray(_) => vec![],
    };
    match options.into_iter().find(|option| secrets::mask(option) != **option) {
        Some(option) => Err(Error::usage(
            format!("`{option}` would put a secret into the job, which the cluster stores"),
            "put it into an environment variable, and name that in the engine's `token:` or the reward's `env:`",
        )),
        None => Ok(()),
    }
}

/// Warns if the job reserves GPUs and runs on CPUs, or the reverse. Either can be meant: rewards use GPUs too, and some clusters
/// give a job all those of its nodes.
fn warn_of_device_mismatch(job: &ClusterJob) {
    match (job.allocation.device, job.gpus) {
        (DeviceType::Cpu, Some(gpus)) => {
            output::err(&format!("warning: with `--device cpu`, the ranks leave all GPUs of `--gpus {gpus}` idle\n"))
        }
        (DeviceType::Cuda, None) => {
            output::err("warning: the job runs on GPUs and reserves none; `--gpus N` reserves N on each node\n")
        }
        _ => {}
    }
}

/// The job description common to all cluster types.
struct ClusterJob {
    /// File stem of the program.
    name: String,
    /// Arguments of `rlhf` on each node.
    words: Vec<String>,
    allocation: Allocation,
    /// GPUs that are reserved on each node, beside those of inference servers.
    gpus: Option<usize>,
    /// The value of `--ranks` in `words`, whether the user gave it or [`describe_job`] added it.
    stated_ranks: Option<usize>,
    /// Ranks per node, as far as the command line determines it.
    ranks_per_node: usize,
    directory: Directory,
    /// The value of `--restarts`, which covers killed processes too.
    restarts: u32,
}

/// The run directory, in which a restarted job finds its last save.
enum Directory {
    /// `--no-save` leaves nothing to resume, so the job is started once.
    Unsaved,
    /// The user has asked to resume in this directory, with `--resume` or with `--out` and `--continue`.
    Resumed(PathBuf),
    /// The user has named a new directory with `--out`. A restart must add `--continue`.
    New(PathBuf),
    /// The user has named no directory. The launcher derives `--out` from the job's id, so that two submissions never
    /// share it. A restart must add `--continue`.
    PerJob,
}

impl Directory {
    fn of(run: &Run) -> Directory {
        match (run.resume.clone(), run.out.clone()) {
            _ if run.no_save => Directory::Unsaved,
            (Some(dir), _) => Directory::Resumed(dir),
            (None, Some(dir)) if run.continues => Directory::Resumed(dir),
            (None, Some(dir)) => Directory::New(dir),
            (None, None) => Directory::PerJob,
        }
    }
}

/// Default of `--notice`, in seconds. A large model finishes its iteration and saves for a minute or two.
const NOTICE: u16 = 300;

/// Default of `--restarts` on a cluster.
const RESTARTS: u32 = 3;

/// Flags that take a value and are not passed on: those of `launch` itself, and `--params`.
const LAUNCH_FLAGS: [&str; 11] = [
    "--nodes",
    "--gpus",
    "--notice",
    "--image",
    "--volume",
    "--params",
    "--servers",
    "--server-gpus",
    "--server-options",
    "--server-env",
    "--server-image",
];

/// Decides the nodes, GPUs and ranks of a job, and builds the `rlhf run` command that each node executes. `words` are
/// the user's arguments; `--ranks`, `--device` and `--restarts` are added where the job implies them.
fn describe_job(cluster: &ClusterRun, words: &[String]) -> Result<ClusterJob> {
    let run = &cluster.run;
    let parent = run.from.as_deref().map(BranchPoint::parse);
    let file = match (&run.resume, &parent) {
        (Some(dir), _) => {
            // This refuses a program that is named beside `--resume`.
            super::run::new_length(run)?;
            dir.as_path()
        }
        (None, Some(parent)) => parent.run.as_path(),
        (None, None) => Path::new(words::program_name(&run.words)?.0),
    };

    let continued = if run.continues { run.out.as_ref() } else { None };
    let resumed = run.resume.as_ref().or(continued);
    let stored = resumed.and_then(|dir| StoredRun::read(&RunDir::new(dir)).ok());
    let stored = stored.or_else(|| parent.as_ref()?.read().ok()).map(|earlier| earlier.job);
    let allocation = allocate(cluster, stored.as_ref())?;
    let nodes = allocation.nodes;
    let allocated_gpus = if allocation.device == DeviceType::Cuda { allocation.devices } else { None };
    let gpus = cluster.gpus.map(usize::from).or(allocated_gpus);

    let reserved = gpus.or(allocation.devices).map(|devices| nodes * devices);
    // With `--continue`, a job that reserves devices ignores the stored plan, and is placed on those devices as a new
    // run would be.
    let inherits_plan = run.resume.is_some() || parent.is_some();
    let uses_stored_plan = inherits_plan || reserved.is_none();
    let stored = if uses_stored_plan { stored } else { None };
    let ranks = run.plan.ranks.or_else(|| planned_ranks(run, stored.as_ref(), &allocation)).or(reserved);
    if let Some(ranks) = ranks.filter(|ranks| !ranks.is_multiple_of(nodes)) {
        return Err(Error::usage(
            format!("{ranks} ranks cannot be divided among {nodes} machines"),
            format!("`--ranks` takes a multiple of {nodes} here"),
        ));
    }
    if let Some(ranks) = ranks {
        allocation.check_ranks(ranks)?;
    }

    let mut arguments = vec!["run".to_string()];
    arguments.extend(forwarded_arguments(words));
    arguments.extend(params_of_files(run)?);

    // The search for a plan must be told the number of ranks. A layout, a plan file and a resumed run imply it.
    let has_plan = inherits_plan || stored.is_some() || run.plan.layout.is_some() || run.plan.plan.is_some();
    let needs_rank_count = !has_plan || run.plan.options().is_auto();
    let stated_ranks = if needs_rank_count { ranks } else { run.plan.ranks };
    if run.plan.ranks.is_none()
        && let Some(ranks) = stated_ranks
    {
        arguments.extend(["--ranks".into(), ranks.to_string()]);
    }
    if cluster.gpus.is_some() && !arguments.iter().any(|word| word.starts_with("--device")) {
        arguments.extend(["--device".into(), "cuda".into()]);
    }

    let restarts = if run.no_save {
        0
    } else if arguments.iter().any(|word| word.starts_with("--restarts")) {
        run.restarts
    } else {
        arguments.extend(["--restarts".into(), RESTARTS.to_string()]);
        RESTARTS
    };

    let stem = file.file_stem().unwrap_or_default();
    Ok(ClusterJob {
        name: stem.to_string_lossy().into(),
        words: arguments,
        allocation,
        gpus,
        stated_ranks,
        ranks_per_node: ranks.map_or(1, |ranks| ranks / nodes),
        directory: Directory::of(run),
        restarts,
    })
}

/// Returns the allocation that the flags ask for. `stored` is the job of a run that will resume.
fn allocate(cluster: &ClusterRun, stored: Option<&Job>) -> Result<Allocation> {
    let on = cluster.run.on.as_deref().map(NamedCluster::read).transpose()?;
    let implied = cluster.gpus.map(|_| DeviceType::Cuda).or(on.as_ref().map(NamedCluster::device));
    let device = cluster.run.device.map(Into::into).or(implied).or(stored.map(|job| job.device));
    let device = requested_device(device)?.unwrap_or_default();

    // `--only-rank` needs one GPU, whatever the plan.
    let plans_for_gpus = device == DeviceType::Cuda && cluster.run.only_rank.is_none();
    let gpus = if plans_for_gpus { cluster.gpus } else { None };
    Allocation::new(cluster.nodes.map(usize::from), gpus.map(usize::from), device, on)
}

/// Returns the params of `--params` as `name=value`: the nodes may lack the files, or start after these were edited.
fn params_of_files(run: &Run) -> Result<Vec<String>> {
    if run.params.files.is_empty() {
        return Ok(vec![]);
    }

    let (_, given) = words::split(&run.words)?;
    let params = words::params(&given, &run.params)?;
    let written = params.overrides()?;
    let mut overrides = match program(run) {
        Ok(program) => {
            let resolved = program.command_params();
            written
                .into_iter()
                .map(|param| resolved.iter().find(|(name, _)| *name == param.0).cloned().unwrap_or(param))
                .collect()
        }
        // The program may exist only in the container.
        Err(_) => written,
    };
    overrides.retain(|param| !given.contains(param));

    let word = |(name, value): (String, String)| {
        if !words::is_param_name(&name) {
            let message = format!("`{name}` cannot be the name of a param");
            return Err(Error::usage(message, "`rlhf run FILE --help` lists the params"));
        }
        Ok(format!("{name}={value}"))
    };
    overrides.into_iter().map(word).collect()
}

/// Returns the world size of the stored, the given or the program's plan, if there is one.
fn planned_ranks(run: &Run, stored: Option<&Job>, allocation: &Allocation) -> Option<usize> {
    let options = run.plan.options();
    if options.is_auto() {
        return stored.map(|job| allocation.resumed_ranks(job));
    }
    if let Some(layout) = options.layout {
        return Some(layout.ranks());
    }
    if let Some(job) = stored
        && run.plan == Plan::default()
    {
        return Some(job.placement.ranks);
    }

    // The files may exist only in the container, and errors in them are reported later.
    let program = program(run).ok()?;
    let mut compiled = program.compile();
    let mut graph = compiled.graph?;
    placement::given(&options, None, &program, &mut graph, &mut compiled.sources).ok()?;
    Some(graph.place?.cluster.devices())
}

/// Filters the arguments that are passed on to `rlhf run`.
fn forwarded_arguments(words: &[String]) -> Vec<String> {
    let mut kept = vec![];
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let launch_flag = LAUNCH_FLAGS.iter().find(|flag| word.starts_with(**flag));
        match launch_flag.map(|flag| &word[flag.len()..]) {
            // The flag's value is the next argument.
            Some("") => drop(words.next()),
            Some(rest) if rest.starts_with('=') => {}
            _ if word == "--print" => {}
            _ => kept.push(word.clone()),
        }
    }
    kept
}

/// Returns the path of this executable, which is the same on all nodes.
fn executable() -> Result<String> {
    match std::env::current_exe() {
        Ok(path) => Ok(path.display().to_string()),
        Err(e) => {
            Err(Error::failed(format!("the path of this executable is unknown: {e}"), "start it by its full path"))
        }
    }
}

/// Substitutes the `@name@` placeholders of a template in one pass, so values are not expanded. Lines left empty are dropped.
fn fill(text: &str, values: &[(&str, String)]) -> String {
    let mut result = String::new();
    for line in text.lines() {
        let parts = line.split('@').enumerate().map(|(i, part)| {
            let is_placeholder = i % 2 == 1;
            let value = values.iter().find(|(name, _)| is_placeholder && *name == part);
            value.map_or(part, |(_, value)| value)
        });
        let filled: String = parts.collect();
        if line.is_empty() || !filled.trim().is_empty() {
            result += &format!("{filled}\n");
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwarded_arguments_omit_the_flags_of_launch() {
        let words = "grpo.rlhf --nodes 4 lr=1e-5 --gpus=8 --seed 7 --print --ranks 32 --quiet";
        let words: Vec<String> = words.split(' ').map(String::from).collect();
        let expected = "grpo.rlhf lr=1e-5 --seed 7 --ranks 32 --quiet";
        assert_eq!(forwarded_arguments(&words).join(" "), expected);
    }

    #[test]
    fn fill_substitutes_placeholders_once_and_drops_emptied_lines() {
        let values = [("a", String::new()), ("b", "two\nlines".to_string())];
        assert_eq!(fill("@a@", &[("a", "@b@".into()), ("b", "x".into())]), "@b@\n");
        assert_eq!(fill("@a@\n\nx @b@\n", &values), "\nx two\nlines\n");
    }
}
