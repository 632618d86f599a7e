//! The index tables of the fused kernels: a packed batch as chunks, and its branches in the order in which their states are known.
//!
//! A *branch* is a run of packed rows (tokens) of one sequence. It is a *root* if it begins the sequence; otherwise it
//! continues from its *parent*, as a response does from its prompt. Each branch is split into *chunks* of at most 64
//! tokens. A branch's *depth* is its number of ancestors.
//!
//! The causal convolution of a chunk also reads the last few rows before it. Such a row is an *edge*. Its *sources* are
//! the entries `chunk · EARLIER + i` at which chunks read it, whose gradients the backward pass adds up.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use rlhf_checkpoint::delta::Delta;
use tch::Device;

use super::CHUNK;
use crate::KernelError;
use crate::cuda::IndexTable;
use crate::tree_attention::Branch;

/// Rows before a chunk that its convolution reads.
pub(super) const EARLIER: usize = Delta::FUSED_TAPS - 1;

/// The parent index of a root.
const NO_PARENT: i64 = -1;

/// The arrays `chunks`, `branches`, `edges` and `edge_sources` of `fused.cu`, in one table.
#[derive(Debug)]
pub(super) struct ChunkTable {
    table: IndexTable,
    starts: [usize; 4],
    pub(super) rows: usize,
    pub(super) chunks: usize,
    pub(super) edges: usize,
    /// Branches up to the last one with children.
    pub(super) parents: usize,
    /// The branches of each depth. The first range, which may be empty, has those without a parent, in the given order.
    pub(super) depths: Vec<Range<usize>>,
}

impl ChunkTable {
    pub(super) fn new(branches: &[Branch], device: Device) -> Result<ChunkTable, KernelError> {
        // A parent is identified by the row at which it ends. Roots are filed under row 0.
        let mut by_parent_end: HashMap<usize, Vec<&Branch>> = HashMap::new();
        for branch in branches {
            let end = branch.before.last().map_or(0, |before| before.end);
            by_parent_end.entry(end).or_default().push(branch);
        }
        let mut take_children = |end: usize| by_parent_end.remove(&end).unwrap_or_default().into_iter();

        // The queue has each branch with its parent's index and the `EARLIER` rows before it. Before a root these are
        // negative, and stand for the initial state of the convolution.
        let conv_state_rows: [i64; EARLIER] = std::array::from_fn(|i| i as i64 - EARLIER as i64);
        let mut queue: Vec<_> = take_children(0).map(|root| (root, NO_PARENT, conv_state_rows)).collect();
        let mut chunks = vec![];
        let mut tree = vec![];
        let mut parents = 0;
        let mut sources: BTreeMap<i64, Vec<i64>> = BTreeMap::new();
        let mut depths = Vec::from_iter(std::iter::once(0..queue.len()));

        // Breadth first, so that a parent's final state is known before its children start.
        while let Some(depth) = depths.last().filter(|depth| !depth.is_empty()).cloned() {
            for index in depth.clone() {
                let (branch, parent, mut earlier) = queue[index];
                let first = chunks.len();
                let first_child = queue.len();
                for start in branch.tokens.clone().step_by(CHUNK) {
                    let end = branch.tokens.end.min(start + CHUNK);
                    for (source, row) in ((chunks.len() * EARLIER) as i64..).zip(earlier) {
                        sources.entry(row).or_default().push(source);
                    }
                    chunks.push([[start, end - start, index].map(|n| n as i64), earlier]);

                    // Shift this chunk's last rows into `earlier`, for the next chunk.
                    for row in start.max(end.saturating_sub(EARLIER))..end {
                        earlier.rotate_left(1);
                        earlier[EARLIER - 1] = row as i64;
                    }
                }

                queue.extend(take_children(branch.tokens.end).map(|next| (next, index as i64, earlier)));
                let [first, count, first_child, children] =
                    [first, chunks.len() - first, first_child, queue.len() - first_child].map(|n| n as i64);
                tree.extend([first, count, parent, first_child, children]);
                if children > 0 {
                    parents = index + 1;
                }
            }
            depths.push(depth.end..queue.len());
        }

        // The branches must cover all rows in order, and the walk must have reached each.
        let rows = branches.iter().try_fold(0, |row, Branch { tokens, .. }| {
            (tokens.start == row && !tokens.is_empty()).then_some(tokens.end)
        });
        let rows = match rows {
            Some(rows) if queue.len() == branches.len() => rows,
            _ => {
                let message = "branches are not contiguous, or one continues from the middle of another";
                return Err(KernelError::invalid(message));
            }
        };

        // An edge is a row that the convolution of a later chunk reads. Negative rows precede their sequence.
        let mut edges = vec![];
        let mut edge_sources = vec![];
        for (row, readers) in sources.range(0..) {
            let first = edge_sources.len() as i64;
            edges.extend([*row, first, first + readers.len() as i64]);
            edge_sources.extend(readers);
        }

        let arrays = [chunks.as_flattened().as_flattened(), &tree, &edges, &edge_sources];
        Ok(ChunkTable {
            table: IndexTable::new(&arrays.concat(), device)?,
            starts: std::array::from_fn(|i| arrays[..i].iter().map(|array| array.len()).sum()),
            rows,
            chunks: chunks.len(),
            edges: edges.len() / 3,
            parents,
            depths,
        })
    }

    /// The addresses of the four arrays.
    pub(super) fn addresses(&self) -> [u64; 4] {
        self.starts.map(|at| self.table.start(at))
    }

    /// The number of branches without a parent.
    pub(super) fn roots(&self) -> usize {
        self.depths[0].end
    }

    /// The number of branches with a parent.
    pub(super) fn children(&self) -> usize {
        self.depths.iter().skip(1).map(Range::len).sum()
    }
}
