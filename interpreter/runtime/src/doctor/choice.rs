//! The choice of a run's kernels: every rank switches off what the user names, and what any rank has found faulty or slower.

use std::env;

use rlhf_comm::{Combine, World};
use rlhf_formats::doctor::{self, DoctorJob, Fallbacks, Reason};
use rlhf_graph::ModelId;
use rlhf_graph::diag::Code;
use rlhf_kernels::FastPath;
use rlhf_plan::estimate::work;
use rlhf_plan::job::{Event, Job};
use tch::{Device, Tensor};

use super::cache::{self, VerdictCache};
use super::collective_choice::choose_collectives;
use super::supervisor;
use crate::events::emit;
use crate::fault::{Fault, Result};
use crate::ranks::rendezvous::Meeting;

/// Variable with the fast paths to switch off, separated by commas, or `all`.
const FALLBACK: &str = "RLHF_FALLBACK";
/// Variable that skips the checks before a run if it is `off`.
const DOCTOR: &str = "RLHF_DOCTOR";

/// Switches off the same fast paths on all ranks of a run on GPUs, which all take part. Rank 0 reports them.
pub fn choose_kernels(job: &Job, meeting: &Meeting) -> Result<()> {
    let world = &*meeting.world;
    let Device::Cuda(gpu) = meeting.device else {
        return Ok(());
    };

    let mut local = forced_fallbacks()?;
    if is_checked(job) {
        match checked_fallbacks(job, gpu) {
            Ok(from_checks) => local = from_checks.into_iter().chain(local).collect(),
            Err(fault) => emit(Event::Note { text: format!("the kernels were not checked: {fault}") }),
        }
    }
    let mut fallbacks = union_over_ranks(&local, world)?;
    choose_collectives(job, meeting, &mut fallbacks)?;

    let paths = fallbacks.keys().filter_map(|name| FastPath::named(name));
    paths.for_each(FastPath::disable);
    if world.rank() == 0 {
        if let Some(warning) = warning(&fallbacks) {
            emit(warning.warning());
        }
        emit(Event::Fallbacks { fallbacks });
    }
    Ok(())
}

/// Whether the checks precede this run.
pub(super) fn is_checked(job: &Job) -> bool {
    env::var(DOCTOR).as_deref() != Ok("off") && !job.exact
}

fn forced_fallbacks() -> Result<Fallbacks> {
    let setting = env::var(FALLBACK).unwrap_or_default();
    let known_names: Vec<&str> = FastPath::ALL.iter().map(|path| path.name()).collect();
    let names = match setting.as_str() {
        "all" => known_names.clone(),
        _ => setting.split(',').map(str::trim).filter(|name| !name.is_empty()).collect(),
    };

    match names.iter().find(|name| !known_names.contains(name)) {
        Some(name) => Err(Fault::new(format!("{FALLBACK} names `{name}`, which is no kernel"))
            .help(format!("it takes `all`, or some of {}", known_names.join(", ")))),
        None => Ok(names.into_iter().map(|name| (name.into(), Reason::Forced)).collect()),
    }
}

/// The verdicts for this card and the job's models, from the cache or else from the short checks.
fn checked_fallbacks(job: &Job, gpu: usize) -> Result<Fallbacks> {
    let mut models = vec![];
    for (id, directory) in (0..).map(ModelId).zip(&job.checkpoints) {
        let dtype = work::dtype(&job.graph, id, job.dtype);
        models.push((directory.clone(), dtype));
    }
    models.sort_by_cached_key(cache::shape);
    models.dedup_by_key(|model| cache::shape(model));
    let job = DoctorJob { models, device: job.device, gpu, threads: job.threads, is_short: true, done: vec![] };

    let cache = VerdictCache::lock(&job)?;
    if let Some(findings) = cache.read() {
        return Ok(doctor::fallbacks(&findings));
    }

    emit(Event::Note { text: "check the kernels, once for this GPU and these models".into() });
    let findings = supervisor::examine(&job, |_| {})?;
    cache.write(&findings);
    Ok(doctor::fallbacks(&findings))
}

/// The union of all ranks' fallbacks, each with its reason of highest precedence.
fn union_over_ranks(local: &Fallbacks, world: &dyn World) -> Result<Fallbacks> {
    // Each fast path gets a code: the index of its reason in `REASONS`, or -1 if this rank keeps it enabled. The
    // reasons are in rising precedence, so the maximum over the ranks is the one that counts.
    const REASONS: [Reason; 3] = [Reason::Slower, Reason::Forced, Reason::Faulty];
    let code = |path: &FastPath| local.get(path.name()).map_or(-1, |reason| *reason as i64);
    let codes = Tensor::from_slice(&FastPath::ALL.iter().map(code).collect::<Vec<_>>());
    let ranks: Vec<usize> = (0..world.size()).collect();
    world.group(&ranks)?.all_reduce(&codes, Combine::Max)?;

    let path_codes = FastPath::ALL.iter().zip(Vec::<i64>::try_from(&codes)?);
    let entry = |(path, code): (&FastPath, i64)| Some((path.name().into(), REASONS[usize::try_from(code).ok()?]));
    Ok(path_codes.filter_map(entry).collect())
}

/// R409, if any kernel is faulty. The symmetric all-reduce has its own warning.
fn warning(fallbacks: &Fallbacks) -> Option<Fault> {
    let kernels = fallbacks.iter().filter(|(name, _)| *name != FastPath::SymmetricAllReduce.name());
    let faulty = kernels.filter(|(_, reason)| **reason == Reason::Faulty);
    let names: Vec<String> = faulty.map(|(name, _)| format!("`{name}`")).collect();

    let message = match &names[..] {
        [] => return None,
        [name] => format!("the kernel {name} failed its check on this GPU, so the run takes its slower fallback"),
        _ => format!(
            "the kernels {} failed their checks on this GPU, so the run takes their slower fallbacks",
            names.join(", ")
        ),
    };
    let help = "the results stay right. `rlhf doctor` with the same program prints a table for a bug report";
    Some(Fault::code(Code::KernelReplaced, message).help(help))
}
