//! Choice and checks of a run's placement: from `--plan`, `--layout` or `--ranks`, else the program's own, else one rank.

use std::path::{Path, PathBuf};

use rlhf_base::files;
use rlhf_check::Scripts;
use rlhf_hub as hub;
use rlhf_hub::progress::Observer;
use rlhf_lang::compile::Request;
use rlhf_lang::diag::{Diagnostic, Level};
use rlhf_lang::graph::{Graph, ModelKind};
use rlhf_lang::plan::compile_plan;
use rlhf_lang::source::{Sources, Span};
use rlhf_plan::estimate::advice;
use rlhf_plan::estimate::cluster::{Cluster, DeviceSpec};
use rlhf_plan::estimate::forecast::Forecast;
use rlhf_plan::job;
use rlhf_plan::layout::Layout;
use rlhf_plan::placement::Placement;
use rlhf_plan::shape::ModelShape;

use super::fingerprint;
use super::workload::{self, DataProfile};
use crate::error::has_errors;
use crate::hardware::cluster;
use crate::launch::LauncherEnv;
use crate::{Error, ErrorKind, Program, Result};

/// Placement of a program's calls. By default the program's own `place` item counts; without one there is a single rank, or one
/// per process of an external launcher.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementOptions {
    /// World size. Without a plan or a layout, the ranks are data parallel.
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
        self.plan.as_deref().filter(|_| !self.is_auto())
    }

    pub(crate) fn validate(&self) -> Result<()> {
        if self
            .ranks
            .is_some_and(|ranks| !(1..=Self::MAX_RANKS).contains(&ranks))
        {
            return Err(Error::usage(
                format!("`ranks` is not in 1..={}", Self::MAX_RANKS),
                "`None` is the default",
            ));
        }
        if self.layout.is_some() && self.plan.is_some() {
            return Err(Error::usage(
                "`layout` and `plan` exclude each other",
                "unset one of them",
            ));
        }
        Ok(())
    }
}

/// Result of [`choose`].
pub struct PlacementChoice {
    /// Ranks and layout of every call; `None` if there is an error.
    pub placement: Option<Placement>,
    /// Diagnostics of the plan that need no model shapes.
    pub diagnostics: Vec<Diagnostic>,
}

/// Chooses a run's placement and stores its `place` item in the graph, so that later diagnostics can point at it. The text of a
/// plan file is added to `sources`. Under an external launcher the default is one rank per `launched` process.
pub fn choose(
    options: &PlacementOptions,
    device: job::DeviceType,
    launched: Option<&LauncherEnv>,
    program: &Program,
    graph: &mut Graph,
    sources: &mut Sources,
    observer: &dyn Observer,
) -> Result<PlacementChoice> {
    let started = launched.map(|launched| launched.tasks);
    let mut diagnostics = vec![];
    let mut name = program.name.clone();
    if options.is_auto() {
        graph.place = None;
        let ranks = options.ranks.or(started).unwrap_or(1);
        let machines = launched.map_or(1, |launched| launched.machines);
        let cluster = cluster::like_local(machines, ranks, device)?;
        let placement = match workload::best(graph, &program.folder, &cluster, observer) {
            Ok(placement) => Some(placement),
            Err(error) if error.kind == ErrorKind::Failed => {
                diagnostics = error.diagnostics;
                None
            }
            Err(error) => return Err(error),
        };
        return Ok(PlacementChoice {
            placement,
            diagnostics,
        });
    }
    if let Some(file) = &options.plan {
        if !file.is_file() {
            let what = if file.is_dir() {
                "is a folder"
            } else {
                "is not there"
            };
            return Err(Error::usage(
                format!("`{}` {what}", file.display()),
                "`--plan` takes a file with a `place` item; a run of several ranks leaves its own as plan.rlhf",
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
            return Ok(PlacementChoice {
                placement: None,
                diagnostics,
            });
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
            let said = format!("the plan of `{name}` is");
            check_ranks(ranks, place.cluster.devices(), &said)?;
            match Placement::of(graph, place) {
                Ok(placement) => placement,
                Err(wrong) => {
                    diagnostics.extend(wrong);
                    return Ok(PlacementChoice {
                        placement: None,
                        diagnostics,
                    });
                }
            }
        }
        (None, None, ranks) => match ranks.or(started) {
            None | Some(1) => Placement::single(graph),
            Some(ranks) => Placement::widest(graph, ranks),
        },
    };
    diagnostics.extend(placement.check(graph, &[]));
    let failed = has_errors(&diagnostics);
    Ok(PlacementChoice {
        placement: Some(placement).filter(|_| !failed),
        diagnostics,
    })
}

/// Refuses a `--ranks` that differs from the plan's world size.
fn check_ranks(ranks: Option<usize>, planned: usize, said: &str) -> Result<()> {
    match ranks {
        Some(ranks) if ranks != planned => Err(Error::usage(
            format!("`--ranks {ranks}`, and {said} for {planned}"),
            "leave out `--ranks`: a plan says how many there are",
        )),
        _ => Ok(()),
    }
}

/// Checks a program's own plan on the cluster `on`, or else on the one that the plan names. Model shapes are used if all are on
/// this machine, and a feature that does not run yet is a warning. A program without a plan is checked with the best plan for
/// `on`.
pub fn check(
    graph: &Graph,
    folder: &Path,
    sources: &Sources,
    (on, scripts): (Option<&Cluster>, Scripts),
) -> Vec<Diagnostic> {
    let placement = match (&graph.place, on) {
        (Some(place), _) => Placement::of(graph, place),
        (None, Some(cluster)) => {
            let found = check_feasible(graph, folder, (cluster, scripts));
            return rlhf_check::silence(found, sources);
        }
        (None, None) => return vec![],
    };
    let mut found = match placement {
        Ok(placement) => {
            let shapes = local(graph, folder);
            let mut found = placement.check(graph, &shapes);
            let sound = !has_errors(&found);
            match on {
                _ if !shapes.is_empty() => {
                    let priced = check_cost(graph, folder, &shapes, &placement, (on, scripts));
                    found.extend(priced.into_iter().filter(|_| sound));
                }
                Some(on) => found.push(unknown_shapes(graph, on)),
                None => {}
            }
            found
        }
        Err(wrong) => wrong,
    };
    found.extend(match (&graph.place, on) {
        (Some(place), None) => {
            let kind = cluster::named(&place.cluster).err();
            kind.map(|kind| unknown_device(kind, place.cluster.span))
        }
        (Some(place), Some(on)) if place.cluster.devices() != on.ranks() => {
            let planned = place.cluster.devices();
            let message = format!(
                "the plan is for {planned} devices, and {on} has {}",
                on.ranks()
            );
            let d = Diagnostic::warning("P206", place.cluster.span, message);
            Some(d.help("`rlhf plan` with the same `--on` finds one for them"))
        }
        _ => None,
    });
    rlhf_check::silence(found, sources)
}

/// Reports problems that no plan can fix: the models do not fit, or the rewards are slow.
fn check_feasible(
    graph: &Graph,
    folder: &Path,
    (cluster, scripts): (&Cluster, Scripts),
) -> Vec<Diagnostic> {
    let shapes = local(graph, folder);
    if shapes.is_empty() {
        return vec![unknown_shapes(graph, cluster)];
    }
    let expected = DataProfile::of(graph, folder, scripts);
    let calls = workload::calls(graph, &shapes, &expected, cluster);
    let mut found = workload::too_long(&calls);
    match advice::soon(&calls) {
        Ok(best) => found.extend(advice::rewards(&calls, &best)),
        Err(least) => found.push(advice::too_small(graph, &least)),
    }
    found
}

/// Makes the D315 warning that memory cannot be estimated, since a model's shape is unknown.
fn unknown_shapes(graph: &Graph, on: &Cluster) -> Diagnostic {
    let message = format!(
        "whether `{}` fits on {on} is not known: the checkpoint of a model is not here",
        graph.name
    );
    let mut d = Diagnostic::bare("D315", message);
    d.level = Level::Warning;
    d.help("its config.json is enough")
}

/// Reports the plan's memory and performance problems, if its devices are known.
fn check_cost(
    graph: &Graph,
    folder: &Path,
    shapes: &[ModelShape],
    placement: &Placement,
    (on, scripts): (Option<&Cluster>, Scripts),
) -> Vec<Diagnostic> {
    let cluster = match (on, &graph.place) {
        (Some(on), _) => Some(on.clone()),
        (None, Some(place)) => cluster::named(&place.cluster).ok().flatten(),
        (None, None) => None,
    };
    let Some(cluster) = cluster.filter(|c| c.ranks() == placement.ranks) else {
        return vec![];
    };
    let expected = DataProfile::of(graph, folder, scripts);
    let calls = workload::calls(graph, shapes, &expected, &cluster);
    let mut found = workload::too_long(&calls);
    let forecast = Forecast::new(&calls, placement);
    found.extend(advice::check(&calls, placement, &forecast));
    found
}

/// Makes the P206 hint for an unknown device kind, on which no plan can be estimated.
pub fn unknown_device(kind: &str, span: Span) -> Diagnostic {
    let d = Diagnostic::hint("P206", span, format!("no device `{kind}` is known"));
    d.help(format!(
        "there are {}; `--on cluster.toml` describes others",
        DeviceSpec::names()
    ))
}

/// Returns the shapes of all models from local checkpoints; empty if one is missing.
pub fn local(graph: &Graph, folder: &Path) -> Vec<ModelShape> {
    let mut shapes: Vec<ModelShape> = vec![];
    for model in &graph.models {
        let shape = match &model.kind {
            // A frozen model is declared after its origin.
            ModelKind::Frozen(origin) => shapes.get(origin.0 as usize).copied(),
            kind => kind.checkpoint().and_then(|c| {
                let directory = hub::local_config(c, folder)?;
                workload::declared(&directory, model, folder).ok()
            }),
        };
        match shape {
            Some(shape) => shapes.push(shape),
            None => return vec![],
        }
    }
    shapes
}

/// Reads the shapes of all models from their checkpoint directories.
pub fn shapes(graph: &Graph, checkpoints: &[PathBuf], folder: &Path) -> Result<Vec<ModelShape>> {
    let models = graph.models.iter().zip(checkpoints);
    models
        .map(|(model, dir)| workload::declared(dir, model, folder))
        .collect()
}
