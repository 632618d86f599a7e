//! The plans from which the local search starts. They are of several kinds, since few steps lead from one kind to another.

use std::ops::Range;

use super::climb::{Candidate, Climb};
use super::space::Space;
use crate::estimate::simulate::Times;
use crate::layout::{Layout, Mesh};

/// Starting plans of each kind.
const PER_KIND: usize = 5;
/// Layouts of the longest call that are tried on fewer than all devices.
const LAYOUTS_PER_COUNT: usize = 3;

/// The best plans with every call on all devices, on fewer, and with the devices divided. The first kind is tried whatever the `work`.
pub fn starts(climb: &mut Climb, work: usize) -> Vec<Candidate> {
    let Climb { space, prices, .. } = *climb;
    let ranks = space.ranks();
    let seconds = |call: &usize| space.best(*call, &(0..ranks)).map_or(f64::INFINITY, |mesh| prices.call(*call, &mesh));
    let Some(longest) = space.model_calls.iter().copied().max_by(|a, b| seconds(a).total_cmp(&seconds(b))) else {
        return vec![];
    };

    let mut starts = best_of(climb, colocated(space, longest, ranks, usize::MAX), usize::MAX);

    // The roundest numbers come first, in case the work does not suffice for all.
    let mut counts = Vec::from_iter(space.counts.iter().copied().filter(|count| *count < ranks));
    counts.sort_by_key(|count| std::cmp::Reverse((count.trailing_zeros(), *count)));
    let smaller = counts.iter().flat_map(|count| colocated(space, longest, *count, LAYOUTS_PER_COUNT));
    starts.extend(best_of(climb, smaller, prices.work() + work / 2).into_iter().take(PER_KIND / 2));
    starts.extend(best_of(climb, counts.iter().flat_map(|border| divided(space, *border)), prices.work() + work / 2));
    starts
}

/// The fastest of some plans, with their settings tuned. No further plan is tried once the work has passed `deadline`.
fn best_of(climb: &mut Climb, plans: impl IntoIterator<Item = Vec<Mesh>>, deadline: usize) -> Vec<Candidate> {
    let mut best: Vec<Candidate> = vec![];
    for plan in plans {
        let limit = best.get(2 * PER_KIND).map_or(f64::INFINITY, |last| last.seconds);
        best.extend(climb.repaired(plan, limit));
        sort(&mut best);
        if climb.prices.work() > deadline {
            break;
        }
    }

    let mut tuned = Vec::from_iter(best.into_iter().take(2 * PER_KIND).map(|start| climb.tuned(start)));
    sort(&mut tuned);
    tuned.truncate(PER_KIND);
    tuned
}

fn sort(candidates: &mut Vec<Candidate>) {
    candidates.sort_by(|a, b| a.seconds.total_cmp(&b.seconds));
    candidates.dedup_by(|a, b| a.seconds == b.seconds);
}

/// Plans with every call on the first `count` devices: each in its fastest layout, all in one of the `layouts` fastest of the
/// `longest` call, and the same with only that call in its fastest.
fn colocated(space: &Space, longest: usize, count: usize, layouts: usize) -> Vec<Vec<Mesh>> {
    let mut plans = Vec::from_iter(space.plan(|call| space.best(call, &(0..count))));
    for plan in space.symmetric(longest, count).take(layouts) {
        plans.extend(space.plan(|call| if call == longest { space.best(call, &(0..count)) } else { Some(plan[call]) }));
        plans.push(plan);
    }
    plans
}

/// Plans that give a trained model the devices from `border` on, and a call that can begin the next iteration meanwhile those
/// before. Calls of other models are tried on either side and on all devices.
fn divided(space: &Space, border: usize) -> Vec<Vec<Mesh>> {
    let all = space.calls.all();
    let ranks = space.ranks();
    let mut plans = vec![];
    for [opening, train] in space.calls.independent_pairs() {
        for others in [0..border, border..ranks, 0..ranks] {
            let devices = |call: usize| -> Range<usize> {
                match all[call].model {
                    _ if all[call].node == opening.node => 0..border,
                    model if model == train.model => border..ranks,
                    model if model == opening.model => 0..border,
                    _ => others.clone(),
                }
            };
            let Some(fastest) = space.plan(|call| space.best(call, &devices(call))) else { continue };

            // With one weight copy for each model, and with the widest `tp`, a plan needs less memory.
            let last_relative = |call: usize| space.settings.relatives[call].last().map(|last| fastest[*last].layout);
            let widest = Layout::of(1, ranks, 1);
            plans.extend(space.plan(|call| space.nearest(call, &devices(call), &last_relative(call)?)));
            plans.extend(space.plan(|call| space.nearest(call, &devices(call), &widest)));
            plans.push(fastest);
        }
    }
    plans
}
