//! Carries the states and pools of single rows over an edit of their dataset.

use std::rc::Rc;

use rlhf_graph::{Scope, StateId};
use tch::Tensor;

use super::schedule::{Schedule, set_by_key};
use crate::fault::Result;
use crate::save::Position;
use crate::value::{Data, Value};

impl Schedule<'_> {
    /// Renumbers the rows in a `stored` position. A new row has the initial state, or that of its key.
    pub(super) fn move_row_states(&self, stored: &mut Position) -> Result<()> {
        let graph = self.setup.graph;
        for (data, axis, _) in graph.loads(Scope::Step) {
            let Some(moved) = self.setup.moved_rows.get(&data) else { continue };

            for (id, state) in (0..).map(StateId).zip(&graph.states).filter(|(_, state)| state.per == Some(data)) {
                let Some(stored_state) = stored.states.get(&id) else { continue };
                let initial = &self.position().states[&id];
                let mut per_row = initial.numbers()?;
                let former = moved.iter().zip(stored_state.numbers()?);
                let carried = former.filter_map(|(row, number)| Some(((*row)? as usize, number)));
                match state.key {
                    Some(column) => set_by_key(&mut per_row, carried, &self.row_keys(data, axis, column)?),
                    None => carried.for_each(|(row, number)| per_row[row] = number),
                }

                let per_row = Tensor::f_from_slice(&per_row)?;
                let value = match initial.data {
                    Data::Bool(_) => Value::bool(vec![], &per_row),
                    _ => Value::num(vec![], &per_row),
                };
                stored.states.insert(id, value);
            }

            let pools =
                stored.pools.iter_mut().filter(|(pool, _)| graph.pool(**pool).and_then(|pool| pool.per) == Some(data));
            for (_, pool) in pools {
                pool.0.retain(|_, entry| {
                    let Some(row) = moved.get(entry.source).copied().flatten() else { return false };
                    Rc::make_mut(entry).source = row as usize;
                    true
                });
            }
        }
        Ok(())
    }
}
