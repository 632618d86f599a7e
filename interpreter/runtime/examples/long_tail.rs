//! Continuous batching against static batching ("waves"), on responses with a long tail: `bench/run --long-tail`.
//!
//! 64 prompts have 8 responses each, of 20 to 60 tokens and one in sixteen of 400; 64 are decoded at a time. A wave is a call
//! of its own, which takes no new response until its last one has ended. A third run has a KV cache of a quarter of the
//! tokens that 64 responses at the limit would take.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use rlhf_runtime::generate::{CacheSize, GenerationRequest, SampleKey, Sampling, TokenizerInfo, generate};
use rlhf_runtime::model::{Dtype, Model};

const PROMPTS: usize = 64;
const GROUP: usize = 8;
const DECODE_BATCH: usize = 64;
const LONGEST: usize = 400;

/// The length of a response follows from its first tokens.
fn is_over(tokens: &[u32]) -> bool {
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(tokens.get(..20)) as usize;
    !hash.is_multiple_of(16) && tokens.len() >= 20 + hash / 16 % 41
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = std::env::args().nth(1).ok_or("which model directory?")?;
    let model = Model::load(Path::new(&dir), Dtype::F32)?;
    let prompt = |p: usize| (0..44).map(|i| (100 + 37 * p + i * 11) as u32).collect();
    let prompts: Vec<Arc<[u32]>> = (0..PROMPTS).map(prompt).collect();
    let rows: Vec<u64> = (0..PROMPTS as u64).collect();

    // A stop string this long makes every token of a response be detokenised.
    let stop = ".".repeat(LONGEST);
    let sampling = Sampling { max_tokens: LONGEST, stop: vec![stop.clone()], ..Sampling::default() };
    let tokenizer =
        TokenizerInfo { eos: &[], padding_ids: &[], decode: &|tokens| stop.repeat(usize::from(is_over(tokens))) };

    let mut peak_capacity = 0;
    let mut unused = 0;
    let mut recomputed = 0;
    let mut sample = |part: Range<usize>, cache: CacheSize| {
        let key = SampleKey { seed: 0, call: 1, iteration: 0 };
        let plain = GenerationRequest::new(&prompts[part.clone()], &rows[part], GROUP, &sampling, key);
        let request = GenerationRequest { max_rows: DECODE_BATCH, cache, ..plain };
        generate(&model, tokenizer, &request, &mut |progress| {
            recomputed = progress.recomputed;
            peak_capacity = peak_capacity.max(progress.cached.capacity);
            unused = unused
                .max((progress.cached.capacity - progress.cached.tokens).div_ceil(progress.cached.sequences.max(1)));
            true
        })
    };

    let start = Instant::now();
    let mut in_waves = vec![];
    for first in (0..PROMPTS).step_by(DECODE_BATCH / GROUP) {
        in_waves.extend(sample(first..first + DECODE_BATCH / GROUP, CacheSize::UNLIMITED)?.responses);
    }
    let waves = start.elapsed().as_secs_f64();

    let responses = sample(0..PROMPTS, CacheSize::UNLIMITED)?.responses;
    let continuous = start.elapsed().as_secs_f64() - waves;

    let quarter = CacheSize {
        tokens: (DECODE_BATCH * LONGEST + DECODE_BATCH / GROUP * prompts[0].len()) / 4,
        ..CacheSize::UNLIMITED
    };
    let in_quarter = sample(0..PROMPTS, quarter)?.responses;
    let bounded = start.elapsed().as_secs_f64() - waves - continuous;
    if responses != in_waves || responses != in_quarter {
        return Err("the three ways drew different tokens".into());
    }

    let mut lengths: Vec<usize> = responses.iter().map(Vec::len).collect();
    lengths.sort_unstable();
    let long = lengths.iter().filter(|length| **length == LONGEST).count();
    println!("{} responses, median {} tokens, {long} of {LONGEST}", lengths.len(), lengths[lengths.len() / 2]);
    println!("waves {waves:.0} s, continuous {continuous:.0} s: {:.2} times as fast", waves / continuous);
    println!("cache: at most {peak_capacity} positions, at most {unused} unused per sequence");
    let sampled: usize = lengths.iter().sum();
    println!(
        "a cache of {} positions: {bounded:.0} s, the same {sampled} tokens, {recomputed} computed again ({:.1} %)",
        quarter.tokens,
        100.0 * recomputed as f64 / sampled as f64
    );
    Ok(())
}
