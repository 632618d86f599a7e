//! `rlhf launch slurm`: a batch job.

use std::io::{ErrorKind, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use rlhf_base::secrets;
use rlhf_driver::shell::quoted;
use rlhf_driver::{Error, Result};
use rlhf_plan::job::{RANKS, RESUME};

use super::environment::Environment;
use super::servers::{self, NodeServer};
use super::{ClusterJob, Directory, NOTICE, executable, fill, libtorch};
use crate::args::Slurm;
use crate::output;

const SCRIPT: &str = include_str!("slurm.sh");
const SERVERS: &str = include_str!("slurm_servers.sh");
const REQUEUE: &str = include_str!("slurm_requeue.sh");

/// Prints the batch script or submits it.
pub fn launch(args: &Slurm, job: &ClusterJob) -> Result<u8> {
    let script = script(args, job)?;
    warn_of_unplanned_resources(args, job);
    if args.print {
        libtorch::warn_if_missing(job);
        output::raw(&script);
        return Ok(0);
    }

    libtorch::prepare(&args.cluster, job)?;
    let id = submit(&script)?;
    output::out(&format!("submitted as job {id}; `scancel {id}` ends it\n"));
    Ok(0)
}

/// Warns of sbatch options that reserve other nodes or GPUs than the job is planned for.
fn warn_of_unplanned_resources(args: &Slurm, job: &ClusterJob) {
    let nodes = job.allocation.nodes;
    let gpus = gpus_used(args, job, args.engine.servers.map_or(0, usize::from));

    for (at, option) in args.options.iter().enumerate() {
        // The value is attached, or the next word: `-N3`, `--gres=gpu:h100:8`, `--nodes 3`.
        let next = args.options.get(at + 1).filter(|word| !word.starts_with('-'));
        let option = next.map_or(option.clone(), |value| format!("{option} {value}"));
        let begins_with = |prefixes: &[&str]| prefixes.iter().any(|prefix| option.starts_with(prefix));

        let (flag, planned) = if begins_with(&["--nodes", "-N"]) {
            ("--nodes", nodes)
        } else if begins_with(&["--gpus-per-"]) || begins_with(&["--gres"]) && option.contains("gpu") {
            ("--gpus", gpus)
        } else if begins_with(&["--gpus", "-G"]) {
            ("--gpus", nodes * gpus)
        } else {
            continue;
        };
        let requested = option.rsplit(['=', ':', ' ', 'N', 'G']).next();
        if requested != Some(&planned.to_string()) {
            output::err(&format!(
                "warning: the job is planned without sbatch's `{option}`, so devices may be idle or missing; give `{flag} N` before the `--`\n"
            ));
        }
    }
}

fn script(args: &Slurm, job: &ClusterJob) -> Result<String> {
    // An #SBATCH line is a shell comment, so quoting cannot keep a newline from ending it.
    let mut in_comments = std::iter::once(&job.name).chain(&args.options);
    if let Some(word) = in_comments.find(|word| word.contains(char::is_control)) {
        return Err(Error::usage(
            format!("{word:?} has a control character, which cannot appear in a batch script"),
            "rename the program, or write the option on one line",
        ));
    }

    let folder = std::env::current_dir()
        .map_err(|e| Error::failed(format!("no working directory: {e}"), "change to another directory"))?;
    let words = std::iter::once(executable()?).chain(job.words.iter().cloned());
    let words: Vec<String> = words.map(|word| quoted(&word)).collect();
    // Secrets reach the job with the rest of the environment that sbatch passes on.
    let environment = Environment::of(&args.cluster.run).settings;
    let exports = environment.iter().map(|(name, value)| format!("export {name}={}", quoted(value)));
    let options = args.options.iter();
    let options = options.map(|option| format!("#SBATCH {}", quoted(option)));

    // Without a CPU request a job gets one core and a fraction of the memory.
    let asks_cpus = |option: &String| option.starts_with("--cpus") || option.starts_with("-c");
    let asks_memory =
        |option: &String| matches!(option.split('=').next(), Some("--mem" | "--mem-per-cpu" | "--mem-per-gpu"));
    let machine = if args.options.iter().any(asks_cpus) {
        ""
    } else if args.options.iter().any(asks_memory) {
        // sbatch refuses two kinds of memory request.
        "#SBATCH --exclusive"
    } else {
        "#SBATCH --exclusive\n#SBATCH --mem=0"
    };

    let servers = servers::on_node(&args.cluster, &args.engine, listen_address(job))?;
    let gpus = gpus_used(args, job, servers.len());
    let gpus = (gpus > 0).then(|| format!("#SBATCH --gpus-per-node={gpus}"));

    let srun = format!("srun --kill-on-bad-exit=1 --cpu-bind=none {}", words.join(" "));
    let (requeue, start) = match requeue_lines(job, &srun) {
        Some(start) => {
            let notice = notice(args);
            let options = format!("#SBATCH --signal=TERM@{notice}\n#SBATCH --requeue\n#SBATCH --open-mode=append");
            (options, start)
        }
        None => (String::new(), format!("exec {srun}")),
    };

    let values = [
        ("name", quoted(&job.name)),
        ("nodes", job.allocation.nodes.to_string()),
        ("machine", machine.into()),
        ("gpus", gpus.unwrap_or_default()),
        ("requeue", requeue),
        ("options", options.collect::<Vec<_>>().join("\n")),
        ("folder", quoted(&folder.display().to_string())),
        ("environment", exports.collect::<Vec<_>>().join("\n")),
        ("servers", server_lines(args, job, &servers)),
        ("start", start),
    ];
    Ok(fill(SCRIPT, &values))
}

/// The address at which the inference servers listen.
fn listen_address(job: &ClusterJob) -> &'static str {
    if job.allocation.nodes == 1 { "127.0.0.1" } else { "0.0.0.0" }
}

/// A shell expression for the hosts at which the run reaches the inference servers.
fn server_hosts(job: &ClusterJob) -> &'static str {
    if job.allocation.nodes == 1 { "127.0.0.1" } else { "$(scontrol show hostnames \"$SLURM_JOB_NODELIST\")" }
}

/// Counts the GPUs of a node that the ranks and the first `servers` inference servers use. The ranks get the first
/// GPUs, and the servers follow in order.
fn gpus_used(args: &Slurm, job: &ClusterJob, servers: usize) -> usize {
    job.gpus.unwrap_or(0) + servers * usize::from(args.engine.server_gpus)
}

/// Returns the lines that start the servers and list them in the environment.
fn server_lines(args: &Slurm, job: &ClusterJob, servers: &[NodeServer]) -> String {
    if servers.is_empty() {
        return String::new();
    }

    let path =
        args.server_env.iter().map(|dir| format!("PATH={}:\"$PATH\" ", quoted(&dir.join("bin").to_string_lossy())));
    let path: String = path.collect();
    let calls = servers.iter().enumerate().map(|(index, NodeServer { command, port })| {
        // The script selects a server's GPUs with `cut -f FIRST-LAST`, which counts from 1 and includes both ends.
        let first = gpus_used(args, job, index) + 1;
        let last = gpus_used(args, job, index + 1);
        format!("serve {port} {first}-{last} {}", quoted(&format!("{path}{command}")))
    });

    let values = [
        ("restarts", job.restarts.to_string()),
        ("hosts", server_hosts(job).into()),
        ("calls", Vec::from_iter(calls).join("\n")),
    ];
    fill(SERVERS, &values).trim_end().into()
}

/// Returns the end of a script that runs `srun` and requeues its job; `None` for a run that saves nothing.
fn requeue_lines(job: &ClusterJob, srun: &str) -> Option<String> {
    // Only a restart gets `--continue`, so that the first start refuses a directory that another submission has filled.
    let continues = "${SLURM_RESTART_COUNT:+--continue}";
    let quoted_path = |dir: &Path| quoted(&dir.display().to_string());
    let (out, command) = match &job.directory {
        Directory::Unsaved => return None,
        Directory::Resumed(dir) => (quoted_path(dir), srun.into()),
        Directory::New(dir) => (quoted_path(dir), format!("{srun} {continues}")),
        Directory::PerJob => {
            (quoted(&format!("runs/{}-job-", job.name)) + "$SLURM_JOB_ID", format!("{srun} --out \"$out\" {continues}"))
        }
    };

    // The shell test for the exit codes that requeue the job. 130 means that the run was asked to stop, by the time
    // limit or a preemption. Other codes above 128 are killed processes, which count only if restarts are allowed.
    let exit_code_test = match job.restarts {
        0 => "-eq 130",
        _ => "-gt 128",
    };
    let values = [
        ("out", out),
        ("signal", exit_code_test.into()),
        ("state", RESUME.into()),
        ("ranks", RANKS.into()),
        ("restarts", job.restarts.to_string()),
        ("command", command),
    ];
    Some(fill(REQUEUE, &values).trim_end().into())
}

/// Seconds between SIGTERM and the time limit: by default at most a quarter of a short job.
fn notice(args: &Slurm) -> u64 {
    let quarter = time_limit(&args.options).map_or(u64::MAX, |limit| limit / 4);
    let given = args.cluster.notice.map(u64::from);
    given.unwrap_or(quarter.min(NOTICE.into()))
}

/// Parses sbatch's last `--time` to seconds: `M`, `M:S`, `H:M:S`, `D-H`, `D-H:M` or `D-H:M:S`. `None` without a limit.
fn time_limit(options: &[String]) -> Option<u64> {
    let text = options.iter().enumerate().rev().find_map(|(i, option)| match option.as_str() {
        "--time" | "-t" => options.get(i + 1).map(String::as_str),
        _ => option.strip_prefix("--time=").or(option.strip_prefix("-t")),
    })?;

    let parts: Vec<&str> = text.split(['-', ':']).collect();
    let units: &[u64] = match parts.len() {
        _ if text.contains('-') => &[86400, 3600, 60, 1],
        3 => &[3600, 60, 1],
        _ => &[60, 1],
    };
    let seconds = |(part, unit): (&&str, &u64)| Some(u64::from(part.parse::<u32>().ok()?) * unit);
    let limit: Option<u64> = parts.iter().zip(units).map(seconds).sum();
    limit.filter(|limit| *limit > 0)
}

/// Pipes the script to sbatch and returns the job id.
fn submit(script: &str) -> Result<String> {
    let cannot_run = |e: std::io::Error| match e.kind() {
        ErrorKind::NotFound => Error::failed(
            "`sbatch` was not found",
            "run this on a machine from which SLURM jobs are submitted, or write the script with `--print` \
             and submit it there",
        ),
        _ => Error::failed(format!("`sbatch` cannot be run: {e}"), "try `sbatch --version`"),
    };

    let mut child = Command::new("sbatch")
        .arg("--parsable")
        .envs(secrets::key_variable())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(cannot_run)?;
    if let Some(mut input) = child.stdin.take() {
        // If sbatch stops reading, it prints its own error.
        let _ = input.write_all(script.as_bytes());
    }

    let result = child.wait_with_output().map_err(cannot_run)?;
    if !result.status.success() {
        return Err(Error::failed(
            "SLURM rejected the job",
            "options for sbatch go after `--`: `-- --partition=gpu --time=2:00:00`",
        ));
    }

    // sbatch prints `4711`, or `4711;cluster`.
    let stdout = String::from_utf8_lossy(&result.stdout);
    let job = stdout.trim().split(';').next().unwrap_or_default();
    Ok(job.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_limit_parses_the_formats_of_sbatch() {
        for (options, seconds) in [
            ("--time=10", Some(600)),
            ("--time 10:30", Some(630)),
            ("-t 2:00:00", Some(7200)),
            ("-t1-2", Some(93600)),
            ("--time=5 --time=0-0:1:5 --time-min=1", Some(65)),
            ("--time=0", None),
            ("--time=UNLIMITED", None),
            ("--tmp=5", None),
        ] {
            let words: Vec<String> = options.split(' ').map(String::from).collect();
            assert_eq!(time_limit(&words), seconds, "{options}");
        }
    }
}
