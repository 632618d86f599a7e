//! Sizes of the KV cache that the planner and the runtime agree on.

use rlhf_checkpoint::kv_heads::{ByAttention, KvHeads};
use serde::{Deserialize, Serialize};

/// Tokens of a page on CPUs, and of the smallest one on GPUs.
pub const SMALLEST_PAGE: usize = 32;
/// Tokens of the largest page on GPUs.
pub const LARGEST_PAGE: usize = 256;

/// Elements of a panel of values on a CPU. The values of each head fill whole panels.
pub const CPU_VALUE_PANEL: usize = 16;

/// Decode steps that a GPU takes between two host reads of the sampled tokens.
pub const ROUND: usize = 8;

/// Tokens of a prefill chunk of one response on a GPU.
pub const GPU_CHUNK_TOKENS: usize = 2048;

/// Elements of the keys that a decode step of sparse attention gathers at a time on a GPU, unless one row has more.
pub const GATHERED_KEY_ELEMENTS: usize = 1 << 26;

/// The most recurrent states that sampling keeps, beside the cache, for prefixes that later prompts may share.
pub const PREFIX_SNAPSHOTS: usize = 4;

/// A prompt stays cached until its slowest response ends. So more prompts are cached than if each group ended together,
/// by up to this factor.
const STRAGGLERS: usize = 3;

/// The size of a KV cache on each rank of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheSize {
    /// The memory of all pages, in tokens that every layer keeps.
    pub tokens: usize,
    /// Prompts and responses. Only the recurrent states of gated delta layers limit them.
    pub sequences: usize,
}

impl CacheSize {
    /// No limit: the cache takes what the responses need.
    pub const UNLIMITED: CacheSize = CacheSize { tokens: usize::MAX, sequences: usize::MAX };
}

/// The memory that a KV cache shares with the activations of prefill passes. The planner knows only the usual length of prompts.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct CacheBudget {
    /// The capacity beside prefill passes of `prefill_tokens`.
    pub capacity: CacheSize,
    /// Tokens of the largest prefill pass that the planner expects.
    pub prefill_tokens: usize,
    /// Cache positions that take as much memory as each further token of a prefill pass.
    pub per_prefill_token: f64,
}

impl CacheBudget {
    /// The capacity beside a prefill pass of this many tokens.
    pub fn beside_prefill(&self, tokens: usize) -> CacheSize {
        let displaced = tokens.saturating_sub(self.prefill_tokens) as f64 * self.per_prefill_token;
        CacheSize { tokens: self.capacity.tokens.saturating_sub(displaced as usize), ..self.capacity }
    }
}

/// The attention layers of a pipeline stage in groups of one size and kind, as in vLLM's hybrid KV cache. A page holds positions of
/// one group, so full attention can use the pages that a sliding window releases.
#[derive(Clone, Copy, Debug)]
pub struct LayerGroups {
    /// Tokens of a page.
    pub page: usize,
    /// Layers of a group.
    pub size: usize,
    /// The number of groups with full attention.
    pub full: usize,
    /// The number of groups with a sliding window.
    pub windowed: usize,
    layers: CachedLayers,
}

/// The width of a layer of the cache. Where full attention and sliding windows have different heads, it is the larger of the
/// two, and several layers of the narrower kind share it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheWidth {
    /// Elements of a token's keys.
    pub elements: usize,
    /// The number of layers that fit in this width.
    pub layers: ByAttention<usize>,
}

impl CacheWidth {
    /// The width on each of `tp` ranks.
    pub fn new(heads: ByAttention<KvHeads>, tp: usize) -> CacheWidth {
        let [full, windowed] = heads.both().map(|heads| heads.count.div_ceil(tp).saturating_mul(heads.dim).max(1));
        let elements = full.max(windowed).next_multiple_of(heads.full.dim.max(1));
        CacheWidth { elements, layers: ByAttention { full: elements / full, windowed: elements / windowed } }
    }

    /// The layers of the cache that hold so many layers of the model.
    pub fn pack(&self, layers: ByAttention<usize>) -> ByAttention<usize> {
        ByAttention {
            full: layers.full.div_ceil(self.layers.full),
            windowed: layers.windowed.div_ceil(self.layers.windowed),
        }
    }
}

/// The attention layers of a pipeline stage, in units of [`CacheWidth`].
#[derive(Clone, Copy, Debug)]
pub struct CachedLayers {
    /// The number of layers that defines the unit of [`CacheSize::tokens`]: one token there is the keys and values of
    /// one position in this many layers.
    pub per_token: usize,
    /// The most layers with full attention that any stage has.
    pub full: usize,
    /// The most layers with a sliding window that any stage has.
    pub windowed: usize,
    /// Positions of the window.
    pub window: usize,
}

impl LayerGroups {
    /// Chooses the largest group size that wastes little: rounding up to whole groups may add at most an eighth to the
    /// layers with full attention, and to those with a window.
    pub fn new(layers: CachedLayers, page: usize) -> LayerGroups {
        let counts = [layers.full, layers.windowed];
        let pads_little = |size: &usize| counts.iter().all(|count| count.next_multiple_of(*size) <= count + count / 8);
        let fewest = counts.into_iter().filter(|count| *count > 0).min().unwrap_or(1);
        let size = (1..=fewest).rfind(pads_little).unwrap_or(1);
        LayerGroups { page, size, full: layers.full.div_ceil(size), windowed: layers.windowed.div_ceil(size), layers }
    }

    /// The first position that a sliding window shows to the token at `position`.
    pub fn window_start(&self, position: usize) -> usize {
        position.saturating_sub(self.layers.window.saturating_sub(1))
    }

    /// Pages of a prompt. It keeps those behind its window too, since later prompts copy prefixes from it.
    pub fn prompt_pages(&self, tokens: usize) -> usize {
        tokens.div_ceil(self.page).saturating_mul(self.full + self.windowed)
    }

    /// The most pages that a response holds on its way to `tokens`, of which it prefills up to `chunk` at a time.
    pub fn response_pages(&self, tokens: usize, chunk: usize) -> usize {
        let pages = tokens.div_ceil(self.page);
        let visible = self.layers.window.saturating_add(chunk.max(ROUND)).div_ceil(self.page).saturating_add(1);
        pages.saturating_mul(self.full).saturating_add(pages.min(visible).saturating_mul(self.windowed))
    }

    /// The pages in a capacity of [`CacheSize::tokens`].
    pub fn pages_in(&self, tokens: usize) -> usize {
        tokens.saturating_mul(self.layers.per_token.max(1)) / (self.size * self.page)
    }

    /// The capacity that holds so many pages, in [`CacheSize::tokens`].
    pub fn capacity_of(&self, pages: usize) -> usize {
        pages.saturating_mul(self.size * self.page).div_ceil(self.layers.per_token.max(1))
    }
}

/// Tokens of a page on a GPU, for responses of at most `limit` tokens. A response leaves half a page empty on average.
pub fn gpu_page(limit: usize) -> usize {
    (limit.min(4 * LARGEST_PAGE).next_power_of_two() / 4).max(SMALLEST_PAGE)
}

/// The number of `prompts` that stay cached beside `responses` running ones, in groups of `group`.
pub fn live_prompts(prompts: usize, group: usize, responses: usize) -> usize {
    let groups = responses.div_ceil(group.max(1));
    prompts.min(responses).min(groups.saturating_mul(STRAGGLERS))
}
