//! The last few tokens of each sequence that is being decoded: their ids for n-grams, and their values for [`UnfoldOp`]s.
//!
//! A sequence's *tail* is an op's input at the tokens that the next one reads. Like a recurrent state, it cannot drop tokens.

use std::collections::HashMap;

use rlhf_checkpoint::layers::{Op, UnfoldOp};
use rlhf_kernels::attention::TokenSlot;
use tch::{Device, Kind, Tensor};

use crate::Model;

/// The histories of all slots, and the rows that the current pass reads.
#[derive(Debug)]
pub struct TokenHistory {
    device: Device,
    slots: HashMap<usize, SlotHistory>,
    /// Each local op with the tails of all slots, `[entries, reach, width]`.
    tails: Vec<(UnfoldOp, Tensor)>,
    /// The entries of `tails` that no slot has.
    free_entries: Vec<i64>,
    pass: HashMap<UnfoldOp, UnfoldRows>,
}

#[derive(Debug)]
struct SlotHistory {
    entry: i64,
    /// The last tokens, newest first.
    recent: Vec<u32>,
}

/// The indices of one kind of op in a pass. Its *source* is the rows of the sequences' tails, then the pass's own rows.
#[derive(Debug)]
struct UnfoldRows {
    /// The entry of each sequence.
    entries: Tensor,
    /// The source's rows in the output, `[tokens · count]`.
    output: Tensor,
    /// The source's rows in the new tails, `[sequences · reach]`.
    tails: Tensor,
}

impl TokenHistory {
    /// `None` if the local layers read nothing from the host or from earlier tokens. `kind` is the activations' dtype.
    pub(crate) fn new(model: &Model, kind: Kind) -> Option<TokenHistory> {
        let device = model.device();
        let tails = Vec::from_iter(model.ops_with_widths().filter_map(|(op, width)| match op {
            Op::Unfold(op) => {
                Some((*op, Tensor::empty([0, op.reach(), width / op.count].map(|n| n as i64), (kind, device))))
            }
            _ => None,
        }));
        let is_needed = !tails.is_empty() || !model.input_widths().is_empty();
        is_needed.then(|| TokenHistory { device, slots: [].into(), tails, free_entries: vec![], pass: [].into() })
    }

    /// Begins a sequence in a slot, after the tokens of another slot or after none.
    pub(crate) fn begin(&mut self, slot: usize, after: Option<usize>) {
        self.release(slot);
        let entry = self.take_entry();
        let after = after.map(|other| &self.slots[&other]);
        for (_, tails) in &self.tails {
            match after {
                Some(other) => tails.get(entry).copy_(&tails.get(other.entry)),
                None => drop(tails.get(entry).zero_()),
            }
        }
        self.slots.insert(slot, SlotHistory { entry, recent: after.map_or(vec![], |other| other.recent.clone()) });
    }

    pub(crate) fn release(&mut self, slot: usize) {
        self.free_entries.extend(self.slots.remove(&slot).map(|history| history.entry));
    }

    /// Plans a pass that appends `tokens` at `places`, where the rows of a sequence are adjacent. Returns each token with
    /// its predecessors, as [`PassTokens::recent`](super::pass_inputs::PassTokens::recent).
    pub(crate) fn advance(&mut self, model: &Model, tokens: &[u32], places: &[TokenSlot]) -> Vec<Vec<u32>> {
        let mut recent_tokens = vec![];
        for (token, place) in tokens.iter().zip(places) {
            if place.own.len == 1 {
                self.begin(place.own.slot, place.context.map(|prompt| prompt.slot));
            }
            let recent = &mut self.slots.get_mut(&place.own.slot).expect("a sequence has begun").recent;
            recent.insert(0, model.lookup_id(*token));
            recent.truncate(model.lookup_tokens());
            recent_tokens.push(recent.clone());
        }

        let mut pass = HashMap::new();
        for (op, _) in &self.tails {
            pass.entry(*op).or_insert_with(|| self.unfold_rows(*op, places));
        }
        self.pass = pass;
        recent_tokens
    }

    /// Runs the `index`-th local op on the rows of the pass, and updates the tails. Further rows of `x` are padding.
    pub(crate) fn unfold(&self, index: usize, x: &Tensor) -> Tensor {
        let (op, tails) = &self.tails[index];
        let rows = &self.pass[op];
        let old_tails = tails.index_select(0, &rows.entries);
        let source = Tensor::cat(&[&old_tails.flatten(0, 1), x], 0);
        let _ = tails.shallow_clone().index_copy_(
            0,
            &rows.entries,
            &source.index_select(0, &rows.tails).view_as(&old_tails),
        );

        let output = source.index_select(0, &rows.output).view([-1, op.count as i64 * x.size()[1]]);
        match x.size()[0] - output.size()[0] {
            0 => output,
            padding => output.constant_pad_nd([0, 0, 0, padding]),
        }
    }

    fn unfold_rows(&self, op: UnfoldOp, places: &[TokenSlot]) -> UnfoldRows {
        let sequences = Vec::from_iter(places.chunk_by(|a, b| a.own.slot == b.own.slot));
        let reach = op.reach();

        let mut entries = vec![];
        let mut output = vec![];
        let mut tails = vec![];
        let mut first_row = sequences.len() * reach;
        for (index, places) in sequences.iter().enumerate() {
            let tail_rows = index * reach..(index + 1) * reach;
            let rows = Vec::from_iter(tail_rows.chain(first_row..first_row + places.len()).map(|row| row as i64));
            entries.push(self.slots[&places[0].own.slot].entry);
            output.extend(rows.windows(reach + 1).flat_map(|window| window.iter().step_by(op.stride)));
            tails.extend(&rows[places.len()..]);
            first_row += places.len();
        }

        let [entries, output, tails] =
            [entries, output, tails].map(|rows| Tensor::from_slice(&rows).to_device(self.device));
        UnfoldRows { entries, output, tails }
    }

    /// Takes a free entry. If there is none, their number doubles.
    fn take_entry(&mut self) -> i64 {
        self.free_entries.pop().unwrap_or_else(|| {
            let count = self.slots.len() as i64;
            for (_, tails) in &mut self.tails {
                *tails = super::grown(tails, 2 * count + 1);
            }
            self.free_entries.extend(count + 1..=2 * count);
            count
        })
    }
}
