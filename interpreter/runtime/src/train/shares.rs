//! Transfer of responses and their per-token values from their holders to the replicas that compute them, and back.
//!
//! A share of a batch goes to all ranks of one data-parallel replica, or of the replicas that context parallelism joins. Each rank
//! gets it from the holders in its own section.
//!
//! A response's *holder* is the member of a group that stores it: first a rank of the section, and after the transfer one of
//! the call's shares.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use rlhf_comm::Group;
use rlhf_graph::{Graph, Train, ValueId};
use rlhf_plan::layout::Mesh;

use crate::expr::{Env, addresses, values_read};
use crate::fault::Result;
use crate::frame::{Contents, Rollout};
use crate::model::ProcessGroups;
use crate::value::{Data, HeldResponse, Move, Ragged, Routes, Shapes, Value, storage};

/// The ranks of a call, by their share of a batch.
pub struct Shares<'a> {
    groups: &'a ProcessGroups,
    /// The global ranks of each share, ascending.
    ranks: Vec<Vec<usize>>,
}

impl<'a> Shares<'a> {
    pub fn new(groups: &'a ProcessGroups) -> Shares<'a> {
        let mesh = Mesh { first: groups.all.members()[0], layout: groups.layout };
        let mut ranks = vec![vec![]; mesh.layout.batch_shards()];
        for (rank, coordinates) in mesh.ranks().filter_map(|rank| Some((rank, mesh.coordinates(rank)?))) {
            ranks[coordinates.dp / mesh.layout.cp].push(rank);
        }
        Shares { groups, ranks }
    }

    /// A rollout with the responses of this rank's share. `assigned` has the share of each response. Collective.
    pub fn fetch(&self, rollout: &Rollout, assigned: &[usize], contents: Contents, shapes: &Shapes) -> Result<Rollout> {
        let Some(section) = shapes.group() else {
            return Ok(rollout.clone());
        };
        let holders = rollout.infos.iter().map(|info| info.slot.holder(section.members().len()));
        rollout.moved(&self.routes(section, holders.zip(assigned.iter().copied())), contents)
    }

    /// The routes of a rollout's per-token outputs to their holders, in each of the run's `sections` that the mesh has.
    pub fn to_holders(&self, rollout: &Rollout, assigned: &[usize], sections: &[Range<usize>]) -> Routes<'a> {
        let mesh = self.groups.all.members();
        let sections = Vec::from_iter(sections.iter().filter(|ranks| mesh.binary_search(&ranks.start).is_ok()));
        let moves = rollout.infos.iter().zip(assigned).enumerate().flat_map(|(item, (info, share))| {
            let replica_ranks = &self.ranks[*share];
            sections.iter().map(move |section| {
                let to = section.start + info.slot.holder(section.len());

                // A holder that has computed the response needs no transfer. Otherwise the senders take turns.
                let from = replica_ranks[replica_ranks.binary_search(&to).unwrap_or(item % replica_ranks.len())];
                Move { item, from: from - mesh[0], to: to - mesh[0] }
            })
        });
        Routes::new(&*self.groups.all, moves)
    }

    /// Moves the per-token values of a minibatch to the replicas that compute them. `share_of` maps a response's id to
    /// its share. Sharded values that the `train` block does not read are dropped. Collective.
    pub fn distribute(
        &self,
        graph: &Graph,
        train: &Train,
        env: &mut Env,
        share_of: impl Fn(u64) -> usize,
    ) -> Result<()> {
        let old_shapes = env.shapes.clone();
        let Some(section) = old_shapes.group() else {
            return Ok(());
        };
        if self.groups.is_alone() {
            return Ok(());
        }

        // Reshard each token axis, and keep its routes for the values.
        let mut axes = BTreeMap::new();
        for (axis, old_axis) in old_shapes.ragged_axes() {
            let Some(responses) = &old_axis.responses else {
                continue;
            };
            let assigned = Vec::from_iter(responses.iter().map(|r| HeldResponse { holder: share_of(r.id), ..*r }));
            let moves = responses.iter().zip(&assigned).map(|(from, to)| (from.holder, to.holder));
            let routes = self.routes(section, moves);
            let new_axis = Ragged::of_responses(old_axis.parents.clone(), assigned, self.groups.batch.group_rank());
            env.shapes.insert_ragged(axis, new_axis);
            axes.insert(axis, (routes, old_axis));
        }
        env.shapes = std::mem::take(&mut env.shapes).among(Some(self.groups.batch.clone()));

        let roots = train.roots();
        let read: BTreeSet<ValueId> = roots.flat_map(|root| values_read(graph, root)).collect();
        // Moving a value is a collective, so all ranks go through the values in the order of their ids.
        for (id, value) in BTreeMap::from_iter(std::mem::take(&mut env.values)) {
            let tokens = value.axes.last().and_then(|axis| Some((axes.get(axis)?, env.shapes.ragged(*axis)?)));
            let moved = match tokens {
                // Every rank already has a value that is neither per token nor sharded.
                None if value.sharded_items().is_none() => value,
                _ if !read.contains(&id) => continue,
                None => self.moved_texts(value, section, &env.shapes)?,
                Some(((routes, old_axis), new_axis)) => match env.distributions.get_mut(&id) {
                    Some(distributions) => {
                        // The value has the address of each token: its row of the hidden states, counted from 1. Move
                        // those rows, and number them anew.
                        let rows = value.numbers()?;
                        let start =
                            |row: usize| rows.get(old_axis.offsets[row]).map_or(0, |address| *address as usize - 1);
                        let states = routes.rows(&distributions.states, start, |row| old_axis.length(row))?;
                        *distributions = Rc::new(distributions.with_states(states));
                        Value::num(value.axes.clone(), &addresses(new_axis.tokens()))
                    }
                    None => {
                        let sizes = storage(&value.axes, &old_shapes)?;
                        let leading = sizes[..sizes.len() - 1].iter().product::<i64>() as usize;
                        value.moved_tokens(routes, leading, [old_axis, new_axis])?
                    }
                },
            };
            env.values.insert(id, moved);
        }
        Ok(())
    }

    /// Assigns the elements of a sharded text to the shares, round-robin.
    fn moved_texts(&self, value: Value, section: &dyn Group, shapes: &Shapes) -> Result<Value> {
        let Some(sharded) = value.sharded_items() else {
            return Ok(value);
        };
        let members = self.members_in(section);
        let count = self.ranks.len();
        let items = sharded.moved(section, |item| members[item % count].iter().copied())?;
        let holders = (0..sharded.holders.len()).map(|item| item % count).collect();
        Ok(Value::new(value.axes, Data::sharded(items, holders, shapes)))
    }

    /// The routes of items, each given as its holder and its share, to all ranks of that share in this section.
    fn routes<'g>(&self, section: &'g dyn Group, items: impl Iterator<Item = (usize, usize)>) -> Routes<'g> {
        let members = self.members_in(section);
        let moves = items
            .enumerate()
            .flat_map(|(item, (from, share))| members[share].iter().map(move |&to| Move { item, from, to }));
        Routes::new(section, moves)
    }

    /// The ranks of each share that are in a section, as its members.
    fn members_in(&self, section: &dyn Group) -> Vec<Vec<usize>> {
        let member = |rank: &usize| section.members().binary_search(rank).ok();
        Vec::from_iter(self.ranks.iter().map(|ranks| ranks.iter().filter_map(member).collect()))
    }
}
