//! The checks of a job before it is submitted or printed.

use rlhf_driver::run::{Submission, check_job};
use rlhf_driver::run_dir::branch_point::BranchPoint;
use rlhf_driver::{Error, Result};

use super::ClusterJob;
use crate::args::{Launch, Run};
use crate::command::run;
use crate::report::{self, Format};
use crate::terminal::Mode;
use crate::{output, words};

/// Refuses a job that cannot start, and prints the warnings about one that can.
pub fn check(launch: &Launch, args: &Run, job: &ClusterJob) -> Result<()> {
    let allocation = &job.allocation;
    let mut options = run::options(args, Mode::of(&args.output));
    options.placement.ranks = job.stated_ranks;
    options.validate()?;
    if args.only_rank.is_some() && allocation.nodes > 1 {
        return Err(Error::usage("`--only-rank` starts a new run in one process", "leave out `--nodes` and `--on`"));
    }

    let submission = match launch {
        Launch::Slurm(slurm) if !slurm.print => Submission::Direct,
        Launch::Ray(_) => Submission::Direct,
        Launch::Slurm(_) | Launch::Kubernetes(_) => Submission::Printed,
    };
    if matches!(launch, Launch::Kubernetes(_))
        && let Some(file) = absent_file(args)
    {
        output::err(&format!("`{file}` is not on this machine, so the job is first checked in its pods\n"));
    } else {
        let checked = check_job(run::origin(args)?, &options, allocation, submission)?;
        report::print(Format::Human, &checked.sources, &checked.warnings);
    }

    if let Some(idle) = allocation.devices_without_rank(job.ranks_per_node * allocation.nodes) {
        report::bare(idle);
    }
    Ok(())
}

/// Returns the first input of the job that is missing on this machine, and so may exist only in the container: the run
/// to resume, the plan file, the program, or a library that the program imports.
fn absent_file(args: &Run) -> Option<String> {
    let plan = args.plan.options();
    let stored_run = args.resume.clone().or_else(|| Some(BranchPoint::parse(args.from.as_ref()?).run));
    if let Some(path) = stored_run.as_deref().into_iter().chain(plan.file()).find(|path| !path.exists()) {
        return Some(path.display().to_string());
    }

    let Ok(program) = run::program(args) else {
        return Some(words::program_name(&args.words).ok()?.0.into());
    };
    let compiled = program.compile();
    if compiled.graph.is_some() {
        return None;
    }
    // An import that could not be read has no entry among the sources.
    let is_absent = |name: &&String| compiled.sources.iter().all(|(_, source)| source.name != **name);
    compiled.imports.iter().find(is_absent).cloned()
}
