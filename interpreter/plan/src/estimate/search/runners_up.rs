//! The plans that people try first, and why they lost.

use rlhf_graph::display::number::duration;

use super::climb::{Candidate, Climb};
use super::placement;
use crate::estimate::forecast::{Forecast, RunnerUp};
use crate::layout::{Layout, Mesh};
use crate::placement::settings;

/// Relative difference below which two plans are equally fast.
const TIE_TOLERANCE: f64 = 1e-3;
/// Number of plans with one layout that are reported.
const SYMMETRIC: usize = 3;

/// An obvious plan: its description, and its price if it can be made to fit.
pub struct Obvious {
    name: String,
    candidate: Option<Candidate>,
}

impl Obvious {
    /// The best plans that run every call on all devices with the same `dp`, `tp` and `pp`, and the `known` ones.
    pub fn all(climb: &mut Climb, known: &[Vec<Mesh>]) -> Vec<Obvious> {
        let space = climb.space;
        let devices = 0..space.ranks();
        let degrees = |layout: &Layout| Layout::of(layout.dp, layout.tp, layout.pp);
        let layouts = space.layouts(space.model_calls[0], &devices);

        let mut all = vec![];
        for wanted in indexmap::IndexSet::<Layout>::from_iter(layouts.iter().map(degrees)) {
            let fastest = |call| space.layouts(call, &devices).iter().copied().find(|layout| degrees(layout) == wanted);
            let Some(plan) = space.plan(|call| Some(Mesh { first: 0, layout: fastest(call)? })) else { continue };
            // A reward keeps its ranks, which do not count as an added setting.
            let bare = Vec::from_iter(plan.iter().map(|mesh| Mesh { layout: degrees(&mesh.layout), ..*mesh }));
            all.push(Obvious::new(climb, &format!("{wanted} for every call"), &bare, plan));
        }
        all.sort_by(|a, b| a.seconds().total_cmp(&b.seconds()));
        all.truncate(SYMMETRIC);

        all.extend(known.iter().map(|plan| Obvious::new(climb, "the initial plan", plan, plan.clone())));
        all
    }

    /// The report on this plan, unless it is as fast as `best`.
    pub fn runner_up(self, climb: &Climb, best: &Forecast) -> Option<RunnerUp> {
        let calls = climb.space.calls;
        let Some(candidate) = self.candidate else {
            return Some(RunnerUp { plan: self.name, seconds: None, why: "it does not fit in memory".into() });
        };

        (candidate.seconds > best.seconds * (1.0 + TIE_TOLERANCE)).then(|| {
            let forecast = Forecast::new(calls, &placement(calls, &candidate.plan));
            RunnerUp { plan: self.name, seconds: Some(forecast.seconds), why: explain_slowdown(&forecast, best) }
        })
    }

    /// Prices `plan`. Its description lists the settings that `named` lacks.
    fn new(climb: &mut Climb, name: &str, named: &[Mesh], plan: Vec<Mesh>) -> Obvious {
        let candidate = climb.repaired(plan, f64::INFINITY);
        let suffix = candidate.as_ref().map_or(String::new(), |candidate| added_settings(named, &candidate.plan));
        Obvious { name: format!("{name}{suffix}"), candidate }
    }

    fn seconds(&self) -> f64 {
        self.candidate.as_ref().map_or(f64::INFINITY, |candidate| candidate.seconds)
    }
}

/// Lists the settings that `after` adds to `before`, to fit or to be faster.
fn added_settings(before: &[Mesh], after: &[Mesh]) -> String {
    let settings_of = |meshes: &[Mesh]| -> Vec<String> {
        let layouts = meshes.iter().map(|mesh| settings(&mesh.layout));
        layouts.flatten().collect()
    };
    let known = settings_of(before);
    let mut new_settings = vec![];
    for setting in settings_of(after) {
        if !known.contains(&setting) && !new_settings.contains(&setting) {
            new_settings.push(setting);
        }
    }
    if new_settings.is_empty() { String::new() } else { format!(", with {}", new_settings.join(", ")) }
}

/// Explains why a plan is slower than the best.
fn explain_slowdown(runner_up: &Forecast, best: &Forecast) -> String {
    let seconds_of = |forecast: &Forecast, name: &str| {
        let spans = forecast.spans.iter().filter(|s| s.name == name);
        spans.map(|s| s.end - s.start).sum::<f64>()
    };
    let names = runner_up.spans.iter().map(|s| s.name.as_str());
    let excess = names.map(|name| (seconds_of(runner_up, name) - seconds_of(best, name), name));
    let largest = excess.max_by(|a, b| a.0.total_cmp(&b.0));

    let lost = runner_up.seconds - best.seconds;
    match largest {
        Some((excess, name)) if excess > 0.3 * lost => {
            format!("`{name}` takes {} longer", duration(excess))
        }
        _ => "calls that could run together wait for each other".into(),
    }
}
