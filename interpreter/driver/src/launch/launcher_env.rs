//! Environment variables of external launchers: torchrun, SLURM, MPI, Kubernetes, or a script that sets `RLHF_TASK`.
//!
//! A launcher starts `rlhf run` several times for one run. Each of those processes is a *task*, as in SLURM, and starts
//! one or more ranks.
//!
//! The number of nodes comes from the first of `RLHF_MACHINES`, `GROUP_WORLD_SIZE`, `OMPI_MCA_orte_num_nodes` and
//! `SLURM_STEP_NUM_NODES` that is set. Without `MASTER_ADDR`, the rendezvous is at the first node of SLURM's list. A
//! `TORCHELASTIC_MAX_RESTARTS` above 0 acts like `RLHF_RELAUNCH=all`, under which a run does not wait for an
//! unreachable machine, but it leaves the exit code at 1.

use super::hosts;
use crate::{Error, Result};

/// This process's position among those that an external launcher started for one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LauncherEnv {
    /// Index of this process.
    pub task: usize,
    /// Number of processes.
    pub tasks: usize,
    /// Number of processes on this node, including this one.
    pub on_node: usize,
    /// Number of nodes, if the launcher tells all processes the same; else 1.
    pub machines: usize,
    /// Rendezvous address, `host:port`.
    pub meet: String,
    /// Job id, unique to this attempt. The first process's id names the run directory; under torchrun the others' may differ.
    pub job: Option<String>,
}

/// Names of the variables that one kind of launcher sets.
struct LauncherVariables {
    task: &'static str,
    tasks: &'static str,
    on_node: &'static str,
    /// Parts of the job id: the job, its step, its restart count.
    job: &'static [&'static str],
}

/// Known launchers. The first whose `task` and `tasks` are both set wins, so inner launchers precede outer ones: `srun torchrun
/// …` sets the variables of both.
///
/// SLURM sets `SLURM_PROCID` in batch scripts and interactive shells too, but `SLURM_STEP_NUM_TASKS` only under `srun`, where
/// `SLURM_NTASKS` may be that of the whole job.
const LAUNCHERS: [LauncherVariables; 7] = [
    LauncherVariables { task: "RLHF_TASK", tasks: "RLHF_TASKS", on_node: "RLHF_TASKS_HERE", job: &["RLHF_JOB"] },
    LauncherVariables {
        task: "JOB_COMPLETION_INDEX",
        tasks: "RLHF_TASKS",
        on_node: "RLHF_TASKS_HERE",
        job: &["RLHF_JOB"],
    },
    LauncherVariables {
        task: "RANK",
        tasks: "WORLD_SIZE",
        on_node: "LOCAL_WORLD_SIZE",
        job: &["TORCHELASTIC_RUN_ID", AGENT_RESTARTS],
    },
    LauncherVariables {
        task: "OMPI_COMM_WORLD_RANK",
        tasks: "OMPI_COMM_WORLD_SIZE",
        on_node: "OMPI_COMM_WORLD_LOCAL_SIZE",
        job: &["PMIX_NAMESPACE"],
    },
    LauncherVariables {
        task: "MV2_COMM_WORLD_RANK",
        tasks: "MV2_COMM_WORLD_SIZE",
        on_node: "MV2_COMM_WORLD_LOCAL_SIZE",
        job: &["PMI_JOBID"],
    },
    LauncherVariables { task: "PMI_RANK", tasks: "PMI_SIZE", on_node: "MPI_LOCALNRANKS", job: &["PMI_JOBID"] },
    LauncherVariables {
        task: "SLURM_PROCID",
        tasks: "SLURM_STEP_NUM_TASKS",
        on_node: "",
        job: &["SLURM_JOB_ID", "SLURM_STEP_ID", "SLURM_RESTART_COUNT"],
    },
];

/// Variables that SLURM, PBS, LSF and Flux set in a job, even if no launcher runs in it.
const SCHEDULER_JOBS: [&str; 4] = ["SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID", "FLUX_JOB_ID"];

/// torchrun's count of restarts, which each machine's agent keeps by itself.
const AGENT_RESTARTS: &str = "TORCHELASTIC_RESTART_COUNT";

/// Default rendezvous port, as in torchrun.
const PORT: u16 = 29500;

/// Range of the ports derived from a job id, below the ephemeral range.
const PORTS: std::ops::Range<u64> = 20000..32000;

impl LauncherEnv {
    /// Reads the environment. `None` without an external launcher, when this process starts all ranks itself.
    pub fn detect() -> Result<Option<LauncherEnv>> {
        LauncherEnv::read(&|name| std::env::var(name).ok()).map_err(|message| {
            Error::usage(
                message,
                "each process of a run needs RLHF_TASK (its index from 0), RLHF_TASKS (the number of processes) and \
                 RLHF_MEET=HOST:PORT (where the first one listens); without these variables `rlhf run` starts all ranks \
                 itself",
            )
        })
    }

    /// Whether a scheduler or a launcher has started this process, also as the only one of its job.
    pub(crate) fn is_cluster_job() -> bool {
        let is_set = |name: &str| std::env::var(name).is_ok_and(|value| !value.trim().is_empty());
        SCHEDULER_JOBS.into_iter().any(is_set)
            || LAUNCHERS.iter().any(|launcher| is_set(launcher.task) && is_set(launcher.tasks))
    }

    /// The error names the variable that is invalid or missing.
    fn read(variable: &dyn Fn(&str) -> Option<String>) -> Result<Option<LauncherEnv>, String> {
        let variable = |name: &str| variable(name).filter(|value| !value.trim().is_empty());
        let is_set =
            |launcher: &&LauncherVariables| variable(launcher.task).is_some() && variable(launcher.tasks).is_some();
        let Some(launcher) = LAUNCHERS.iter().find(is_set) else {
            return Ok(None);
        };

        let number = |name: &str| match variable(name) {
            Some(text) => match text.trim().parse::<usize>() {
                Ok(n) => Ok(Some(n)),
                Err(_) => Err(format!("{name}={text} is not a number")),
            },
            None => Ok(None),
        };
        let task = number(launcher.task)?.unwrap_or(0);
        let tasks = number(launcher.tasks)?.unwrap_or(1);
        if tasks <= 1 {
            return Ok(None);
        }
        if task >= tasks {
            return Err(format!("{}={task} is not below {}={tasks}", launcher.task, launcher.tasks));
        }

        let on_node = number(launcher.on_node)?.or_else(|| slurm_tasks_here(&variable));
        let on_node = on_node.unwrap_or(1);
        let node_count_variables =
            ["RLHF_MACHINES", "GROUP_WORLD_SIZE", "OMPI_MCA_orte_num_nodes", "SLURM_STEP_NUM_NODES"];
        let machines = node_count_variables.into_iter().find_map(|name| variable(name)?.parse().ok());

        let job = job_id(launcher.job, &variable);
        // All tasks must derive the same port from the id, so this one omits the count that can differ between machines.
        let common_id = job_id(launcher.job, &|part| if part == AGENT_RESTARTS { None } else { variable(part) });
        let is_one_machine = on_node >= tasks;
        let meet = rendezvous_address(&variable, is_one_machine, common_id.as_deref())?;
        Ok(Some(LauncherEnv {
            task,
            tasks,
            on_node: on_node.clamp(1, tasks),
            machines: machines.unwrap_or(1).clamp(1, tasks),
            meet,
            job,
        }))
    }
}

type Variable<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Joins the parts of the job id into a valid file name.
fn job_id(parts: &[&str], variable: Variable) -> Option<String> {
    // torchrun's default run id is `none`.
    let first = variable(parts[0]).filter(|name| name != "none")?;
    let rest = parts[1..].iter().filter_map(|part| variable(part));
    let values: Vec<String> = std::iter::once(first).chain(rest).collect();
    let is_special = |c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c);
    Some(values.join(".").replace(is_special, "-"))
}

/// Returns the rendezvous address, at which rank 0 listens.
fn rendezvous_address(variable: Variable, one_machine: bool, job: Option<&str>) -> Result<String, String> {
    if let Some(meet) = variable("RLHF_MEET") {
        return match meet.rsplit_once(':').map(|(_, port)| port.parse::<u16>()) {
            Some(Ok(_)) => Ok(meet),
            _ => Err(format!("RLHF_MEET={meet} is not HOST:PORT")),
        };
    }

    let master_port = variable("MASTER_PORT").and_then(|port| port.parse::<u16>().ok());
    // With its agent store, torchrun itself listens on `MASTER_PORT`.
    let is_master_port_taken = variable("TORCHELASTIC_USE_AGENT_STORE").is_some_and(|v| v == "True");
    let port = match (master_port, job) {
        (Some(port), _) if !is_master_port_taken => port,
        (Some(port), job) => port_of(&format!("{port} {}", job.unwrap_or_default())),
        (None, Some(job)) => port_of(job),
        (None, None) => PORT,
    };

    let nodes = || variable("SLURM_STEP_NODELIST").or_else(|| variable("SLURM_JOB_NODELIST"));
    let host = match variable("MASTER_ADDR") {
        // On one node loopback suffices, whatever host name the launcher gives.
        _ if one_machine => Some("127.0.0.1".into()),
        Some(host) => Some(host),
        None => nodes().and_then(|nodes| hosts::first(&nodes)),
    };
    let host = host.ok_or("no rendezvous address is set for the ranks")?;
    let is_bare_ipv6 = host.contains(':') && !host.starts_with('[');
    Ok(if is_bare_ipv6 { format!("[{host}]:{port}") } else { format!("{host}:{port}") })
}

/// Hashes a job id to a port (FNV-1a), so that a job's processes agree and other jobs most likely differ.
fn port_of(job: &str) -> u16 {
    let hash = job
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3));
    let port = PORTS.start + hash % (PORTS.end - PORTS.start);
    u16::try_from(port).unwrap_or(PORT)
}

/// Returns the number of this SLURM step's tasks on this node.
fn slurm_tasks_here(variable: Variable) -> Option<usize> {
    let node: usize = variable("SLURM_NODEID")?.parse().ok()?;
    let counts = hosts::counts(&variable("SLURM_STEP_TASKS_PER_NODE")?);
    counts.get(node).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses an environment written as `A=1 B=2`.
    fn read(environment: &str) -> Result<Option<LauncherEnv>, String> {
        let set: Vec<(&str, &str)> = environment.split_whitespace().filter_map(|word| word.split_once('=')).collect();
        LauncherEnv::read(&|name| {
            let found = set.iter().find(|(key, _)| *key == name);
            found.map(|(_, value)| value.to_string())
        })
    }

    fn address(environment: &str) -> String {
        read(environment).expect(environment).expect(environment).meet
    }

    /// Returns task, tasks, tasks on this node, rendezvous address and job id.
    fn launched(environment: &str) -> (usize, usize, usize, String, Option<String>) {
        let launched = read(environment).expect(environment).expect(environment);
        (launched.task, launched.tasks, launched.on_node, launched.meet, launched.job)
    }

    /// Environment of the last task of `srun -N2 -n4`.
    const STEP: &str = "SLURM_JOB_ID=4711 SLURM_JOB_NODELIST=machine[1-2] SLURM_LOCALID=1 SLURM_NODEID=1 \
        SLURM_NTASKS=4 SLURM_PROCID=3 SLURM_STEP_ID=0 SLURM_STEP_NODELIST=machine[1-2] \
        SLURM_STEP_NUM_NODES=2 SLURM_STEP_NUM_TASKS=4 SLURM_STEP_TASKS_PER_NODE=2(x2)";

    /// Environment of the second of two torchrun workers.
    const TORCHRUN: &str = "RANK=1 LOCAL_RANK=1 WORLD_SIZE=2 LOCAL_WORLD_SIZE=2 GROUP_RANK=0 \
        MASTER_ADDR=localhost MASTER_PORT=34499 TORCHELASTIC_RUN_ID=night TORCHELASTIC_RESTART_COUNT=0 \
        TORCHELASTIC_USE_AGENT_STORE=True";

    #[test]
    fn slurm_tasks_rendezvous_on_the_first_node() {
        let (task, tasks, on_node, meet, job) = launched(STEP);
        assert_eq!((task, tasks, on_node), (3, 4, 2));
        assert_eq!(job.as_deref(), Some("4711.0"));

        let port = port_of("4711.0");
        assert_eq!(meet, format!("machine1:{port}"));
        assert!(PORTS.contains(&u64::from(port)));

        let next = STEP.replace("STEP_ID=0", "STEP_ID=1");
        assert_ne!(address(&next), meet, "steps of a job do not meet");
    }

    #[test]
    fn slurm_batch_scripts_and_shells_are_not_launchers() {
        for environment in [
            "",
            // sbatch
            "SLURM_JOB_ID=2 SLURM_JOB_NODELIST=machine[1-2] SLURM_LOCALID=0 SLURM_NODEID=0 SLURM_NTASKS=4 \
             SLURM_PROCID=0 SLURM_TASKS_PER_NODE=2(x2)",
            // salloc
            "SLURM_JOB_ID=3 SLURM_JOB_NODELIST=machine[1-2] SLURM_NTASKS=4 SLURM_TASKS_PER_NODE=2(x2)",
            // srun --pty bash
            "SLURM_JOB_ID=4 SLURM_NTASKS=8 SLURM_PROCID=0 SLURM_STEP_ID=0 SLURM_STEP_NUM_TASKS=1",
            "RANK=0 WORLD_SIZE=1 MASTER_ADDR=localhost MASTER_PORT=29500",
            "RANK=3",
        ] {
            assert_eq!(read(environment), Ok(None), "{environment}");
        }
    }

    #[test]
    fn torchrun_master_port_is_used_only_without_the_agent_store() {
        let (task, tasks, on_node, meet, job) = launched(TORCHRUN);
        assert_eq!((task, tasks, on_node), (1, 2, 2));
        assert_eq!(job.as_deref(), Some("night.0"));
        assert_ne!(meet, "127.0.0.1:34499");
        assert_eq!(meet.split(':').next(), Some("127.0.0.1"));

        let plain = "RANK=1 WORLD_SIZE=2 MASTER_ADDR=10.0.0.7 MASTER_PORT=34499 TORCHELASTIC_RUN_ID=none";
        let expected = (1, 2, 1, "10.0.0.7:34499".to_string(), None);
        assert_eq!(launched(plain), expected);
    }

    #[test]
    fn torchrun_agents_with_different_restart_counts_derive_one_port() {
        let restarted = TORCHRUN.replace("RESTART_COUNT=0", "RESTART_COUNT=1");
        assert_eq!(address(&restarted), address(TORCHRUN));
    }

    #[test]
    fn nested_launchers_resolve_to_the_inner_one() {
        let both = format!("{STEP} {TORCHRUN}");
        assert_eq!(launched(&both), launched(TORCHRUN));

        let mpi = "OMPI_COMM_WORLD_RANK=5 OMPI_COMM_WORLD_SIZE=8 OMPI_COMM_WORLD_LOCAL_SIZE=4 \
            PMIX_NAMESPACE=prterun-machine1-77@1";
        let (task, tasks, on_node, meet, job) = launched(&format!("{STEP} {mpi}"));
        assert_eq!((task, tasks, on_node), (5, 8, 4));
        assert_eq!(job.as_deref(), Some("prterun-machine1-77-1"));
        assert!(meet.starts_with("machine1:"), "{meet}");
    }

    #[test]
    fn rendezvous_address_is_optional_only_on_one_machine() {
        let mpi = "OMPI_COMM_WORLD_RANK=1 OMPI_COMM_WORLD_SIZE=2 OMPI_COMM_WORLD_LOCAL_SIZE=2";
        assert_eq!(launched(mpi), (1, 2, 2, "127.0.0.1:29500".into(), None));

        let hydra = "PMI_RANK=1 PMI_SIZE=4 MPI_LOCALNRANKS=2 MPI_LOCALRANKID=1";
        let missing = read(hydra).expect_err("there are two machines");
        assert_eq!(missing, "no rendezvous address is set for the ranks");

        let with_address = format!("{hydra} MASTER_ADDR=machine1");
        assert_eq!(address(&with_address), "machine1:29500");
        assert_eq!(address(&format!("{hydra} MASTER_ADDR=fd00::1")), "[fd00::1]:29500");
    }

    #[test]
    fn rlhf_variables_describe_kubernetes_pods_and_scripts() {
        let pod = "JOB_COMPLETION_INDEX=2 RLHF_TASKS=4 RLHF_MEET=rlhf-grpo-0.rlhf-grpo:29500";
        let expected = (2, 4, 1, "rlhf-grpo-0.rlhf-grpo:29500".to_string(), None);
        assert_eq!(launched(pod), expected);

        let script = "RLHF_TASK=1 RLHF_TASKS=2 RLHF_TASKS_HERE=2 RLHF_MEET=a:1 RLHF_JOB=a/b";
        assert_eq!(launched(script), (1, 2, 2, "a:1".into(), Some("a-b".into())));
    }

    #[test]
    fn invalid_launcher_variable_is_named_in_the_error() {
        for (environment, error) in [
            ("RANK=x WORLD_SIZE=2", "RANK=x is not a number"),
            ("RANK=2 WORLD_SIZE=2", "RANK=2 is not below WORLD_SIZE=2"),
            ("RLHF_TASK=0 RLHF_TASKS=2 RLHF_MEET=here", "RLHF_MEET=here is not HOST:PORT"),
        ] {
            assert_eq!(read(environment), Err(error.into()));
        }
    }
}
