//! `stale:`: the weight version that samples each token of a response.
//!
//! A token's *age* is the number of weight versions between its sampling and its use in training. With `stale: a..b`, a
//! response is sampled over several iterations, one *slice* of its tokens in each. For example, with `stale: 0..3` and
//! a limit of 16 tokens, tokens 0 to 3 have age 3, tokens 4 to 7 age 2, and the last four age 0.

use serde::{Deserialize, Serialize};

use super::{AxisId, Graph, Node, NodeKind, Scope};

/// The `stale:` argument as it is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Stale {
    /// `stale: k`: a lag of one version for any k above 0.
    Plain(usize),
    /// `stale: a..b`, with a ≤ b.
    Range(usize, usize),
}

/// The ages of a response's tokens, in weight versions. The response axis has one equal slice per age, oldest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Staleness {
    pub newest: usize,
    pub oldest: usize,
}

impl Staleness {
    /// The largest age that a program may ask for. Each version keeps a batch in memory.
    pub const MAX: usize = 64;

    pub fn slices(self) -> usize {
        self.oldest - self.newest + 1
    }

    /// Versions by which the call's copy of the weights lags: 0 or 1. Larger ages come from sampling ahead.
    pub fn lag(self) -> usize {
        self.newest.min(1)
    }

    /// Number of in-flight batches in addition to the current one.
    pub fn lookahead(self) -> usize {
        self.oldest - self.lag()
    }

    /// The end of a slice, in a response of at most `limit` tokens or turns.
    pub fn slice_end(self, slice: usize, limit: usize) -> usize {
        ((slice + 1) * limit).div_ceil(self.slices()).min(limit)
    }

    /// The slice of a token or a turn, all counted from 0.
    pub fn slice_of(self, position: usize, limit: usize) -> usize {
        position * self.slices() / limit
    }
}

impl Graph {
    /// The staleness of a call. Evaluations, and models that never change, have none.
    pub fn staleness(&self, node: &Node) -> Staleness {
        let NodeKind::Generate { model, stale, .. } = node.kind else {
            return Staleness::default();
        };
        let (newest, oldest) = match stale {
            Stale::Plain(0) => (0, 0),
            _ if node.scope != Scope::Step || !self.changes(model) => (0, 0),
            Stale::Plain(_) => (1, 1),
            Stale::Range(newest, oldest) => (newest, oldest),
        };
        Staleness { newest, oldest }
    }

    /// The calls that begin their batches in earlier iterations, each with the axis of its rows.
    pub fn lookahead_calls(&self) -> impl Iterator<Item = (&Node, AxisId)> {
        let nodes = self.dag.order().map(|id| self.dag.node(id));
        nodes
            .filter(|node| self.staleness(node).lookahead() > 0)
            .filter_map(|node| Some((node, self.rollout(node.kind.rollout()?).rows)))
    }
}
