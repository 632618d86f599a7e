//! The indexers' pooled keys during decoding. They use the page numbers of the KV cache, and so are allocated and freed with it.
//!
//! A block's key is kept in the page of the block's last token. A model with an indexer has one group of layers, so the
//! scheduler's slots are those of the page table.

use rlhf_checkpoint::layers::Indexer;
use rlhf_kernels::attention::{PageTable, TokenSlot};
use tch::{Device, Kind, Tensor};

use crate::Model;
use crate::ops::attention::indexer::pooled_keys;

/// The pooled keys of all local attention layers.
#[derive(Debug)]
pub struct IndexCache {
    indexer: Indexer,
    /// `[pages, keys per page, dim]` for each layer.
    layers: Vec<Tensor>,
    /// The rows of the current pass that end a block, and their destinations in a layer, viewed as `[…, dim]`.
    writes: Option<[Tensor; 2]>,
}

/// The pages of some sequences, on a device.
#[derive(Debug)]
pub(crate) struct SequencePages {
    /// The length of each sequence, i64 `[sequences, 1]`.
    pub lengths: Tensor,
    /// The tokens of each shared prompt, i64 `[sequences, 1]`.
    prompt_lengths: Tensor,
    /// The pages of each prompt, then those of the sequence's own slot, then zeros.
    pages: Tensor,
    longest: i64,
    page_size: i64,
}

impl IndexCache {
    /// `None` if no local layer has an indexer. `kind` is the activations' dtype.
    pub(crate) fn new(model: &Model, page_size: usize, kind: Kind) -> Option<IndexCache> {
        let indexer = model.attention_ops().next()?.indexer?;
        let shape = [0, page_size.div_ceil(indexer.block), indexer.dim].map(|n| n as i64);
        let layers = model.attention_ops().map(|_| Tensor::empty(shape, (kind, model.device())));
        Some(IndexCache { indexer, layers: layers.collect(), writes: None })
    }

    /// Copies the keys of the first `tokens` tokens of slot `from` to slot `to`, which has its pages.
    pub(crate) fn fork(&mut self, table: &PageTable, from: usize, to: usize, tokens: usize) {
        self.allocate(table);
        let [from, to] = [from, to].map(|slot| self.upload(&Vec::from_iter(pages_of(table, slot, tokens))));
        for keys in &mut self.layers {
            let _ = keys.index_copy_(0, &to, &keys.index_select(0, &from));
        }
    }

    /// Plans the writes of a pass, whose tokens have their pages.
    pub(crate) fn advance(&mut self, table: &PageTable, places: &[TokenSlot]) {
        self.allocate(table);
        let block = self.indexer.block;
        let destination = |place: &TokenSlot| {
            let index = place.own.len - 1;
            table.page(place.own.slot, index) * table.size().div_ceil(block) + index % table.size() / block
        };

        let block_ends = (0..).zip(places).filter(|(_, place)| place.sequence_len().is_multiple_of(block));
        let (rows, destinations): (Vec<i64>, Vec<i64>) =
            block_ends.map(|(row, place)| (row, destination(place) as i64)).unzip();
        self.writes = (!rows.is_empty()).then(|| [self.upload(&rows), self.upload(&destinations)]);
    }

    /// Stores the keys of the blocks that the pass completes.
    pub(crate) fn store(&self, layer: usize, index_values: &Tensor) {
        if let Some([rows, destinations]) = &self.writes {
            let keys = pooled_keys(&self.indexer, index_values).index_select(0, rows);
            let _ = self.layers[layer].flatten(0, 1).index_copy_(0, destinations, &keys);
        }
    }

    /// The keys of the complete blocks of each sequence, `[sequences, blocks, dim]`. Shorter sequences end in other keys.
    pub(crate) fn keys(&self, layer: usize, sequences: &SequencePages) -> Tensor {
        let keys = &self.layers[layer];
        let block = self.indexer.block as i64;
        let block_ends = Tensor::arange_start_step(block - 1, sequences.longest, block, (Kind::Int64, keys.device()));

        let [pages, offsets] = sequences.locate(&block_ends);
        let rows = pages * keys.size()[1] + offsets.floor_divide_scalar(block);
        keys.flatten(0, 1).index_select(0, &rows.view(-1)).unflatten(0, rows.size())
    }

    fn allocate(&mut self, table: &PageTable) {
        let pages = table.count() as i64;
        for keys in self.layers.iter_mut().filter(|keys| keys.size()[0] < pages) {
            *keys = super::grown(keys, pages + pages / 4);
        }
    }

    fn upload(&self, indices: &[i64]) -> Tensor {
        Tensor::from_slice(indices).to_device(self.layers[0].device())
    }
}

impl SequencePages {
    /// The sequences that end with the tokens at `places`.
    pub fn new(table: &PageTable, places: &[TokenSlot], device: Device) -> SequencePages {
        let longest = places.iter().map(TokenSlot::sequence_len).max().unwrap_or(0);
        // A row has the two lengths, and one more page than its tokens fill, since a prompt may end within a page.
        let width = 2 + longest.div_ceil(table.size()) + 1;

        let mut rows = vec![];
        for (index, place) in places.iter().enumerate() {
            rows.extend([place.sequence_len(), place.sequence_len() - place.own.len].map(|n| n as i64));
            rows.extend(place.context.iter().chain([&place.own]).flat_map(|span| pages_of(table, span.slot, span.len)));
            rows.resize((index + 1) * width, 0);
        }

        let rows = Tensor::from_slice(&rows).to_device(device).view([-1, width as i64]);
        SequencePages {
            lengths: rows.narrow(1, 0, 1),
            prompt_lengths: rows.narrow(1, 1, 1),
            pages: rows.slice(1, 2, None, 1),
            longest: longest as i64,
            page_size: table.size() as i64,
        }
    }

    /// `count` of the sequences, from `first` on.
    pub fn narrow(&self, first: i64, count: i64) -> SequencePages {
        let [lengths, prompt_lengths, pages] =
            [&self.lengths, &self.prompt_lengths, &self.pages].map(|rows| rows.narrow(0, first, count));
        SequencePages { lengths, prompt_lengths, pages, ..*self }
    }

    /// The page and the offset in it of the tokens at `indices` of each sequence, both i64 `[sequences, indices]`.
    pub fn locate(&self, indices: &Tensor) -> [Tensor; 2] {
        let unused_in_prompt = (-&self.prompt_lengths).remainder(self.page_size);
        let cells = indices + indices.ge_tensor(&self.prompt_lengths) * unused_in_prompt;
        [self.pages.gather(1, &cells.floor_divide_scalar(self.page_size), false), cells.remainder(self.page_size)]
    }
}

fn pages_of(table: &PageTable, slot: usize, tokens: usize) -> impl Iterator<Item = i64> {
    (0..tokens).step_by(table.size()).map(move |index| table.page(slot, index) as i64)
}
