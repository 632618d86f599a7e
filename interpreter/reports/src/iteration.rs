//! One iteration as it is drawn, whether it was forecast or measured.

use std::collections::BTreeSet;

use rlhf_plan::estimate::forecast::{Activity, Forecast, Interval};

/// The timeline of one iteration on all devices.
pub struct Iteration {
    /// Number of devices.
    pub devices: usize,
    /// Duration in seconds; with calls that run into the next iteration, until the last of them ends.
    pub seconds: f64,
    /// Calls and weight transfers, by start time.
    pub blocks: Vec<Block>,
}

/// A call or a weight transfer on a range of devices.
#[derive(Clone, Debug, PartialEq)]
pub struct Block {
    /// `roll`, `train policy`, `move policy`.
    pub name: String,
    /// The kind of work, if known.
    pub kind: Option<Activity>,
    /// The first device.
    pub first: usize,
    /// Devices.
    pub count: usize,
    /// `d4t2p1`; empty where it has none.
    pub layout: String,
    /// Seconds since the iteration began.
    pub start: f64,
    /// Seconds since the iteration began.
    pub end: f64,
}

/// A range of devices that take part in the same calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Group {
    /// The first device.
    pub first: usize,
    /// Devices.
    pub count: usize,
}

impl Block {
    /// Whether it transfers weights.
    pub fn is_move(&self) -> bool {
        self.kind == Some(Activity::Move)
    }

    /// Whether it runs on any of `count` devices from `first` on.
    pub fn touches(&self, first: usize, count: usize) -> bool {
        self.first < first + count && first < self.first + self.count
    }
}

impl Iteration {
    /// An iteration that takes `seconds`, or as long as its blocks do. Blocks without a time or a device are left out: a
    /// forecast may come from a file.
    pub fn new(devices: usize, seconds: f64, blocks: Vec<Block>) -> Iteration {
        let devices = devices.max(1);
        let is_valid = |b: &Block| b.start >= 0.0 && b.start <= b.end && b.end.is_finite() && b.first < devices;
        let blocks = blocks.into_iter().filter(is_valid);
        let mut blocks: Vec<Block> =
            blocks.map(|b| Block { count: b.count.clamp(1, devices - b.first), ..b }).collect();
        blocks.sort_by(|a, b| a.start.total_cmp(&b.start));

        let ends = blocks.iter().map(|b| b.end);
        Iteration { devices, seconds: ends.chain([seconds]).filter(|s| s.is_finite()).fold(0.0, f64::max), blocks }
    }

    /// The part of the iteration that lies before `second`, 0 to 1.
    pub fn part(&self, second: f64) -> f64 {
        if self.seconds > 0.0 { (second / self.seconds).clamp(0.0, 1.0) } else { 0.0 }
    }

    /// Distinct names by start time. A call's index here is its number in every drawing.
    pub fn names(&self) -> Vec<&str> {
        distinct(self.blocks.iter().map(|b| b.name.as_str()))
    }

    /// Total duration of the blocks of one name.
    pub fn seconds_of(&self, name: &str) -> f64 {
        let blocks = self.blocks.iter().filter(|b| b.name == name);
        blocks.map(|b| b.end - b.start).sum()
    }

    /// Groups devices by their calls. Weight transfers split no group: they are short, and each involves other devices.
    pub fn groups(&self) -> Vec<Group> {
        let calls = self.blocks.iter().filter(|b| !b.is_move());
        let bounds: BTreeSet<usize> =
            calls.flat_map(|b| [b.first, b.first + b.count]).chain([0]).filter(|bound| *bound < self.devices).collect();
        let ends = bounds.iter().skip(1).copied().chain([self.devices]);
        bounds.iter().zip(ends).map(|(first, end)| Group { first: *first, count: end - first }).collect()
    }

    /// The blocks of a group; transfers first, so that calls are drawn over them.
    pub fn blocks_of(&self, group: Group) -> Vec<&Block> {
        let touches = |b: &&Block| b.touches(group.first, group.count);
        let mut blocks: Vec<&Block> = self.blocks.iter().filter(touches).collect();
        blocks.sort_by_key(|b| !b.is_move());
        blocks
    }

    /// Utilisation of a group, 0 to 1. Overlapping blocks count once.
    pub fn busy(&self, group: Group) -> f64 {
        let mut blocks = self.blocks_of(group);
        blocks.sort_by(|a, b| a.start.total_cmp(&b.start));

        let mut busy = 0.0;
        let mut covered_until = 0.0;
        for block in blocks {
            let end = block.end.max(covered_until);
            let start = block.start.max(covered_until).min(end);
            busy = busy + end - start;
            covered_until = end;
        }
        self.part(busy)
    }

    /// Utilisation, averaged over all devices.
    pub fn busy_on_average(&self) -> f64 {
        let groups = self.groups().into_iter();
        let busy: f64 = groups.map(|g| self.busy(g) * g.count as f64).sum();
        busy / self.devices as f64
    }
}

/// Drops repeated names, and keeps the order.
pub fn distinct<'a>(names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let mut seen = BTreeSet::new();
    names.filter(|name| seen.insert(*name)).collect()
}

impl From<&Forecast> for Iteration {
    fn from(forecast: &Forecast) -> Iteration {
        let blocks = forecast.spans.iter().map(Block::from).collect();
        Iteration::new(forecast.nodes * forecast.devices, forecast.seconds, blocks)
    }
}

impl From<&Interval> for Block {
    fn from(span: &Interval) -> Block {
        let name = match span.kind {
            Activity::Move => format!("move {}", span.name),
            _ => span.name.clone(),
        };
        Block {
            name,
            kind: Some(span.kind),
            first: span.first,
            count: span.count,
            layout: span.layout.clone(),
            start: span.start,
            end: span.end,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(name: &str, first: usize, count: usize, start: f64, end: f64) -> Block {
        Block { name: name.into(), kind: None, first, count, layout: String::new(), start, end }
    }

    #[test]
    fn groups_join_devices_with_the_same_calls() {
        let blocks = vec![block("a", 0, 8, 0.0, 2.0), block("b", 4, 2, 2.0, 4.0)];
        let iteration = Iteration::new(8, 4.0, blocks);
        let groups: Vec<(usize, usize)> = iteration.groups().iter().map(|g| (g.first, g.count)).collect();
        assert_eq!(groups, [(0, 4), (4, 2), (6, 2)]);
        assert_eq!(iteration.busy_on_average(), 0.625);
    }

    #[test]
    fn busy_fraction_counts_overlapping_blocks_once() {
        let blocks = vec![block("a", 0, 1, 0.0, 2.0), block("b", 0, 1, 1.0, 3.0), block("c", 0, 1, 1.5, 2.0)];
        assert_eq!(Iteration::new(1, 4.0, blocks).busy_on_average(), 0.75);
    }

    #[test]
    fn empty_iteration_is_one_idle_group() {
        let iteration = Iteration::new(0, f64::NAN, vec![]);
        assert_eq!((iteration.groups().len(), iteration.busy_on_average()), (1, 0.0));
    }
}
