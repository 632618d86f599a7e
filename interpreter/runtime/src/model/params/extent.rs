//! What a rank holds of a stored tensor, in the decoder's order of rows.

use std::ops::Range;

use tch::Tensor;

/// Rows and columns of a tensor; a vector has one column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Extent {
    /// The shape of the whole tensor.
    pub whole: Vec<i64>,
    /// Its rows that are here, in the order in which they lie here.
    pub rows: Vec<Rows>,
    /// Its columns that are here.
    pub columns: Range<i64>,
}

/// Neighbouring rows, and who else has them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rows {
    /// Among those of the whole tensor.
    pub range: Range<i64>,
    /// Who holds them.
    pub held: Replication,
    /// Whether this rank speaks for them where each number counts once: of several that hold them one does.
    pub counted: bool,
}

/// Which ranks of a tensor-parallel group hold the same numbers, and what their gradients are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replication {
    /// This one alone.
    Apart,
    /// All, with equal gradients.
    Alike,
    /// All. The gradients are equal where each has the whole residual stream, and parts of a sum elsewhere.
    Stream,
    /// All, each with a part of the gradient.
    Summed,
    /// Neighbours, so many that share a key head, each with a part of the gradient.
    Twins(usize),
}

impl Extent {
    /// All of a tensor.
    pub fn whole(shape: &[i64], held: Replication, counted: bool) -> Extent {
        let rows = Rows {
            range: 0..shape[0],
            held,
            counted,
        };
        Extent {
            whole: shape.to_vec(),
            columns: 0..columns(shape),
            rows: vec![rows],
        }
    }

    /// Some rows that no other rank has.
    pub fn rows(shape: &[i64], range: Range<i64>) -> Extent {
        let mut extent = Extent::whole(shape, Replication::Apart, true);
        extent.rows[0].range = range;
        extent
    }

    /// Some columns that no other rank has.
    pub fn columns(shape: &[i64], range: Range<i64>) -> Extent {
        Extent {
            columns: range,
            ..Extent::whole(shape, Replication::Apart, true)
        }
    }

    /// The shape of what is here.
    pub fn shape(&self) -> Vec<i64> {
        let rows = self.rows.iter().map(|r| r.range.end - r.range.start).sum();
        match self.whole.len() {
            1 => vec![rows],
            _ => vec![rows, self.columns.end - self.columns.start],
        }
    }

    /// The rows that are here, with all their columns.
    pub fn rows_of(&self, whole: &Tensor) -> Tensor {
        let rows = |r: &Rows| whole.narrow(0, r.range.start, r.range.end - r.range.start);
        match &self.rows[..] {
            [one] => rows(one),
            several => Tensor::cat(&several.iter().map(rows).collect::<Vec<_>>(), 0),
        }
    }

    /// What is here of the whole tensor.
    pub fn of(&self, whole: &Tensor) -> Tensor {
        let rows = self.rows_of(whole);
        match self.whole.len() {
            1 => rows,
            _ => rows.narrow(1, self.columns.start, self.columns.end - self.columns.start),
        }
    }
}

fn columns(shape: &[i64]) -> i64 {
    shape.get(1).copied().unwrap_or(1)
}
