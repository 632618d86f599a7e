//! Generation: transformers' greedy tokens, the distribution that is sampled, and what a response may depend on.

mod draws;
mod endings;
mod greedy;
mod pool;
mod ranks;
pub mod session;
mod turns;

use std::path::PathBuf;
use std::sync::Arc;

use rlhf_runtime::fault::Fault;
use rlhf_runtime::generate::{
    CacheSize, Generated, GenerationRequest, MAX_ROWS, SampleKey, Sampling, TokenizerInfo, generate,
};
use rlhf_runtime::model::{Dtype, Model};

use crate::family_fixtures::FAMILIES;

type Outcome = Result<(), Box<dyn std::error::Error>>;

const FIXTURES: [&str; 5] = ["llama-tied-gqa", "llama-untied-biases", "llama3-scaled-sharded", "qwen2", "mistral"];

const KEY: SampleKey = SampleKey { seed: 11, call: 5, iteration: 2 };

fn load(name: &str, dtype: Dtype) -> Result<Model, Fault> {
    let tests = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests");
    Model::load(&tests.join("fixtures").join(name), dtype)
}

/// Token `n` reads as the letter `n` places after `a`, wrapping round.
fn letters(ids: &[u32]) -> String {
    ids.iter().map(|n| char::from(b'a' + (n % 26) as u8)).collect()
}

fn prompts(ids: &[&[u32]]) -> Vec<Arc<[u32]>> {
    ids.iter().map(|ids| Arc::from(*ids)).collect()
}

/// Prompts numbered from 0, decoded in one batch, with token 2 as the end of a sequence.
fn run(model: &Model, prompts: &[Arc<[u32]>], group: usize, sampling: &Sampling) -> Result<Generated, Fault> {
    let rows: Vec<u64> = (0..prompts.len() as u64).collect();
    let request = GenerationRequest {
        first_samples: &[],
        slices: &[],
        prompts,
        rows: &rows,
        group,
        sampling,
        key: KEY,
        max_rows: MAX_ROWS,
        cache: CacheSize::UNLIMITED,
        routing: None,
    };
    ask(model, &request, &[])
}

fn ask(model: &Model, request: &GenerationRequest, padding_ids: &[u32]) -> Result<Generated, Fault> {
    let tokenizer = TokenizerInfo { eos: &[2], padding_ids, decode: &letters };
    generate(model, tokenizer, request, &mut |_| true)
}
