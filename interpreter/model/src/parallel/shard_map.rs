//! The rectangles of each parameter that a rank holds under a parallel layout: the input of weight resharding.

use std::collections::HashMap;
use std::ops::Range;

use rlhf_plan::layout::Mesh;
use rlhf_plan::reallocate::{RankShard, Tile};

use crate::ModelShard;
use crate::config::Config;
use crate::io::rectangle::Rectangle;
use crate::parallel::zero::{Storage, ZeroShards, length};
use crate::params::map::ParameterMap;

/// A numbering of a model's parameters that all layouts share: the order of the unsharded [`ParameterMap`].
#[derive(Debug)]
pub struct ShardMap {
    whole: Config,
    indices: HashMap<String, u32>,
}

/// A flat buffer of a model copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Buffer {
    /// The weights that passes compute with.
    Weights,
    /// The optimizer's f32 master weights.
    Master,
    /// Adam's first moment.
    FirstMoment,
    /// Adam's second moment.
    SecondMoment,
    /// The f32 weights of an EMA model.
    Ema,
}

impl Buffer {
    /// Whether it is optimizer state, which holds only the ranges that its rank updates, concatenated.
    pub(crate) fn is_optimizer_state(self) -> bool {
        matches!(self, Buffer::Master | Buffer::FirstMoment | Buffer::SecondMoment)
    }
}

/// A rectangle of a parameter that is contiguous in a buffer.
#[derive(Clone, Debug)]
pub(crate) struct Region {
    /// The parameter, by its index in the layout.
    pub index: usize,
    /// The position in the unsharded tensor.
    pub rectangle: Rectangle,
    /// The offset in the parameter's slot.
    pub offset: i64,
    /// The offset in the buffer.
    pub at: i64,
    /// Whether this rank is its owner among the tensor-parallel ranks and stages that hold a copy.
    pub is_counted: bool,
}

impl ParameterMap {
    /// Splits `span`, a range of elements of this map, into rectangles of parameters. `at` is the offset at which the
    /// span begins in the caller's buffer, from which each [`Region::at`] is counted.
    pub(crate) fn regions(&self, span: &Range<i64>, at: i64) -> Vec<Region> {
        let mut regions = vec![];
        let first = self.parameters.partition_point(|p| p.slot.offset + p.slot.len() <= span.start);
        let overlapping = self.parameters.iter().enumerate().skip(first).take_while(|(_, p)| p.slot.offset < span.end);

        for (index, parameter) in overlapping {
            let extent = &parameter.extent;
            let width = extent.columns.end - extent.columns.start;
            let mut start = parameter.slot.offset;
            for rows in &extent.rows {
                let count = (rows.range.end - rows.range.start) * width;
                let from = start.max(span.start);
                let to = (start + count).min(span.end);
                for (local_rows, columns, skipped) in rectangles(from - start..to - start, width) {
                    let shift = |range: Range<i64>, by: i64| range.start + by..range.end + by;
                    regions.push(Region {
                        index,
                        rectangle: Rectangle {
                            rows: shift(local_rows, rows.range.start),
                            columns: shift(columns, extent.columns.start),
                        },
                        offset: from + skipped - parameter.slot.offset,
                        at: at + from + skipped - span.start,
                        is_counted: rows.is_primary,
                    });
                }
                start += count;
            }
        }
        regions
    }
}

impl ShardMap {
    /// Numbers the parameters of an unsharded configuration.
    pub fn new(whole: &Config) -> ShardMap {
        let layout = ParameterMap::new(whole, &ModelShard::WHOLE);
        let names = layout.parameters.into_iter().zip(0..);
        ShardMap { whole: whole.clone(), indices: names.map(|(parameter, i)| (parameter.name, i)).collect() }
    }

    /// The tiles of a buffer that each rank of a mesh holds.
    pub fn held(&self, mesh: &Mesh, buffer: Buffer) -> Vec<RankShard> {
        let ranks = mesh.ranks();
        ranks.map(|rank| self.held_by(mesh, rank, buffer)).collect()
    }

    fn held_by(&self, mesh: &Mesh, rank: usize, buffer: Buffer) -> RankShard {
        let mut tiles = vec![];
        if let Some(coordinates) = mesh.coordinates(rank) {
            let layout = ParameterMap::new(&self.whole, &mesh.shard(coordinates));
            let shards = ZeroShards::new(&layout, coordinates.dp, mesh.layout.dp, mesh.layout.zero);
            let spans = match buffer {
                Buffer::Weights | Buffer::Ema => shards.spans(),
                Buffer::Master | Buffer::FirstMoment | Buffer::SecondMoment => {
                    let mut at = 0;
                    let mut spans = vec![];
                    for (start, len) in shards.updated(Storage::Replicated) {
                        spans.push((start..start + len, at));
                        at += len;
                    }
                    spans
                }
            };

            let regions = spans.iter().flat_map(|(span, at)| layout.regions(span, *at));
            tiles.extend(regions.map(|region| {
                let parameter = &layout.parameters[region.index];
                let unsigned = |range: &Range<i64>| range.start as u64..range.end as u64;
                Tile {
                    // Every shard's parameters are among the unsharded model's.
                    matrix: self.indices[&parameter.name],
                    rows: unsigned(&region.rectangle.rows),
                    columns: unsigned(&region.rectangle.columns),
                    at: region.at as u64,
                    pitch: length(&parameter.extent.columns) as u64,
                }
            }));
        }
        RankShard { rank, tiles }
    }
}

/// Splits a range of elements of a row-major matrix with `width` columns into at most three rectangles: a partial first
/// row, complete rows, and a partial last row. Returns each as its rows, its columns and its offset in the range.
fn rectangles(elements: Range<i64>, width: i64) -> Vec<(Range<i64>, Range<i64>, i64)> {
    let mut parts = vec![];
    let mut start = elements.start;
    while start < elements.end {
        let row = start / width;
        let column = start % width;
        let whole_rows = (elements.end - start) / width;
        let (rows, columns) = if column == 0 && whole_rows > 0 {
            (row..row + whole_rows, 0..width)
        } else {
            (row..row + 1, column..width.min(column + elements.end - start))
        };
        let count = (rows.end - rows.start) * (columns.end - columns.start);
        parts.push((rows, columns, start - elements.start));
        start += count;
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rectangles_split_a_range_into_partial_and_whole_rows() {
        let parts = rectangles(3..14, 4);
        assert_eq!(parts, [(0..1, 3..4, 0), (1..3, 0..4, 1), (3..4, 0..2, 9)]);
        assert_eq!(rectangles(5..7, 4), [(1..2, 1..3, 0)]);
    }
}
