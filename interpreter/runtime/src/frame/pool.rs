//! Pools: datasets that the program fills with `append` while it runs, such as a replay buffer.
//!
//! A row has *cells*, which are plain values, and responses. Every rank has all cells. The tokens of a response are on
//! only one rank of each section, the one that held them when they were appended.

use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;

use rlhf_graph::{Append, AxisId, DataId, Elem, ExprRef, Graph, Pool, PoolColumn, RolloutId, ValueId};
use rlhf_image::{ImageId, reference};
use rlhf_text::Conversation;
use rlhf_text::row::Scalar;
use serde_json::json;

use super::{Episode, Frame, Response, ResponseInfo, Rollout};
use crate::expr;
use crate::fault::Result;
use crate::value::{Value, align, numel};

/// The pools of a run that have had rows.
pub type Pools = BTreeMap<DataId, PoolRows>;

/// The rows of a pool by serial number. A row keeps its number when older rows are dropped.
#[derive(Clone, Debug, Default)]
pub struct PoolRows(pub BTreeMap<usize, Rc<PoolRow>>);

#[derive(Clone, Debug, Default)]
pub struct PoolRow {
    /// The iteration that appended it, and the row of the data that it came from.
    pub iteration: usize,
    pub source: usize,
    /// The elements of each column.
    pub cells: BTreeMap<usize, Vec<Scalar>>,
    pub responses: BTreeMap<usize, Vec<PooledResponse>>,
}

#[derive(Clone, Debug)]
pub struct PooledResponse {
    pub info: ResponseInfo,
    pub held: Option<Rc<Response>>,
    pub chat: Conversation,
}

impl PoolRow {
    /// The images of its cells, and of the responses that this rank holds.
    pub fn images(&self) -> Vec<ImageId> {
        let mut images = vec![];
        for cell in self.cells.values().flatten() {
            let text = match cell {
                Scalar::Chat(chat) => json!(chat).to_string(),
                Scalar::Json(json) => json.to_string(),
                other => other.text().unwrap_or_default().into(),
            };
            images.extend(reference::images(&text));
        }

        for PooledResponse { held, chat, .. } in self.responses.values().flatten() {
            let messages = held
                .iter()
                .flat_map(|response| &response.episode)
                .flat_map(|episode| episode.request.iter().chain(&episode.messages));
            let written =
                held.iter().flat_map(|response| &response.written).flat_map(|written| written.messages.iter());
            for message in chat.messages.iter().chain(messages).chain(written) {
                images.extend(reference::images(&message.text()));
            }
            images.extend(held.iter().flat_map(|response| response.images()));
        }
        images
    }
}

impl PoolRows {
    /// Adds rows, and drops the oldest beyond the pool's size.
    pub fn extend(&mut self, rows: Vec<PoolRow>, pool: Pool) {
        let next = self.0.keys().next_back().map_or(0, |last| last + 1);
        self.0.extend((next..).zip(rows.into_iter().map(Rc::new)));

        // With `per`, the size applies to each source row separately.
        let key = |row: &PoolRow| pool.per.map(|_| row.source);
        let mut remaining = HashMap::new();
        for row in self.0.values() {
            *remaining.entry(key(row)).or_insert(0) += 1;
        }
        // Going from the oldest row to the newest, keep a row if fewer than `size` rows with its key are newer.
        self.0.retain(|_, row| {
            let newer = remaining.entry(key(row)).or_default();
            *newer -= 1;
            *newer < pool.size
        });
    }
}

impl Frame {
    /// Evaluates the rows that an `append` adds when the iteration ends. Collective over the section.
    pub fn append(&mut self, graph: &Graph, append: &Append) -> Result<()> {
        let shapes = &self.env.shapes;
        let axes = &append.axes[..];
        let eval = |e, axes: &[AxisId]| align(&expr::eval(graph, e, &self.env)?, axes, shapes);
        let holds = eval(append.condition, axes)?.numbers()?;
        let sources = self.data_rows(graph, axes[0])?;
        let count = holds.len();

        // There is one candidate row per element of `axes`. All lists below are in row-major order, so an index into
        // one maps to an index into another by the ratio of their lengths.
        let empty_row = |index: usize| PoolRow {
            iteration: self.iteration,
            source: sources[index * sources.len() / count],
            ..PoolRow::default()
        };
        let mut rows = Vec::from_iter((0..count).map(empty_row));

        for (column, e, column_axes) in &append.values {
            let cells = eval(*e, &[axes, column_axes].concat())?.scalars()?;
            for (index, cell) in cells.iter().enumerate() {
                rows[index * count / cells.len()].cells.entry(*column).or_default().push(cell.clone());
            }
        }

        for (column, id) in &append.rollouts {
            let rollout = self.rollout(graph, *id)?;
            let column_axes = graph.rollout(*id).axes();
            let by_row =
                Vec::from_iter(axes.iter().chain(column_axes[1..].iter().filter(|a| !axes.contains(a))).copied());
            let indices = self.response_indices(graph, *id, &by_row)?;
            for (index, &r) in indices.iter().enumerate() {
                let response = PooledResponse {
                    info: rollout.infos[r],
                    held: rollout.held[r].clone(),
                    chat: rollout.chats[r].clone(),
                };
                rows[index * count / indices.len()].responses.entry(*column).or_default().push(response);
            }
        }

        let kept = rows.into_iter().zip(holds).filter_map(|(row, holds)| (holds != 0.0).then_some(row));
        self.appended.push((append.data, kept.collect()));
        Ok(())
    }

    /// A `rollout` column of a pool's batch, with the ages that its tokens have now.
    pub fn pooled_rollout(&self, graph: &Graph, id: RolloutId, column: usize) -> Rollout {
        rollout_of(id, self.pool_rows[&graph.rollout(id).rows].iter().flat_map(|row| self.aged(row, column)))
    }

    /// Builds a rollout that has, for each data row of the batch, the responses in `column` of the newest pool row that
    /// came from it. A data row without any pool row gets empty responses.
    pub fn latest_rollout(&self, graph: &Graph, pools: &Pools, column: PoolColumn, id: RolloutId) -> Result<Rollout> {
        // A forward pass needs a prompt even for an empty response, so use a dummy token.
        let empty = Rc::new(Response {
            prompt: [0].into(),
            episode: graph.environment(id).map(|_| Episode::skipped()),
            ..Response::default()
        });
        let info = ResponseInfo::of(&empty, false)?;
        let (group_rank, ranks) = self.env.shapes.place();
        let absent = |_| PooledResponse {
            info,
            held: (info.slot.holder(ranks) == group_rank).then(|| empty.clone()),
            chat: Conversation::user(""),
        };

        let mut responses = vec![];
        for entry in self.latest_entries(pools, column.data, graph.rollout(id).rows) {
            match entry {
                Some(row) => responses.extend(self.aged(row, column.column)),
                None => responses.extend((0..self.group_size(graph, id)?).map(absent)),
            }
        }
        Ok(rollout_of(id, responses))
    }

    /// Binds `id` to a value that has, for each data row of the batch, the `column` of the newest pool row that came
    /// from it. A data row without any pool row gets `otherwise`, or else an empty cell. Collective over the section.
    pub fn load_latest(
        &mut self,
        graph: &Graph,
        pools: &Pools,
        column: PoolColumn,
        otherwise: Option<ExprRef>,
        id: ValueId,
    ) -> Result<()> {
        let ty = &graph.value(id).ty;
        let shapes = &self.env.shapes;
        let mut cells = match otherwise {
            Some(e) => align(&expr::eval(graph, e, &self.env)?, &ty.axes, shapes)?.scalars()?,
            None => vec![empty_cell(ty.elem); numel(&ty.axes, shapes)?],
        };

        for (cells, entry) in
            cells.chunks_mut(numel(&ty.axes[1..], shapes)?).zip(self.latest_entries(pools, column.data, ty.axes[0]))
        {
            if let Some(row) = entry {
                cells.clone_from_slice(&row.cells[&column.column]);
            }
        }
        self.env.values.insert(id, Value::from_scalars(ty.axes.clone(), ty.elem, cells, shapes)?);
        Ok(())
    }

    /// The newest entry of a pool for each of these rows.
    fn latest_entries<'p>(&self, pools: &'p Pools, data: DataId, rows: AxisId) -> Vec<Option<&'p PoolRow>> {
        let entries = pools.get(&data).into_iter().flat_map(|pool| pool.0.values());
        let newest: HashMap<usize, &PoolRow> = entries.map(|row| (row.source, &**row)).collect();
        self.rows[&rows].iter().map(|row| newest.get(row).copied()).collect()
    }

    /// The responses of a cell, with their ages increased by the iterations that they have spent in the pool.
    fn aged(&self, row: &PoolRow, column: usize) -> impl Iterator<Item = PooledResponse> {
        row.responses[&column].iter().map(|response| {
            let mut held = response.held.clone();
            if let Some(contents) = held.as_mut().filter(|contents| !contents.ages.is_empty()) {
                Rc::make_mut(contents).ages.iter_mut().for_each(|age| *age += (self.iteration - row.iteration) as u32);
            }
            PooledResponse { info: response.info, held, chat: response.chat.clone() }
        })
    }

    /// Binds columns of the pool's batch along `axis`.
    pub(super) fn load_pooled(&mut self, graph: &Graph, axis: AxisId, columns: &[(usize, ValueId)]) -> Result<()> {
        for (column, id) in columns {
            let ty = &graph.value(*id).ty;
            let cells = self.pool_rows[&axis].iter().flat_map(|row| row.cells[column].clone());
            let value = Value::from_scalars(ty.axes.clone(), ty.elem, cells.collect(), &self.env.shapes)?;
            self.env.values.insert(*id, value);
        }
        Ok(())
    }
}

fn rollout_of(id: RolloutId, responses: impl IntoIterator<Item = PooledResponse>) -> Rollout {
    let (infos, contents) =
        responses.into_iter().map(|response| (response.info, (response.held, response.chat))).unzip();
    Rollout::new(id, 1, infos, contents)
}

fn empty_cell(elem: Elem) -> Scalar {
    match elem {
        Elem::Float | Elem::Int => Scalar::Num(0.0),
        Elem::Bool => Scalar::Bool(false),
        Elem::Text => Scalar::Text(Some("".into())),
        Elem::Chat => Scalar::Chat(Conversation::new(vec![])),
        Elem::Json | Elem::Image => Scalar::Json(Default::default()),
        _ => Scalar::Json(json!([]).into()),
    }
}
