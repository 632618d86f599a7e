//! Carries the states of rows and the entries of pools over an edit of their dataset.

use std::rc::Rc;

use rlhf_graph::{Append, DataId, NodeKind, Scope, StateId};
use rlhf_plan::job::Event;

use super::schedule::Schedule;
use crate::events;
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

            // An entry was computed from the cells of its row, so it goes when that row is changed or removed.
            let is_filled_from_rows = |pool: DataId| {
                let is_from_rows = |append: &Append| append.data == pool && graph.origin(append.axes[0]) == axis;
                graph.pool(pool).and_then(|pool| pool.per) == Some(data)
                    || graph.kinds().any(|kind| matches!(kind, NodeKind::Append(append) if is_from_rows(append)))
            };
            let pools = stored.pools.iter_mut().filter(|(pool, _)| is_filled_from_rows(**pool));
            for (id, pool) in pools {
                let entries = pool.0.len();
                pool.0.retain(|_, entry| {
                    let Some(row) = moved.get(entry.source).copied().flatten() else { return false };
                    Rc::make_mut(entry).source = row as usize;
                    true
                });

                let lost = entries - pool.0.len();
                if lost > 0 && self.setup.rank == 0 {
                    let name = &graph.data[id.0 as usize].name;
                    let text = format!(
                        "pool  `{name}` loses {lost} of its {entries} entries, whose rows were changed or removed"
                    );
                    events::emit(Event::Note { text });
                }
            }
        }
        Ok(())
    }
}
