//! The axes of the synthetic batch. Values are dense: a selection keeps all rows, and each turn has one token.

use crate::graph::{AxisId, AxisSize, Graph, NodeKind};

/// The number of rows, of tokens, of turns and of vocabulary entries. Groups have their real size.
pub(super) const SIZE: usize = 3;

/// An axis of the batch. `slot` is its place in a position, which holds one index per axis of the graph.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Dim {
    pub slot: usize,
    pub size: usize,
    pub kind: DimKind,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum DimKind {
    Rows,
    Group,
    Sequence,
    Vocabulary,
}

/// Axes, outermost first.
#[derive(Clone, Default)]
pub(super) struct Shape(pub Vec<Dim>);

impl Shape {
    /// The shape that an axis stands for. An axis with one row per step expands to several.
    pub fn of_axis(graph: &Graph, id: AxisId) -> Shape {
        let axis = graph.axis(id);
        let single = |size, kind| Shape(vec![Dim { slot: id.0 as usize, size, kind }]);
        let is_loaded = || graph.kinds().any(|kind| matches!(kind, NodeKind::Load { axis, .. } if *axis == id));

        match (axis.size, axis.of) {
            (AxisSize::Steps(steps), _) => {
                let axes = graph.axis(steps).parents.iter().chain([&steps]);
                Shape(axes.flat_map(|outer| Shape::of_axis(graph, *outer).0).collect())
            }
            (AxisSize::Fixed(size), _) if !is_loaded() => single(size.max(1), DimKind::Group),
            (AxisSize::Vocabulary(_), _) => single(SIZE, DimKind::Vocabulary),
            (_, Some(of)) => Shape::of_axis(graph, of),
            (AxisSize::Ragged(_), _) => single(SIZE, DimKind::Sequence),
            _ => single(SIZE, DimKind::Rows),
        }
    }

    pub fn count(&self) -> usize {
        self.0.iter().fold(1, |count, dim| count.saturating_mul(dim.size))
    }

    /// The outermost axis of a kind.
    pub fn find(&self, kind: DimKind) -> Option<Dim> {
        self.0.iter().copied().find(|dim| dim.kind == kind)
    }

    /// The row-major offset of a position.
    #[inline]
    pub fn offset(&self, position: &[usize]) -> usize {
        self.0.iter().fold(0, |offset, dim| offset * dim.size + position[dim.slot])
    }

    /// Moves a position to the next element, or from the last to the first.
    #[inline]
    pub fn advance(&self, position: &mut [usize]) {
        for dim in self.0.iter().rev() {
            position[dim.slot] += 1;
            if position[dim.slot] < dim.size {
                return;
            }
            position[dim.slot] = 0;
        }
    }
}
