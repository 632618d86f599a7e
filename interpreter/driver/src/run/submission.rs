//! The checks of a job before it waits in a cluster's queue: those of a run that need no device. They write nothing to its directory.
//!
//! The nodes may have files, packages and disks that this machine lacks, so an error that depends on those is a warning.
//!
//! The layout and the memory are checked only if every model's `config.json` is on this machine or on the hub. A
//! printed job, which includes every Kubernetes job, also skips the rewards, the `--out` directory and the disk space.
//! A program that exists only in the container is checked when the pods start.

use std::path::Path;
use std::sync::Arc;

use rlhf_base::files;
use rlhf_check::{Extent, Scripts, Session};
use rlhf_hub::{self as hub, Parts};
use rlhf_lang::diag::{Code, Diagnostic, Level, NO_CODE};
use rlhf_lang::graph::{Data, DataFormat, Graph, RewardSource, listed_paths};
use rlhf_lang::source::Sources;
use rlhf_plan::job::Keep;
use rlhf_plan::shape::ModelShape;
use rlhf_workers::process::UserCode;

use super::placing::Placing;
use super::save_size::SaveSettings;
use super::validate::{Validated, validate};
use super::{Origin, Request, RunOptions, disk_space, keep, models, prepare};
use crate::error::{as_warning, has_errors};
use crate::plan::allocation::Allocation;
use crate::plan::{placement, workload};
use crate::run_dir::create;
use crate::{Error, Result, Trust, examples};

/// The way in which a job reaches its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Submission {
    /// This process submits it, to nodes that share this machine's files and Python.
    Direct,
    /// It is printed, perhaps for another machine. None of the program's code runs.
    Printed,
}

/// The findings on a job that may be queued.
#[derive(Default)]
pub struct JobCheck {
    pub warnings: Vec<Diagnostic>,
    pub sources: Arc<Sources>,
}

/// Refuses a job that cannot start on its allocation.
pub fn check_job(
    origin: Origin,
    options: &RunOptions,
    allocation: &Allocation,
    submission: Submission,
) -> Result<JobCheck> {
    let request = Request { submitted: Some(allocation.clone()), ..Request::new(origin, options) };
    if submission == Submission::Direct
        && !options.continues
        && let Some(out) = &options.out
    {
        create::check_unused(out)?;
    }

    let Some(run) = validate(&request, &options.observer)? else {
        let idle = Diagnostic::bare(NO_CODE, "the run has completed all its iterations, so the job will end at once");
        let warning = as_warning(idle.help("a larger `steps=N` extends it"));
        return Ok(JobCheck { warnings: vec![warning], ..JobCheck::default() });
    };
    let findings = check_validated(&request, &run, submission).map_err(|error| error.with_sources(&run.sources))?;

    let mut warnings = run.warnings;
    for finding in findings.into_iter().filter(|finding| finding.level != Level::Hint) {
        if warnings.iter().all(|known| known.message != finding.message) {
            warnings.push(finding);
        }
    }
    Ok(JobCheck { warnings, sources: run.sources })
}

/// Turns the errors about files that are not on this machine into warnings. It lists the data, templates and reward
/// code that are absent, and recognises the error about each by its code and span.
pub(super) fn excuse_absent_files(diagnostics: &mut [Diagnostic], graph: &Graph, folder: &Path) {
    let is_absent = |path: &str| files::find(folder, path).is_none() && rlhf_data::glob_files(folder, path).is_empty();
    let data =
        graph.data.iter().filter(|data| is_absent(&data.path) && listed_paths(&data.path).into_iter().any(is_absent));
    let templates = graph.models.iter().filter(|model| model.template.as_deref().is_some_and(is_absent));
    let code = graph.rewards.iter().filter_map(|reward| match &reward.source {
        RewardSource::Python { file, span, .. } => {
            let others = reward.options.rewards.iter().filter_map(|name| Some(name.rsplit_once(':')?.0));
            let is_missing = |name: &str| !name.starts_with("std.") && UserCode::find(folder, name).is_none();
            others.chain([file.as_str()]).any(is_missing).then_some(*span)
        }
        // The check of a command only looks for its executable.
        RewardSource::Command { span, .. } => Some(*span),
        RewardSource::Http { .. } => None,
    });

    let mut excused = Vec::from_iter(data.map(|data| (Code::UnreadableData, data.path_span)));
    excused.extend(templates.map(|model| (Code::NoTemplate, model.span)));
    excused.extend(code.map(|span| (Code::RewardUnresolvable, span)));
    for diagnostic in diagnostics {
        if excused.iter().any(|(code, span)| diagnostic.code == *code && diagnostic.span() == Some(*span)) {
            *diagnostic = downgrade_to_warning(diagnostic.clone());
        }
    }
}

/// Turns an error that the nodes may not have into a warning.
pub(super) fn downgrade_to_warning(mut diagnostic: Diagnostic) -> Diagnostic {
    if diagnostic.level != Level::Error {
        return diagnostic;
    }
    let advice = diagnostic.help.take().map_or(String::new(), |help| help + "\n");
    as_warning(diagnostic)
        .help(advice + "this was found on the submitting machine; the job fails if it holds on the nodes too")
}

/// Does the checks of `prepare` that need no device, and returns their warnings.
fn check_validated(request: &Request, run: &Validated, submission: Submission) -> Result<Vec<Diagnostic>> {
    let options = &request.options;
    let Validated { program, graph, earlier, .. } = run;
    prepare::check_iterations_left(options, earlier.as_ref())?;
    let keep = keep::requested(options, graph, earlier.as_ref().map(|earlier| &earlier.job))?;

    let mut warnings = Vec::from_iter(graph.models.iter().filter_map(|model| {
        let (checkpoint, span) = model.kind.checkpoint_at()?;
        Some(downgrade_to_warning(*hub::local_path(checkpoint, span, &program.folder, Parts::of(model)).err()?))
    }));
    warnings.extend(graph.data.iter().filter_map(|data| unchecked_dataset(data, &program.folder)));

    let shapes = placement::local_shapes(graph, &program.folder);
    if !options.placement.is_auto() {
        warnings.extend(prepare::check_placement(run, &shapes)?);
        warnings.extend(run.allocation.ranks_without_call(&run.placement));
    }
    warnings.extend(Placing { request, run, shapes: &shapes, observer: &options.observer }.review()?);

    if submission == Submission::Direct {
        warnings.extend(run_code(run, options)?.into_iter().map(downgrade_to_warning));
        warnings.extend(check_disk(run, options, &keep, &shapes).into_iter().flatten().map(downgrade_to_warning));
    }
    Ok(warnings)
}

/// Warns of an `hf` dataset that is neither a directory here nor in the cache. The check of rows passes over it.
fn unchecked_dataset(data: &Data, folder: &Path) -> Option<Diagnostic> {
    (data.format == DataFormat::Hf && hub::local_dataset(data, folder).is_none()).then(|| {
        let message = format!("`{}` is not on this machine, so its rows are first checked on the nodes", data.path);
        Diagnostic::warning(Code::UnreadableData, data.path_span, message)
            .help("`rlhf setup` with this program downloads a dataset of the hub")
    })
}

/// Refuses a wrong `Example:`, and returns the findings of the rewards' trial on the first rows.
fn run_code(run: &Validated, options: &RunOptions) -> Result<Vec<Diagnostic>> {
    if run.earlier.is_none() {
        let findings = examples::check(&run.program, &run.program.compile(), Trust::All).diagnostics;
        if has_errors(&findings) {
            return Err(Error::from(findings));
        }
    }
    if run.graph.rewards.is_empty() || options.iterations == Some(0) {
        return Ok(vec![]);
    }

    // This runs all rules again, not only the rewards' trial. `check_job` drops the findings that it has already.
    let mut sources = Sources::clone(&run.sources);
    Ok(Session::new(Scripts::Run).check(&run.graph, &run.program.folder, Extent::Head, &mut sources, &()))
}

/// Returns the findings on the disk of the run directory; `None` if nothing is saved, or the models' sizes are unknown.
fn check_disk(run: &Validated, options: &RunOptions, keep: &Keep, shapes: &[ModelShape]) -> Option<Vec<Diagnostic>> {
    if options.saves_nothing() || options.only_rank.is_some() || shapes.is_empty() {
        return None;
    }
    let Validated { program, graph, placement, .. } = run;
    let settings = SaveSettings {
        graph,
        placement,
        keep,
        dtype: run.dtype,
        iterations: options.iterations,
        checkpoints: workload::per_model(graph, |_, _, name, _| hub::local_config(name, &program.folder).ok_or(()))
            .ok()?,
        adapters: models::adapters(graph, &program.folder, None),
    };

    let out = run.resumed().map(|earlier| &*earlier.dir).or(options.out.as_deref()).unwrap_or(Path::new("runs"));
    Some(disk_space::check(out, &settings, shapes).unwrap_or_else(|error| error.diagnostics))
}
