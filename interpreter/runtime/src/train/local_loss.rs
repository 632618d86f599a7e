//! The gradient of a loss at one micro-batch, at a cost that does not grow with the minibatch.
//!
//! The loss's terms are evaluated on a *window*: the rows that the micro-batch touches. If the terms read single
//! responses, the window is narrowed further to the micro-batch's members of each group. Within a window, responses of
//! other micro-batches have zero outputs, and responses of other replicas have no tokens.
//!
//! A *slice* is the part of a micro-batch's outputs that belongs to one forward call. A *member* is the index of a
//! response within its row.

use std::collections::HashMap;

use rlhf_graph::{self as graph, AxisId, Graph, Train};
use rlhf_plan::coupling::Coupling;
use tch::Kind;

use super::merged_forward::{OutputGradients, OutputSlice};
use super::outputs;
use crate::expr::{Env, WeightedTerms};
use crate::fault::{Fault, Result};
use crate::frame::{ResponseIndex, Rollout};

/// A loss whose [`Coupling`] stays within each micro-batch.
pub struct LocalLoss<'a> {
    graph: &'a Graph,
    train: &'a Train,
    rollouts: &'a [Rollout],
    coupling: Coupling,
    minibatch_terms: WeightedTerms,
    /// By forward call: the minibatch row that each row of its rollout belongs to.
    origins: Vec<Vec<usize>>,
    /// The latest window, cached because consecutive micro-batches of a long group have the same rows.
    latest: Option<RowWindow>,
    /// Model outputs in all windows so far.
    pub evaluated: usize,
}

/// Whole rows of the minibatch.
struct RowWindow {
    axis: AxisId,
    rows: Vec<usize>,
    terms: WeightedTerms,
    /// The positions that are left along `axis` and along every selection of it.
    kept_positions: HashMap<AxisId, Vec<usize>>,
}

impl<'a> LocalLoss<'a> {
    /// Evaluates what all micro-batches share. `rollouts` are by forward call. Collective.
    pub fn new(graph: &'a Graph, train: &'a Train, env: &Env, rollouts: &'a [Rollout]) -> Result<LocalLoss<'a>> {
        let axes = train.forwards.iter().map(|forward| graph.rollout(forward.rollout).rows);
        let origins = axes.map(|axis| env.shapes.positions(axis, graph.origin(axis)));
        Ok(LocalLoss {
            graph,
            train,
            rollouts,
            coupling: Coupling::of(graph, train),
            minibatch_terms: WeightedTerms::new(graph, train, env)?,
            origins: origins.collect::<Result<_>>()?,
            latest: None,
            evaluated: 0,
        })
    }

    /// The loss's gradient with respect to the outputs of one micro-batch.
    pub fn gradients(&mut self, slices: &[OutputSlice]) -> Result<OutputGradients> {
        // If each term of the loss reads a single response, it reads only one forward call, so each slice gets a
        // separate window. A term over a whole row may read all calls, so their slices, which have the same rows, share
        // one window.
        let slices_per_window = match self.coupling {
            Coupling::Response => 1,
            _ => slices.len().max(1),
        };
        let mut gradients = vec![];
        for slices in slices.chunks(slices_per_window) {
            gradients.extend(self.window_gradients(slices)?);
        }
        Ok(gradients)
    }

    fn window_gradients(&mut self, slices: &[OutputSlice]) -> Result<OutputGradients> {
        let window = self.row_window(&slices[0])?;
        let mut terms = window.terms.clone();
        let mut members = None;
        if self.coupling == Coupling::Response {
            members = Some(self.narrow(&slices[0], &mut terms)?);
        }

        // Scatter the outputs into the window, as autograd leaves.
        let mut values = HashMap::new();
        let mut leaves = vec![];
        for slice in slices {
            let subset = self.subset(slice, &window, members.as_deref())?;
            let mut slice_leaves = vec![];
            for (output, id) in &self.train.forwards[slice.forward].outputs {
                let Some(outputs) = slice.outputs.get(*output) else {
                    continue;
                };
                let leaf = subset.scatter(*output, &outputs.detach())?.to_kind(Kind::Double).set_requires_grad(true);
                self.evaluated += leaf.numel();
                values.insert(*id, outputs::value(self.graph, *id, &leaf, &terms.shapes)?);
                slice_leaves.push((*output, leaf));
            }
            leaves.push((slice.forward, subset, slice_leaves));
        }

        let forwards: Vec<usize> = slices.iter().map(|slice| slice.forward).collect();
        terms.backward(self.graph, &forwards, values)?;
        self.latest = Some(window);

        let mut gradients = vec![];
        for (forward, subset, slice_leaves) in leaves {
            for (output, leaf) in slice_leaves.iter().filter(|(_, leaf)| leaf.grad().defined()) {
                gradients.push((forward, *output, subset.gather(*output, &leaf.grad())?));
            }
        }
        Ok(gradients)
    }

    fn rollout(&self, slice: &OutputSlice) -> &'a graph::Rollout {
        self.graph.rollout(self.train.forwards[slice.forward].rollout)
    }

    /// Responses in each row of a slice's rollout.
    fn per_row(&self, slice: &OutputSlice) -> usize {
        self.rollouts[slice.forward].infos.len() / self.origins[slice.forward].len()
    }

    /// The rows that a slice touches.
    fn row_window(&mut self, slice: &OutputSlice) -> Result<RowWindow> {
        let axis = self.graph.origin(self.rollout(slice).rows);
        let per_row = self.per_row(slice);
        let origins = &self.origins[slice.forward];
        let rows = distinct(slice.responses.iter().map(|r| origins[r / per_row]));
        match self.latest.take() {
            Some(latest) if latest.axis == axis && latest.rows == rows => Ok(latest),
            _ => Ok(RowWindow {
                terms: self.minibatch_terms.restrict(axis, &rows)?,
                kept_positions: self.minibatch_terms.shapes.within(axis, &rows),
                axis,
                rows,
            }),
        }
    }

    /// Restricts `terms`, along each axis after the row axis, to the positions that occur in a slice. Returns the
    /// members that remain in every row. For example, with groups of 8, a slice of responses 10 and 11 leaves members 2
    /// and 3.
    fn narrow(&self, slice: &OutputSlice, terms: &mut WeightedTerms) -> Result<Vec<usize>> {
        let rollout = self.rollout(slice);
        let responses = slice.responses;
        let mut members = vec![0];
        let mut stride = self.per_row(slice);
        for axis in rollout.axes().into_iter().skip(1) {
            let length = self.minibatch_terms.shapes.length(axis)?;
            stride /= length;
            let kept = distinct(responses.iter().map(|r| r / stride % length));
            if kept.len() < length {
                *terms = terms.restrict(axis, &kept)?;
            }
            members = members.iter().flat_map(|first| kept.iter().map(move |at| first + at * stride)).collect();
        }
        Ok(members)
    }

    /// The index of a slice's responses in a window that has these `members` of each row, or all.
    fn subset(&self, slice: &OutputSlice, window: &RowWindow, members: Option<&[usize]>) -> Result<ResponseIndex> {
        let per_row = self.per_row(slice);
        let members = members.map_or_else(|| (0..per_row).collect(), <[usize]>::to_vec);
        let rows = window.kept_positions.get(&self.rollout(slice).rows).into_iter().flatten();
        let in_window: Vec<usize> =
            rows.flat_map(|row| members.iter().map(move |member| row * per_row + member)).collect();

        let position_of: HashMap<usize, usize> = in_window.iter().copied().zip(0..).collect();
        let positions: Option<Vec<usize>> = slice.responses.iter().map(|r| position_of.get(r).copied()).collect();
        let positions =
            positions.ok_or_else(|| Fault::internal("a response of a micro-batch lies outside its rows"))?;

        let held = &self.rollouts[slice.forward].held;
        let mut offsets = vec![0];
        for (at, response) in in_window.iter().enumerate() {
            offsets.push(offsets[at] + held[*response].as_ref().map_or(0, |held| held.tokens.len()));
        }
        Ok(ResponseIndex::new(&offsets, &positions))
    }
}

/// The distinct positions, ascending.
fn distinct(positions: impl Iterator<Item = usize>) -> Vec<usize> {
    let mut sorted: Vec<usize> = positions.collect();
    sorted.sort_unstable();
    sorted.dedup();
    sorted
}
