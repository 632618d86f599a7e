//! The rows of pools. Every rank has their cells; a response stays with the holder of its slot in each section.

use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;

use rlhf_graph::{Append, AxisId, Graph, Pool, RolloutId, ValueId};
use rlhf_text::Conversation;
use rlhf_text::row::Scalar;

use super::{Frame, Response, ResponseInfo, Rollout};
use crate::expr;
use crate::fault::Result;
use crate::value::{Value, align};

/// The rows of a pool, by their number among all that it ever had.
#[derive(Clone, Debug, Default)]
pub struct PoolRows(pub BTreeMap<usize, Rc<PoolRow>>);

#[derive(Debug, Default)]
pub struct PoolRow {
    /// The iteration that appended it, and the row of the data that it came from.
    pub iteration: usize,
    pub source: usize,
    /// The elements of each column.
    pub cells: BTreeMap<usize, Vec<Scalar>>,
    pub responses: BTreeMap<usize, Vec<PooledResponse>>,
}

#[derive(Debug)]
pub struct PooledResponse {
    pub info: ResponseInfo,
    pub held: Option<Rc<Response>>,
    pub chat: Conversation,
}

impl PoolRows {
    /// Adds rows, and drops the oldest beyond the pool's size.
    pub fn extend(&mut self, rows: Vec<PoolRow>, pool: Pool) {
        let next = self.0.keys().next_back().map_or(0, |last| last + 1);
        self.0.extend((next..).zip(rows.into_iter().map(Rc::new)));
        let mut left = HashMap::new();
        for row in self.0.values() {
            *left.entry(pool.per.map(|_| row.source)).or_insert(0) += 1;
        }
        self.0.retain(|_, row| {
            *left.entry(pool.per.map(|_| row.source)).and_modify(|n| *n -= 1).or_default() < pool.size
        });
    }
}

impl Frame {
    /// Evaluates the rows that an `append` adds when the iteration ends. Collective over the section.
    pub fn append(&mut self, graph: &Graph, append: &Append) -> Result<()> {
        let (shapes, axes) = (&self.env.shapes, &append.axes[..]);
        let eval = |e, axes: &[AxisId]| align(&expr::eval(graph, e, &self.env)?, axes, shapes);
        let (holds, sources) = (eval(append.condition, axes)?.numbers()?, self.data_rows(graph, axes[0])?);
        let count = holds.len();
        let new = |at: usize| PoolRow {
            iteration: self.iteration,
            source: sources[at * sources.len() / count],
            ..PoolRow::default()
        };
        let mut rows = Vec::from_iter((0..count).map(new));
        for (column, e, own) in &append.values {
            let cells = eval(*e, &[axes, own].concat())?.scalars()?;
            for (at, cell) in cells.iter().enumerate() {
                rows[at * count / cells.len()].cells.entry(*column).or_default().push(cell.clone());
            }
        }
        for (column, id) in &append.rollouts {
            let rollout = self.rollout(graph, *id)?;
            let own = graph.rollout(*id).axes();
            let by_row = Vec::from_iter(axes.iter().chain(own[1..].iter().filter(|a| !axes.contains(a))).copied());
            let indices = self.response_indices(graph, *id, &by_row)?;
            for (at, &r) in indices.iter().enumerate() {
                let response = PooledResponse {
                    info: rollout.infos[r],
                    held: rollout.held[r].clone(),
                    chat: rollout.chats[r].clone(),
                };
                rows[at * count / indices.len()].responses.entry(*column).or_default().push(response);
            }
        }
        let kept = rows.into_iter().zip(holds).filter_map(|(row, holds)| (holds != 0.0).then_some(row));
        self.appended.push((append.data, kept.collect()));
        Ok(())
    }

    /// A `rollout` column of a pool's batch, with the ages that its tokens have now.
    pub fn pooled_rollout(&self, graph: &Graph, id: RolloutId, column: usize) -> Rollout {
        let (mut infos, mut held, mut chats) = (vec![], vec![], vec![]);
        for row in &self.pool_rows[&graph.rollout(id).rows] {
            for response in &row.responses[&column] {
                let mut own = response.held.clone();
                if let Some(own) = own.as_mut().filter(|own| !own.ages.is_empty()) {
                    Rc::make_mut(own).ages.iter_mut().for_each(|age| *age += (self.iteration - row.iteration) as u32);
                }
                infos.push(response.info);
                held.push(own);
                chats.push(response.chat.clone());
            }
        }
        Rollout::new(id, 1, infos, (held, chats))
    }

    /// Binds columns of the pool's batch along `axis`.
    pub(super) fn load_pooled(&mut self, graph: &Graph, axis: AxisId, columns: &[(usize, ValueId)]) -> Result<()> {
        for (column, id) in columns {
            let (ty, cells) =
                (&graph.value(*id).ty, self.pool_rows[&axis].iter().flat_map(|row| row.cells[column].clone()));
            let value = Value::from_scalars(ty.axes.clone(), ty.elem, cells.collect(), &self.env.shapes)?;
            self.env.values.insert(*id, value);
        }
        Ok(())
    }
}
