//! The findings of `rlhf check` on a program's placement.

use std::path::Path;

use rlhf_check::Scripts;
use rlhf_hub::progress::Observer;
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::graph::{Graph, WrittenPlan};
use rlhf_plan::placement::Placement;
use rlhf_plan::shape::ModelShape;

use super::data_profile::DataProfile;
use super::devices::Devices;
use super::placement::{local_shapes, unknown_device};
use super::verdict::{Constraint, Goal, Planner};
use super::workload;
use crate::Program;
use crate::error::{as_warning, has_errors};
use crate::hardware::cluster;

/// A program whose placement is checked.
pub struct Review<'a> {
    pub graph: &'a Graph,
    pub folder: &'a Path,
    /// The source of `graph`, to try other settings on.
    pub program: Option<&'a Program>,
    pub scripts: &'a Scripts,
    pub observer: &'a dyn Observer,
}

impl Review<'_> {
    /// Checks the program's `place` item on the devices `on`, or else on those that it names. Without a `place` item, this checks
    /// whether any plan fits on `on`. Memory and speed are estimated only if the configurations of all models are on this machine.
    pub fn findings(&self, on: Option<&Devices>) -> Vec<Diagnostic> {
        if self.graph.place.is_none() && on.is_none() {
            return vec![];
        }

        let shapes = local_shapes(self.graph, self.folder);
        let mut findings = match (&self.graph.place, on) {
            (Some(place), _) => self.check_written_plan(place, &shapes, on),
            (None, Some(devices)) => self.estimate(&shapes, devices, &Constraint::Free(vec![])),
            (None, None) => vec![],
        };
        findings.extend(on.filter(|_| shapes.is_empty()).map(|devices| self.unknown_shapes(devices)));
        findings
    }

    fn check_written_plan(&self, place: &WrittenPlan, shapes: &[ModelShape], on: Option<&Devices>) -> Vec<Diagnostic> {
        let span = place.cluster.span;
        let planned = place.cluster.devices();
        let devices = match on {
            Some(on) => on.exactly(planned).map(Some).ok_or_else(|| {
                let cluster = on.largest();
                let message = format!("the plan is for {planned} devices, and {cluster} has {}", cluster.ranks());
                let warning = Diagnostic::warning(Code::NoSuchGpu, span, message);
                warning.help("`rlhf plan` with the same `--on` finds one for them")
            }),
            None => match cluster::named(&place.cluster) {
                Ok(cluster) => Ok(cluster.map(Devices::described)),
                Err(kind) => Err(unknown_device(kind, span)),
            },
        };

        let placement = match Placement::of(self.graph, place) {
            Ok(placement) => placement,
            Err(errors) => return errors.into_iter().chain(devices.err()).collect(),
        };
        let mut findings = placement.check(self.graph, shapes);
        match devices {
            Ok(Some(devices)) if !has_errors(&findings) => {
                findings.extend(self.estimate(shapes, &devices, &Constraint::Fixed(placement)));
            }
            Ok(_) => {}
            Err(mismatch) => findings.push(mismatch),
        }
        findings
    }

    /// Reports the problems of memory and speed.
    fn estimate(&self, shapes: &[ModelShape], devices: &Devices, constraint: &Constraint) -> Vec<Diagnostic> {
        if shapes.is_empty() {
            return vec![];
        }
        let Review { graph, folder, program, scripts, observer } = *self;
        let cluster = devices.largest();
        let data = &DataProfile::of(graph, folder, None, scripts).for_device(&cluster.device, graph, folder, observer);
        let planner = Planner { graph, shapes, data, program, iterations: None, goal: Goal::AnyFit };

        let mut findings = workload::check_context_length(&planner.calls(cluster));
        findings.extend(planner.review(devices, constraint).map_or_else(|error| error.diagnostics, |ok| ok.warnings));
        findings
    }

    /// Makes the D315 warning that memory cannot be estimated, since a model's shape is unknown.
    fn unknown_shapes(&self, devices: &Devices) -> Diagnostic {
        let message = format!(
            "whether `{}` fits on {} is unknown: a model's checkpoint is not on this machine",
            self.graph.name,
            devices.largest()
        );
        let unknown = Diagnostic::bare(Code::NoCheckpoint, message).help("its config.json is enough");
        as_warning(unknown)
    }
}
