//! Carries the states and pools of single rows over an edit of their dataset.

use std::rc::Rc;

use rlhf_graph::{Scope, StateId};

use super::schedule::Schedule;
use crate::fault::Result;
use crate::save::Position;

impl Schedule<'_> {
    /// Renumbers the rows in a `stored` position. A new row has the initial state, or that of its key.
    pub(super) fn move_row_states(&self, stored: &mut Position) -> Result<()> {
        let graph = self.setup.graph;
        for (data, axis, _) in graph.loads(Scope::Step) {
            let Some(moved) = self.setup.moved_rows.get(&data) else { continue };

            for (id, _) in (0..).map(StateId).zip(&graph.states).filter(|(_, state)| state.per == Some(data)) {
                let Some(stored_state) = stored.states.get(&id) else { continue };
                let former = moved.iter().zip(stored_state.numbers()?);
                let carried = former.filter_map(|(row, number)| Some(((*row)? as usize, number)));
                let value = self.state_with_rows(id, data, axis, carried)?;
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
