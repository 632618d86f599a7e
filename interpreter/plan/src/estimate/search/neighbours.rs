//! The steps of a local search: from a plan to a similar one.
//!
//! Many steps change several calls. Calls that share weights must move together, or a further copy may not fit; and one side of a
//! border between calls can only grow if the other shrinks.

use std::ops::Range;

use super::settings::Setting;
use super::space::Space;
use crate::layout::{Layout, Mesh};

impl Space<'_> {
    /// A plan one or more random steps away; `None` if a step leaves the space.
    pub fn random_neighbour(&self, plan: &[Mesh], random: &mut Random) -> Option<Vec<Mesh>> {
        let call = *random.choose(&self.model_calls)?;
        let mut next = match random.below(16) {
            0..4 => self.with_random_setting(plan, call, random),
            4..9 => self.with_random_layout(plan, call, &plan[call].ranks(), random),
            9..12 => self.with_random_layout(plan, call, &self.random_range(plan, random)?, random),
            12 => self.joined(plan, call, *random.choose(&self.model_calls)?),
            13 => self.with_random_split(plan, call, random),
            _ => self.with_random_border(plan, call, random),
        }?;

        while random.below(3) == 0 {
            next = self.with_random_setting(&next, call, random)?;
        }
        if random.below(4) == 0 { self.random_neighbour(&next, random) } else { Some(next) }
    }

    /// The plans in which a call has another value of one setting.
    pub fn with_other_settings(&self, plan: &[Mesh], call: usize) -> Vec<Vec<Mesh>> {
        let settings = self.settings.choices[call].iter().flatten();
        settings.map(|setting| self.settings.with(plan, call, *setting)).filter(|next| next != plan).collect()
    }

    /// The plans in which a call has another layout on its devices or on all that are in use: alone, or with its relatives.
    pub fn with_other_layouts(&self, plan: &[Mesh], call: usize) -> Vec<Vec<Mesh>> {
        let mut groups =
            vec![vec![call], self.settings.sharers(plan, call).collect(), self.settings.relatives[call].clone()];
        groups.dedup();
        let mut ranges = vec![plan[call].ranks(), 0..used_ranks(plan)];
        ranges.dedup();

        let mut plans = Vec::from_iter(self.model_calls.iter().filter_map(|other| self.joined(plan, call, *other)));
        for devices in ranges {
            for &layout in self.layouts(call, &devices).iter() {
                let mesh = with_savings(Mesh { first: devices.start, layout }, &plan[call].layout);
                plans.extend(groups.iter().filter_map(|group| self.moved(plan, (call, mesh), group)));
            }
        }
        plans
    }

    fn with_random_setting(&self, plan: &[Mesh], call: usize, random: &mut Random) -> Option<Vec<Mesh>> {
        let values = random.choose(&self.settings.choices[call])?;
        let setting = *random.choose(values)?;
        if random.below(4) > 0 {
            return Some(self.settings.with(plan, call, setting));
        }

        // The largest call sets the peak and the size of all micro-batches, so a saving may only pay in all calls of a kind.
        let all = self.calls.all();
        let alike = self.model_calls.iter().filter(|other| all[**other].trains() == all[call].trains());
        let changes = alike.filter(|other| self.settings.allows(**other, setting)).map(|other| (*other, setting));
        Some(self.settings.with_all(plan, changes))
    }

    /// Moves a call to `devices`, perhaps with others.
    fn with_random_layout(
        &self,
        plan: &[Mesh],
        call: usize,
        devices: &Range<usize>,
        random: &mut Random,
    ) -> Option<Vec<Mesh>> {
        let all = self.calls.all();
        let others = self.model_calls.iter().copied();
        let group = match random.below(8) {
            0..3 => vec![call],
            3 | 4 => self.settings.sharers(plan, call).collect(),
            5 => self.settings.relatives[call].clone(),
            6 => others.filter(|other| all[*other].trains() == all[call].trains()).collect(),
            _ => others.filter(|other| plan[*other].ranks() == plan[call].ranks()).collect(),
        };
        self.moved(plan, (call, self.random_mesh(plan, call, devices, random)?), &group)
    }

    fn random_mesh(&self, plan: &[Mesh], call: usize, devices: &Range<usize>, random: &mut Random) -> Option<Mesh> {
        let mesh = if *devices != plan[call].ranks() && random.below(2) == 0 {
            self.nearest(call, devices, &plan[call].layout)?
        } else {
            // The better rated layouts are drawn more often.
            let layouts = self.layouts(call, devices);
            let among = (layouts.len() >> random.below(4)).max(2).min(layouts.len());
            Mesh { first: devices.start, layout: *random.choose(&layouts[..among])? }
        };
        Some(if random.below(4) == 0 { mesh } else { with_savings(mesh, &plan[call].layout) })
    }

    /// A range that mostly shares a border with another call or with the cluster.
    fn random_range(&self, plan: &[Mesh], random: &mut Random) -> Option<Range<usize>> {
        let other = plan[*random.choose(&self.model_calls)?].ranks();
        let count = *random.choose(&self.counts)?;
        Some(match random.below(8) {
            0 => other,
            1 => 0..self.ranks(),
            2 | 3 if other.start > 0 => 0..other.start,
            2 | 3 => other.end..self.ranks(),
            4 => other.start..other.start + count,
            5 => other.end..other.end + count,
            6 => other.end.checked_sub(count)?..other.end,
            _ => self.ranks() - count..self.ranks(),
        })
    }

    /// Divides the devices of two calls between them. The calls that share their weights go along.
    fn with_random_split(&self, plan: &[Mesh], call: usize, random: &mut Random) -> Option<Vec<Mesh>> {
        let other = *random.choose(&self.model_calls)?;
        let start = plan[call].first.min(plan[other].first);
        let end = plan[call].ranks().end.max(plan[other].ranks().end);
        let border = if random.below(2) == 0 { start.midpoint(end) } else { start + random.choose(&self.counts)? };

        let mut next = plan.to_vec();
        for (leader, devices) in [(call, border..end), (other, start..border)] {
            let group = Vec::from_iter(self.settings.sharers(plan, leader).filter(|c| ![call, other].contains(c)));
            next = self.moved(&next, (leader, self.random_mesh(plan, leader, &devices, random)?), &group)?;
        }
        Some(next)
    }

    /// Shifts the end of a call's range, for all calls that begin or end there.
    fn with_random_border(&self, plan: &[Mesh], call: usize, random: &mut Random) -> Option<Vec<Mesh>> {
        const REACH: usize = 4;

        let old = plan[call].ranks();
        let index = self.counts.partition_point(|count| *count < old.len()) + random.below(2 * REACH + 1);
        let border = old.start + self.counts.get(index.checked_sub(REACH)?)?;
        let shifted = |rank: usize| if rank == old.end { border } else { rank };

        let mut next = plan.to_vec();
        for &other in self.model_calls.iter().rev() {
            let devices = shifted(plan[other].first)..shifted(plan[other].ranks().end);
            if devices != next[other].ranks() {
                let group = Vec::from_iter(self.settings.sharers(plan, other));
                next = self.moved(&next, (other, self.random_mesh(plan, other, &devices, random)?), &group)?;
            }
        }
        Some(next)
    }

    /// Gives a call the devices and the sharding of another.
    fn joined(&self, plan: &[Mesh], call: usize, other: usize) -> Option<Vec<Mesh>> {
        self.moved(plan, (other, plan[other]), &[call])
    }

    /// Gives `leader` a mesh, and the calls of `group` the nearest that they can have.
    fn moved(&self, plan: &[Mesh], (leader, mesh): (usize, Mesh), group: &[usize]) -> Option<Vec<Mesh>> {
        let mut next = plan.to_vec();
        next[leader] = mesh;
        for &call in group.iter().filter(|call| **call != leader) {
            let mut savings = plan[call].layout;
            if self.settings.relatives[leader].contains(&call) && (savings.zero == 3) != (mesh.layout.zero == 3) {
                savings.zero = if mesh.layout.zero == 3 { 3 } else { 0 };
            }
            next[call] = with_savings(self.nearest(call, &mesh.ranks(), &mesh.layout)?, &savings);
        }
        Some(self.settings.reconciled(next))
    }
}

/// The number of devices up to the last that has a call.
pub fn used_ranks(plan: &[Mesh]) -> usize {
    plan.iter().map(|mesh| mesh.ranks().end).max().unwrap_or(1)
}

/// A mesh with the memory settings of an earlier layout.
fn with_savings(mesh: Mesh, earlier: &Layout) -> Mesh {
    let Layout { recompute, offload, micro, zero, .. } = *earlier;
    let layout = Layout { recompute, offload, micro, ..mesh.layout };
    Mesh { layout: Setting::Zero(zero.max(layout.zero)).applied(layout), ..mesh }
}

/// SplitMix64 (Steele et al., 2014).
pub struct Random(pub u64);

impl Random {
    pub fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((u128::from(z ^ (z >> 31)) * bound as u128) >> 64) as usize
    }

    /// A number from 0 to 1 that is usually small. It needs no function of libm, whose results differ between machines.
    pub fn slack(&mut self) -> f64 {
        let uniform = self.below(1 << 16) as f64 / f64::from(1 << 16);
        uniform * uniform * uniform
    }

    fn choose<'i, T>(&mut self, items: &'i [T]) -> Option<&'i T> {
        items.get(self.below(items.len()))
    }
}
