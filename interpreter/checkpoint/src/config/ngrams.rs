//! N-gram embeddings: some layers add rows of a table, which hashes of the last few tokens choose.

use std::collections::BTreeSet;

use serde_json::Value;

use super::tables::FrozenTable;
use crate::fields::{Fields, short};
use crate::{Config, Error, Result};

/// Sanity limit of the hash heads of all tables, each of which needs a search for a prime.
const MAX_HEADS: usize = 1 << 10;

/// The n-gram embeddings of a model.
#[derive(Clone, Debug, PartialEq)]
pub struct NgramEmbeddings {
    /// The layers that have them, ascending, each with its table.
    pub tables: Vec<(usize, FrozenTable)>,
    /// Tokens of the longest n-gram. It is also the dilation of the convolution.
    pub longest: usize,
    /// Kernel size of the convolution that follows the lookup.
    pub taps: usize,
    /// The token that is hashed in place of each token of an image.
    pub image_token: u32,
}

/// The hash from a token and its predecessors to one row for each *head*. Bigrams have the first heads, trigrams the
/// next, and so on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NgramHash {
    /// The factor of each token of an n-gram, newest first.
    pub multipliers: Vec<i64>,
    /// The number of rows of each head, a prime.
    pub sizes: Vec<i64>,
    /// The first row of each head.
    pub offsets: Vec<i64>,
    /// The token that ends a document. No n-gram reaches past it, and it pads those that are too short.
    end_token: u32,
}

impl NgramEmbeddings {
    pub(crate) fn read(fields: &Fields, config: &Config) -> Result<Option<NgramEmbeddings>> {
        let layers = layers(fields, config)?;
        if layers.is_empty() {
            return Ok(None);
        }

        let longest = fields.small_size("ngram_size", 3)?;
        let heads = (longest - 1) * fields.small_size("heads_per_ngram", 8)?;
        let width = fields.count("ple_embed_dim")?.unwrap_or(config.hidden);
        if !width.is_multiple_of(heads) {
            return Err(Error::new(format!("`ple_embed_dim` is {width}, not a multiple of {heads} n-gram heads")));
        }
        if heads * layers.len() > MAX_HEADS {
            let total = heads * layers.len();
            return Err(Error::new(format!("its layers have {total} n-gram heads; at most {MAX_HEADS} are supported")));
        }

        let end_token = end_token(fields)?;
        let seed = fields.count_or_zero("seed", 1234)? as u64;
        let row_multiple = fields.count("make_ngram_vocab_size_divisible_by")?.unwrap_or(128);
        let smallest_size = fields.count("ngram_vocab_size_base")?.unwrap_or(20_000_000) as i64;
        let mut primes = (smallest_size.max(2)..).filter(|n| (2..=n.isqrt()).all(|divisor| n % divisor != 0));

        let tables = (0..).zip(layers).map(|(index, layer): (u64, usize)| {
            let sizes = Vec::from_iter(primes.by_ref().take(heads));
            let offsets = (0..heads).map(|head| sizes[..head].iter().sum()).collect();
            let rows = (sizes.iter().sum::<i64>() as usize).next_multiple_of(row_multiple);
            let multipliers = multipliers(seed + SEED_STRIDE * index, config.vocab).take(longest).collect();

            let module = format!("{}{layer}.ple.ple_embedding", config.family.names.layer);
            let hash = Some(NgramHash { multipliers, sizes, offsets, end_token });
            (layer, FrozenTable { name: format!("{module}.ngram_embedding"), module, rows, width: width / heads, hash })
        });
        Ok(Some(NgramEmbeddings {
            tables: tables.collect(),
            longest,
            taps: fields.small_size("ple_conv_kernel_size", 4)?,
            image_token: fields.count_or_zero("image_token_id", 248_056)? as u32,
        }))
    }

    /// A layer's index into [`Config::frozen_tables`], if it has a table.
    pub(crate) fn table_of(&self, layer: usize) -> Option<usize> {
        self.tables.iter().position(|(owner, _)| *owner == layer)
    }
}

impl NgramHash {
    /// The row of each head for a token and its predecessors, newest first.
    pub fn rows(&self, recent: &[u32]) -> impl Iterator<Item = i64> {
        let in_document = recent[1..].iter().copied().take_while(|token| *token != self.end_token);
        let earlier = in_document.chain(std::iter::repeat(self.end_token));
        let heads_per_ngram = self.sizes.len() / (self.multipliers.len() - 1);

        let mut hash = i64::from(recent[0]).wrapping_mul(self.multipliers[0]);
        let hashes = earlier.zip(&self.multipliers[1..]).flat_map(move |(token, multiplier)| {
            hash ^= i64::from(token).wrapping_mul(*multiplier);
            std::iter::repeat_n(hash, heads_per_ngram)
        });
        hashes.zip(self.sizes.iter().zip(&self.offsets)).map(|(hash, (size, offset))| offset + hash.rem_euclid(*size))
    }
}

/// The indices of the layers in `ple_layer_ids`, which counts from 1.
fn layers(fields: &Fields, config: &Config) -> Result<BTreeSet<usize>> {
    let index = |id: &Value| {
        let number = id.as_u64().filter(|number| (1..=config.layers as u64).contains(number));
        number.map(|number| number as usize - 1).ok_or_else(|| {
            Error::new(format!("`ple_layer_ids` has {}; the layers are 1 to {}", short(id), config.layers))
        })
    };
    fields.list("ple_layer_ids")?.into_iter().flatten().map(index).collect()
}

fn end_token(fields: &Fields) -> Result<u32> {
    let ids = &fields.0["eos_token_id"];
    let first = ids.as_u64().or(ids[0].as_u64()).and_then(|id| u32::try_from(id).ok());
    first.ok_or_else(|| {
        Error::new(format!("n-gram embeddings need a token in `eos_token_id`; it is {}", short(ids)))
            .help("restore the `eos_token_id` that the model was published with")
    })
}

/// The distance between the seeds of consecutive tables.
const SEED_STRIDE: u64 = 10_007;

/// Odd numbers whose product with any token fits in an i64, from SplitMix64 (Steele et al., 2014) without its first output.
fn multipliers(seed: u64, vocab: usize) -> impl Iterator<Item = i64> {
    let bound = i64::MAX as u64 / vocab as u64 / 2;
    (2u64..).map(move |step| {
        let mut bits = seed.wrapping_add(step.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (2 * ((bits ^ (bits >> 31)) % bound) + 1) as i64
    })
}
