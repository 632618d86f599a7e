//! The placement that the user gives: by `--plan`, `--layout` or `--ranks`, else the program's own, else one rank.

use std::path::{Path, PathBuf};

use rlhf_base::files;
use rlhf_hub as hub;
use rlhf_lang::compile::Request;
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::graph::Graph;
use rlhf_lang::plan::compile_plan;
use rlhf_lang::source::{Sources, Span};
use rlhf_plan::estimate::cluster::DeviceSpec;
use rlhf_plan::layout::Layout;
use rlhf_plan::placement::Placement;
use rlhf_plan::shape::ModelShape;

use super::data_profile::DataProfile;
use super::devices::Devices;
use super::verdict::{Constraint, Goal, Planner};
use super::{PlanOptions, fingerprint, workload};
use crate::error::has_errors;
use crate::{Error, Program, Result};

/// Placement of a program's calls. By default the program's own `place` item counts. Without one, a run on GPUs searches
/// for a plan, and a run on the CPU has one rank; under an external launcher there is one rank per process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementOptions {
    /// World size. Without a plan or a layout, the ranks are data parallel, unless that does not fit on their GPUs.
    pub ranks: Option<usize>,
    /// One layout for every call; `"d4t2p1".parse()` is dp 4, tp 2, pp 1.
    pub layout: Option<Layout>,
    /// A file with a `place` item, such as a saved [`Plan::text`](crate::Plan::text). `auto` searches for the fastest plan.
    pub plan: Option<PathBuf>,
}

#[doc(hidden)]
impl PlacementOptions {
    /// Largest world size that can be requested.
    pub const MAX_RANKS: usize = 1 << 16;

    /// Whether a search is requested.
    pub fn is_auto(&self) -> bool {
        self.plan.as_deref() == Some(Path::new("auto"))
    }

    /// Returns the plan's file, if there is one.
    pub fn file(&self) -> Option<&Path> {
        if self.is_auto() { None } else { self.plan.as_deref() }
    }

    pub(crate) fn validate(&self) -> Result<()> {
        if self.ranks.is_some_and(|ranks| !(1..=Self::MAX_RANKS).contains(&ranks)) {
            return Err(Error::usage(format!("`ranks` is not in 1..={}", Self::MAX_RANKS), "`None` is the default"));
        }
        if self.layout.is_some() && self.plan.is_some() {
            return Err(Error::usage("`layout` and `plan` are mutually exclusive", "unset one of them"));
        }
        Ok(())
    }
}

/// A placement and the diagnostics about it. The placement is `None` if one of them is an error. The checks that need
/// the models' shapes have not run yet.
pub type PlacementChoice = (Option<Placement>, Vec<Diagnostic>);

/// Chooses a placement on this machine's CPU: by a search for `--plan auto`, else as [`given`] does.
pub fn choose(
    options: &PlanOptions,
    program: &Program,
    graph: &mut Graph,
    sources: &mut Sources,
) -> Result<PlacementChoice> {
    let PlanOptions { placement: requested, observer, .. } = options;
    if !requested.is_auto() {
        return given(requested, None, program, graph, sources);
    }
    graph.place = None;

    let devices = Devices::read("local", requested.ranks)?;
    let (shapes, _) =
        workload::models(graph, &program.folder, observer).map_err(|error| error.with_sources(sources))?;
    let data = &DataProfile::with_options(graph, program, options)?;
    let goal = Goal::Fastest { seed: 0 };
    let planner = Planner { graph, shapes: &shapes, data, program: None, iterations: None, goal };
    Ok((Some(planner.best(&devices, &Constraint::Free(vec![])).placement), vec![]))
}

/// Returns the placement that the options or the program give, and stores its `place` item in the graph, so that later
/// diagnostics can point at it. The text of a plan file is added to `sources`. Without a plan or `--ranks`, there are as many
/// ranks as are `allocated`.
pub fn given(
    options: &PlacementOptions,
    allocated: Option<usize>,
    program: &Program,
    graph: &mut Graph,
    sources: &mut Sources,
) -> Result<PlacementChoice> {
    let mut diagnostics = vec![];
    let mut name = program.name.clone();
    if let Some(file) = &options.plan {
        if !file.is_file() {
            let problem = if file.is_dir() { "is a folder" } else { "does not exist" };
            return Err(Error::usage(
                format!("`{}` {problem}", file.display()),
                "`--plan` takes a file with a `place` item; a run of several ranks saves its own as plan.rlhf",
            ));
        }

        let plan = Program::open(&file.display().to_string())?;
        let planned = compile_plan(
            &Request {
                name: &plan.name,
                text: &plan.text,
                overrides: &[],
                load: &|path| rlhf_base::untrusted::read(&files::within(&plan.folder, path)).ok(),
            },
            graph,
            sources,
        );
        *sources = planned.sources;
        diagnostics = planned.diagnostics;

        let Some(place) = planned.place else {
            return Ok((None, diagnostics));
        };
        diagnostics.extend(fingerprint::check(&plan.text, graph, place.span));
        graph.place = Some(place);
        name = plan.name;
    } else if options.layout.is_some() {
        graph.place = None;
    }

    let placement = match (options.layout, &graph.place, options.ranks) {
        (Some(layout), None, ranks) => {
            check_ranks(ranks, layout.ranks(), &format!("`--layout {layout}` is"))?;
            Placement::symmetric(graph, layout)
        }
        (_, Some(place), ranks) => {
            let subject = format!("the plan of `{name}` is");
            check_ranks(ranks, place.cluster.devices(), &subject)?;
            match Placement::of(graph, place) {
                Ok(placement) => placement,
                Err(errors) => return Ok((None, [diagnostics, errors].concat())),
            }
        }
        (None, None, ranks) => match ranks.or(allocated) {
            None | Some(1) => Placement::single(graph),
            Some(ranks) => Placement::widest(graph, ranks),
        },
    };

    diagnostics.extend(placement.check(graph, &[]));
    if has_errors(&diagnostics) {
        return Ok((None, diagnostics));
    }
    Ok((Some(placement), diagnostics))
}

/// Refuses a `--ranks` that differs from the plan's world size.
fn check_ranks(ranks: Option<usize>, planned: usize, subject: &str) -> Result<()> {
    match ranks {
        Some(ranks) if ranks != planned => Err(Error::usage(
            format!("`--ranks {ranks}`, and {subject} for {planned}"),
            "leave out `--ranks`: the plan sets the number of ranks",
        )),
        _ => Ok(()),
    }
}

/// Makes the P206 hint for an unknown device kind, on which no plan can be estimated.
pub fn unknown_device(kind: &str, span: Span) -> Diagnostic {
    let diagnostic = Diagnostic::hint(Code::NoSuchGpu, span, format!("unknown device `{kind}`"));
    diagnostic.help(format!("known devices: {}; `--on cluster.toml` describes others", DeviceSpec::names()))
}

/// Returns the shapes of all models from local checkpoints; empty if one is missing.
pub fn local_shapes(graph: &Graph, folder: &Path) -> Vec<ModelShape> {
    let shapes = workload::per_model(graph, |_, model, checkpoint, _| {
        let directory = hub::local_config(checkpoint, folder).ok_or(())?;
        workload::declared_shape(&directory, graph, model, folder).map_err(drop)
    });
    shapes.unwrap_or_default()
}

/// Reads the shapes of all models from their checkpoint directories.
pub fn shapes(graph: &Graph, checkpoints: &[PathBuf], folder: &Path) -> Result<Vec<ModelShape>> {
    let models = graph.models.iter().zip(checkpoints);
    models.map(|(model, dir)| workload::declared_shape(dir, graph, model, folder)).collect()
}
