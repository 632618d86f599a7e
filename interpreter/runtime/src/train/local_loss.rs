//! The gradient of a loss at one micro-batch, at a cost that does not grow with the minibatch.
//!
//! The loss's terms are evaluated on a window: the rows that the micro-batch touches, and where a term reads single responses,
//! only its members of their groups. The few responses in a window that belong to other micro-batches have zeros, and those
//! of other replicas have no tokens.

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
    whole: WeightedTerms,
    /// By forward call: the minibatch row that each row of its rollout belongs to.
    origins: Vec<Vec<usize>>,
    /// The rows of the latest window. The parts of a long group follow each other, and share them.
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
    left: HashMap<AxisId, Vec<usize>>,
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
            whole: WeightedTerms::new(graph, train, env)?,
            origins: origins.collect::<Result<_>>()?,
            latest: None,
            evaluated: 0,
        })
    }

    /// The loss's gradient with respect to the outputs of one micro-batch.
    pub fn gradients(&mut self, pieces: &[OutputSlice]) -> Result<OutputGradients> {
        // A term of single responses reads one forward call; a term of rows reads all, which then have the same rows.
        let together = match self.coupling {
            Coupling::Response => 1,
            _ => pieces.len().max(1),
        };
        let mut gradients = vec![];
        for pieces in pieces.chunks(together) {
            gradients.extend(self.in_one_window(pieces)?);
        }
        Ok(gradients)
    }

    fn in_one_window(&mut self, pieces: &[OutputSlice]) -> Result<OutputGradients> {
        let window = self.row_window(&pieces[0])?;
        let (mut terms, mut members) = (window.terms.clone(), None);
        if self.coupling == Coupling::Response {
            members = Some(self.narrow(&pieces[0], &mut terms)?);
        }
        let (mut live, mut leaves) = (HashMap::new(), vec![]);
        for piece in pieces {
            let subset = self.subset(piece, &window, members.as_deref())?;
            let mut own = vec![];
            for (output, id) in &self.train.forwards[piece.forward].outputs {
                let Some(outputs) = piece.outputs.get(*output) else {
                    continue;
                };
                let leaf = subset.scatter(*output, &outputs.detach())?.to_kind(Kind::Double).set_requires_grad(true);
                self.evaluated += leaf.numel();
                live.insert(*id, outputs::value(self.graph, *id, &leaf, &terms.shapes)?);
                own.push((*output, leaf));
            }
            leaves.push((piece.forward, subset, own));
        }
        let forwards: Vec<usize> = pieces.iter().map(|piece| piece.forward).collect();
        terms.backward(self.graph, &forwards, live)?;
        self.latest = Some(window);
        let mut gradients = vec![];
        for (forward, subset, own) in leaves {
            for (output, leaf) in own.iter().filter(|(_, leaf)| leaf.grad().defined()) {
                gradients.push((forward, *output, subset.gather(*output, &leaf.grad())?));
            }
        }
        Ok(gradients)
    }

    fn rollout(&self, piece: &OutputSlice) -> &'a graph::Rollout {
        self.graph.rollout(self.train.forwards[piece.forward].rollout)
    }

    /// Responses in each row of a piece's rollout.
    fn per_row(&self, piece: &OutputSlice) -> usize {
        self.rollouts[piece.forward].infos.len() / self.origins[piece.forward].len()
    }

    /// The rows that a piece touches.
    fn row_window(&mut self, piece: &OutputSlice) -> Result<RowWindow> {
        let axis = self.graph.origin(self.rollout(piece).rows);
        let (per_row, origins) = (self.per_row(piece), &self.origins[piece.forward]);
        let rows = distinct(piece.responses.iter().map(|r| origins[r / per_row]));
        match self.latest.take() {
            Some(latest) if latest.axis == axis && latest.rows == rows => Ok(latest),
            _ => Ok(RowWindow {
                terms: self.whole.restrict(axis, &rows)?,
                left: self.whole.shapes.within(axis, &rows),
                axis,
                rows,
            }),
        }
    }

    /// Restricts `terms` to the positions that a piece has along the axes within a row. Returns the responses that are left of each row.
    fn narrow(&self, piece: &OutputSlice, terms: &mut WeightedTerms) -> Result<Vec<usize>> {
        let (rollout, responses) = (self.rollout(piece), piece.responses);
        let (mut members, mut stride) = (vec![0], self.per_row(piece));
        for axis in rollout.axes().into_iter().skip(1) {
            let length = self.whole.shapes.length(axis)?;
            stride /= length;
            let kept = distinct(responses.iter().map(|r| r / stride % length));
            if kept.len() < length {
                *terms = terms.restrict(axis, &kept)?;
            }
            members = members.iter().flat_map(|first| kept.iter().map(move |at| first + at * stride)).collect();
        }
        Ok(members)
    }

    /// The index of a piece's responses in a window that has these `members` of each row, or all.
    fn subset(&self, piece: &OutputSlice, window: &RowWindow, members: Option<&[usize]>) -> Result<ResponseIndex> {
        let per_row = self.per_row(piece);
        let members = members.map_or_else(|| (0..per_row).collect(), <[usize]>::to_vec);
        let rows = window.left.get(&self.rollout(piece).rows).into_iter().flatten();
        let all: Vec<usize> = rows.flat_map(|row| members.iter().map(move |member| row * per_row + member)).collect();
        let place: HashMap<usize, usize> = all.iter().copied().zip(0..).collect();
        let own: Option<Vec<usize>> = piece.responses.iter().map(|r| place.get(r).copied()).collect();
        let own = own.ok_or_else(|| Fault::internal("a response of a micro-batch lies outside its rows"))?;
        let (held, mut offsets) = (&self.rollouts[piece.forward].held, vec![0]);
        for (at, response) in all.iter().enumerate() {
            offsets.push(offsets[at] + held[*response].as_ref().map_or(0, |own| own.tokens.len()));
        }
        Ok(ResponseIndex::new(&offsets, &own))
    }
}

/// The distinct positions, ascending.
fn distinct(positions: impl Iterator<Item = usize>) -> Vec<usize> {
    let mut all: Vec<usize> = positions.collect();
    all.sort_unstable();
    all.dedup();
    all
}
