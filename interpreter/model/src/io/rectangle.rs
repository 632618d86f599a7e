//! Rectangles of tensors: the unit in which ranks save and read their shards.

use std::ops::Range;

use tch::{Device, Tensor};

use crate::fault::Result;
use crate::parallel::zero::length;

/// A range of rows and columns of a tensor, in the decoder's layout. A vector has one column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rectangle {
    pub rows: Range<i64>,
    pub columns: Range<i64>,
}

impl Rectangle {
    /// The rectangle that covers a vector or a matrix.
    pub fn whole(shape: &[i64]) -> Rectangle {
        Rectangle { rows: 0..shape[0], columns: 0..shape.get(1).copied().unwrap_or(1) }
    }

    /// A range of a vector.
    pub fn of_vector(rows: Range<i64>) -> Rectangle {
        Rectangle { rows, columns: 0..1 }
    }

    pub fn shape(&self) -> [i64; 2] {
        [length(&self.rows), length(&self.columns)]
    }

    pub fn area(&self) -> i64 {
        length(&self.rows) * length(&self.columns)
    }

    /// The blocks of this size that it touches, as a rectangle of the grid of blocks.
    pub(crate) fn in_blocks(&self, [rows, columns]: [i64; 2]) -> Rectangle {
        let blocks = |range: &Range<i64>, size: i64| range.start / size..(range.end + size - 1) / size;
        Rectangle { rows: blocks(&self.rows, rows), columns: blocks(&self.columns, columns) }
    }

    /// The name under which this rectangle of a tensor is stored: `lm_head.weight[0:512,0:64]`.
    pub fn label(&self, tensor: &str) -> String {
        let Rectangle { rows, columns } = self;
        format!("{tensor}[{}:{},{}:{}]", rows.start, rows.end, columns.start, columns.end)
    }

    /// The inverse of [`Rectangle::label`].
    pub fn parse(label: &str) -> Option<(&str, Rectangle)> {
        let range = |text: &str| {
            let (start, end) = text.split_once(':')?;
            Some(start.parse().ok()?..end.parse().ok()?).filter(|r: &Range<i64>| 0 <= r.start && r.start <= r.end)
        };
        let (tensor, ranges) = label.strip_suffix(']')?.rsplit_once('[')?;
        let (rows, columns) = ranges.split_once(',')?;
        let rows = range(rows)?;
        let columns = range(columns)?;
        Some((tensor, Rectangle { rows, columns }))
    }

    /// A view of these rows and columns of a vector or a matrix, `[rows, columns]`.
    pub fn of(&self, tensor: &Tensor) -> Tensor {
        let matrix = if tensor.dim() == 1 { tensor.unsqueeze(1) } else { tensor.shallow_clone() };
        let [rows, columns] = self.shape();
        matrix.narrow(0, self.rows.start, rows).narrow(1, self.columns.start, columns)
    }

    /// Assembles this rectangle on the host from disjoint `parts` of the same tensor; none unless they cover it. `read` returns a
    /// rectangle of one part, relative to that part's corner.
    pub fn assemble<T>(
        &self,
        parts: &[(Rectangle, T)],
        read: impl Fn(&T, &Rectangle) -> Result<Tensor>,
    ) -> Result<Option<Tensor>> {
        let overlaps = parts.iter().filter_map(|(part, source)| Some((self.overlap(part)?, part, source)));
        let overlaps: Vec<_> = overlaps.collect();
        let covered: i64 = overlaps.iter().map(|(overlap, ..)| overlap.area()).sum();
        if covered != self.area() {
            return Ok(None);
        }

        let mut assembled = None;
        for (overlap, part, source) in overlaps {
            let values = read(source, &overlap.within(part))?;
            if overlap == *self {
                return Ok(Some(values));
            }
            let assembled = assembled.get_or_insert_with(|| Tensor::empty(self.shape(), (values.kind(), Device::Cpu)));
            overlap.within(self).of(assembled).copy_(&values);
        }
        Ok(assembled)
    }

    fn overlap(&self, other: &Rectangle) -> Option<Rectangle> {
        let intersect =
            |a: &Range<i64>, b: &Range<i64>| Some(a.start.max(b.start)..a.end.min(b.end)).filter(|r| !r.is_empty());
        Some(Rectangle {
            rows: intersect(&self.rows, &other.rows)?,
            columns: intersect(&self.columns, &other.columns)?,
        })
    }

    /// This rectangle relative to the corner of an enclosing one.
    fn within(&self, outer: &Rectangle) -> Rectangle {
        let shift = |range: &Range<i64>, origin: i64| range.start - origin..range.end - origin;
        Rectangle { rows: shift(&self.rows, outer.rows.start), columns: shift(&self.columns, outer.columns.start) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tch::Kind;

    #[test]
    fn rectangle_label_round_trips() {
        let rectangle = Rectangle { rows: 3..9, columns: 0..4 };
        assert_eq!(Rectangle::parse(&rectangle.label("a[0].b")), Some(("a[0].b", rectangle)));
        assert_eq!(Rectangle::parse("a[9:3,0:4]"), None);
    }

    #[test]
    fn rectangle_assembles_only_from_parts_that_cover_it() -> Result<()> {
        let whole = Tensor::arange(24, (Kind::Float, Device::Cpu)).view([4, 6]);
        let parts = [(0..1, 0..6), (1..4, 0..2), (1..4, 2..6)].map(|(rows, columns)| {
            let part = Rectangle { rows, columns };
            (part.clone(), part.of(&whole).copy())
        });

        let wanted = Rectangle { rows: 0..3, columns: 1..5 };
        let read = |part: &Tensor, inner: &Rectangle| Ok(inner.of(part));
        assert_eq!(wanted.assemble(&parts, read)?, Some(wanted.of(&whole)));
        assert_eq!(wanted.assemble(&parts[1..], read)?, None);
        Ok(())
    }
}
