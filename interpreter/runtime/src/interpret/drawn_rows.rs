//! Batches that are drawn from all rows at once: by `weight`, by `by`, and from pools.

use std::collections::BTreeSet;

use rlhf_graph::diag::Code;
use rlhf_graph::{AxisId, DataId, NodeKind, Priority, Scope};
use rlhf_kernels::philox::{self, Stream};

use super::row_usage::RowUsage;
use super::schedule::{Load, Schedule};
use crate::fault::{Fault, Result};
use crate::frame::{BatchRows, Frame};
use crate::value::{Shapes, Value, align};
use crate::{data, expr};

impl Schedule<'_> {
    /// The batch of a pool, or all its rows if they are fewer. `earlier` has the batches before it on the `step` line.
    pub(super) fn pool_batch(
        &self,
        load @ (data, ..): Load,
        iteration: usize,
        earlier: &BatchRows,
    ) -> Result<Vec<usize>> {
        let graph = self.setup.graph;
        let per = graph.loads(Scope::Step).find(|(own, ..)| Some(*own) == graph.pool(data).and_then(|pool| pool.per));
        let rows = self.position().pools.get(&data).into_iter().flat_map(|pool| &pool.0);
        let sources = per.map(|(_, axis, _)| BTreeSet::from_iter(&earlier[&axis]));
        let candidates = rows.filter(|(_, row)| sources.as_ref().is_none_or(|own| own.contains(&row.source)));
        self.draw(load, candidates.map(|(number, _)| *number).collect(), &BTreeSet::new(), iteration, iteration)
    }

    /// Up to a batch of distinct `candidates`. `by` takes the `pending` ones last. `key` differs between the draws from one dataset.
    pub(super) fn draw(
        &self,
        (data, axis, filter): Load,
        candidates: Vec<usize>,
        pending: &BTreeSet<usize>,
        iteration: usize,
        key: usize,
    ) -> Result<Vec<usize>> {
        let (graph, priority) = (self.setup.graph, self.setup.graph.priority(axis));
        let frame = self.candidate_frame(data, axis, iteration, candidates)?;
        let candidates = &frame.rows[&axis];
        let numbers = |e: Option<_>| match e {
            Some(e) => align(&expr::eval(graph, e, &frame.env)?, &[axis], &frame.env.shapes)?.numbers(),
            None => Ok(vec![1.0; candidates.len()]),
        };
        let stream = Stream::new(
            self.setup.job.seed,
            philox::hash(&format!("rows {}", graph.data[data.0 as usize].name)),
            key as u64,
        );
        let mut ranked = vec![];
        for ((row, holds), x) in candidates.iter().zip(numbers(filter)?).zip(numbers(priority.map(Priority::expr))?) {
            let u = stream.uniform(*row as u64, 0, 0);
            let invalid = |e, help| {
                Err(Fault::code(Code::NotFinite, format!("this is {x} for row {} in iteration {iteration}", row + 1))
                    .at(graph.expr(e).span)
                    .help(help))
            };
            match priority {
                _ if holds == 0.0 => self.record_usage(data, *row, RowUsage::Filtered),
                Some(Priority::Score(e)) if x.is_nan() => {
                    return invalid(e, "a score cannot be none; `where` leaves such rows out");
                }
                Some(Priority::Score(_)) => ranked.push((-x, u, *row)),
                Some(Priority::Weight(e)) if !(x >= 0.0 && x.is_finite()) => {
                    return invalid(e, "a weight is finite and at least 0; `clamp` keeps it so");
                }
                // Exponential waiting times give a weighted sample without replacement (Efraimidis and Spirakis, 2006).
                _ => ranked.extend((x > 0.0).then(|| (-(-u).ln_1p() / x, u, *row))),
            }
        }
        ranked.sort_by(|a, b| a.0.total_cmp(&b.0).then(a.1.total_cmp(&b.1)));
        if let Some(Priority::Score(_)) = priority {
            ranked.sort_by_key(|(.., row)| pending.contains(row));
        }
        Ok(ranked.into_iter().take(graph.most(axis).unwrap_or(1)).map(|(.., row)| row).collect())
    }

    /// A key per row; rows with equal values in `column` have equal keys.
    pub(super) fn row_keys(&self, data: DataId, axis: AxisId, column: usize) -> Result<Vec<u64>> {
        let mut shapes = Shapes::default();
        shapes.set(axis, self.setup.tables[data.0 as usize].rows());
        let keys = expr::keys(&self.whole_column(data, axis, column)?, &shapes)?;
        Ok(keys.numbers()?.into_iter().map(f64::to_bits).collect())
    }

    /// A frame over rows of a pool, or all rows of another dataset, with the columns that the `step` line reads.
    fn candidate_frame(&self, data: DataId, rows: AxisId, iteration: usize, candidates: Vec<usize>) -> Result<Frame> {
        let graph = self.setup.graph;
        let mut frame = self.frame(iteration, [(rows, candidates)].into())?;
        for kind in graph.kinds() {
            if let NodeKind::Load { axis, columns, .. } = kind
                && *axis == rows
            {
                let read = Vec::from_iter(kind.exprs().into_iter().flat_map(|e| expr::values_read(graph, e)));
                let columns = Vec::from_iter(columns.iter().copied().filter(|(_, id)| read.contains(id)));
                if graph.pool(data).is_some() {
                    frame.load((graph, &self.setup.tables[data.0 as usize]), rows, &columns)?;
                    continue;
                }
                for (column, id) in &columns {
                    frame.env.values.insert(*id, self.whole_column(data, rows, *column)?);
                }
            }
        }
        Ok(frame)
    }

    fn whole_column(&self, data: DataId, axis: AxisId, column: usize) -> Result<Value> {
        let (table, mut known) = (&self.setup.tables[data.0 as usize], self.whole_columns.borrow_mut());
        if let Some(value) = known.get(&(data, column)) {
            return Ok(value.clone());
        }
        let value = data::values(table, &[column], axis, &Vec::from_iter(0..table.rows()))?.remove(0);
        Ok(known.entry((data, column)).or_insert(value).clone())
    }
}
