//! Checks that all ranks have the same job: processes that people or clusters start may have different command lines, or different
//! versions of a file.

use std::time::Duration;

use rlhf_comm::{Combine, Group};
use rlhf_graph::{Const, Graph, RewardSource};
use rlhf_kernels::philox;
use rlhf_plan::job::{Job, RankArgs};
use serde::Serialize;
use tch::Tensor;

use super::rendezvous::{Hosts, Meeting, Waits};
use crate::fault::{Fault, Result};
use crate::ranks::{broadcast_json, rendezvous, same_inputs};

const OVERLAP: &str = "RLHF_OVERLAP";
const PARAMS: &str = "params";
const PLAN: &str = "plan";
const STATE: &str = "state to resume from";

/// Fails on all ranks, naming what differs and where, unless every rank has the same version, files, params, seed and plan.
pub fn check_same_job(job: &Job, resumed: &impl Serialize, ranks: &dyn Group, hosts: &Hosts) -> Result<()> {
    if let Some(inputs) = &job.machine_inputs {
        same_inputs::check_version(inputs, ranks, hosts)?;
    }

    let mut graph = comparable_graph(&job.graph);
    // A launcher declares the dtype only if it is not the default of its own device.
    for model in graph.models.iter_mut().filter(|model| model.dtype == Some(job.dtype)) {
        model.dtype = None;
    }

    let params = &graph.params;
    let names: Vec<&str> = params.iter().map(|param| param.name.as_str()).collect();
    let values: Vec<u64> = params.iter().map(|param| digest(&param.value)).collect();
    // Only the first difference is reported. The graph contains the params' values, so it is compared after them.
    let settings = [
        ("program", digest(&(&job.graph.name, &names))),
        (PARAMS, digest(&values)),
        ("program", digest(&graph)),
        ("--seed", digest(&job.seed)),
        ("--iterations", digest(&job.iterations)),
        ("--no-save", digest(&job.no_save)),
        ("--keep-every", digest(&job.keep.every)),
        ("--skip-non-finite", digest(&job.skip_non_finite)),
        ("--inspect", digest(&job.inspect)),
        (STATE, digest(resumed)),
        (PLAN, digest(&job.placement)),
        (OVERLAP, digest(&allows_overlap()?)),
        ("dtype", digest(&(job.dtype, job.exact))),
        ("chat template", digest(&job.templates)),
    ];
    let different = differing(ranks, &settings.map(|(_, digest)| digest))?;
    let different = different.first().map(|index| settings[*index]);

    // Reports the cause first: different files can change the graph or plan, but different params or states can change the files.
    if let Some(inputs) = job.machine_inputs.as_ref()
        && !matches!(different, Some((PARAMS | STATE, _)))
    {
        same_inputs::check_files(inputs, ranks, hosts)?;
    }
    let Some((setting, mut local_digest)) = different else {
        return Ok(());
    };

    let mut subject = setting.to_string();
    let mut help = match setting {
        STATE => "every machine needs the run directory: put it on a shared file system, or copy it",
        OVERLAP => "give this variable the same value on every machine",
        PLAN => {
            "start each with the same command line; `--plan auto` needs `--on` on machines that differ, and on \
             resuming the same lengths.json in every copy of the run directory"
        }
        _ => "start each with the same command line and the same files",
    }
    .to_string();
    // The names of the params agree, so all ranks pass equally many digests.
    if setting == PARAMS
        && let Some(index) = differing(ranks, &values)?.first()
    {
        local_digest = values[*index];
        subject = format!("`{}`", params[*index].name);
        help = format!("here it is {}; start each with the same command line", to_json(&params[*index].value));
    }

    let is_different = broadcast_json(ranks, vec![local_digest])? != [local_digest];
    same_inputs::refuse_difference(is_different.then_some(subject), &help, ranks, hosts)
}

/// Whether iterations may overlap. All ranks must agree, since they end an iteration with different messages then.
pub fn allows_overlap() -> Result<bool> {
    match &*std::env::var_os(OVERLAP).unwrap_or_default().to_string_lossy() {
        "" | "on" => Ok(true),
        "off" => Ok(false),
        other => Err(Fault::new(format!("{OVERLAP} is `{other}`")).help("it takes `on`, the default, or `off`")),
    }
}

/// The time that chat templates read: that of rank 0, since other machines start later or are in another time zone.
pub fn template_time(job: &Job, ranks: &dyn Group) -> Result<Option<i64>> {
    let is_first = ranks.group_rank() == job.only_rank.unwrap_or(0);
    // The other ranks contribute 0, so the maximum is the first rank's time.
    let local_time = if is_first { job.template_time.unwrap_or(0) } else { 0 };
    let time = Tensor::from_slice(&[local_time]);
    ranks.all_reduce(&time, Combine::Max)?;
    Ok(job.template_time.map(|_| time.int64_value(&[0])))
}

/// The program without paths, which may differ between machines, and without the plan, which is compared by itself.
fn comparable_graph(graph: &Graph) -> Graph {
    let mut graph = graph.clone();
    graph.place = None;
    graph.imports.clear();
    for param in graph.params.iter_mut().filter(|param| param.source().is_some() || param.ty == "task") {
        param.value = Const::Text(String::new());
    }
    graph.data.iter_mut().for_each(|data| data.path.clear());
    // File 0 is the program itself. A reward from another file belongs to the task, and has an absolute path.
    for reward in graph.rewards.iter_mut().filter(|reward| reward.options.is_replaced || reward.span.file.0 != 0) {
        if let RewardSource::Python { file, .. } = &mut reward.source {
            file.clear();
        }
        reward.options.command_folder = None;
    }
    graph
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default()
}

/// A hash that is not negative as an i64, so that it can be negated.
fn digest(setting: &impl Serialize) -> u64 {
    philox::hash(&to_json(setting)) >> 1
}

/// The indices at which the ranks' values differ; the same on all ranks.
fn differing(ranks: &dyn Group, digests: &[u64]) -> Result<Vec<usize>> {
    let numbers: Vec<i64> = digests.iter().map(|n| *n as i64).collect();
    let negated = numbers.iter().map(|n| -n);
    let extremes: Vec<i64> = numbers.iter().copied().chain(negated).collect();
    let extremes = Tensor::from_slice(&extremes);

    // One all-reduce gives the maximum and the negated minimum.
    ranks.all_reduce(&extremes, Combine::Max)?;
    let extremes = Vec::<i64>::try_from(&extremes)?;
    let indices = 0..digests.len();
    Ok(indices.filter(|i| extremes[*i] != -extremes[digests.len() + i]).collect())
}

/// The rendezvous of a run. Fails if the plan is for another number of ranks.
pub fn rendezvous(job: &Job, rank_args: Option<&RankArgs>) -> Result<Meeting> {
    if let Some(rank) = job.only_rank {
        return rendezvous::with_fake_peers(rank, job.placement.ranks, job.device);
    }

    let meeting = rendezvous::meet(rank_args, job.device, (Duration::from_secs_f64(job.patience), Waits::Watched))?;
    match rank_args.filter(|rank_args| rank_args.ranks != job.placement.ranks) {
        Some(rank_args) => {
            Err(Fault::new(format!("the plan is for {} ranks; {} were started", job.placement.ranks, rank_args.ranks)))
        }
        None => Ok(meeting),
    }
}
