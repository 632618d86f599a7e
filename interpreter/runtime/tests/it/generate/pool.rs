//! A bounded KV cache: it is never exceeded, and no token depends on it.

use rlhf_kernels::attention::PAGE;
use rlhf_runtime::batch::TokenBatch;
use rlhf_runtime::generate::GenerationProgress;
use tch::Tensor;

use super::*;

const GROUP: usize = 4;

/// The responses with a KV cache of this size, and the last progress, in which the cache's sizes are their peaks.
fn sample(model: &Model, limit: usize, cache: CacheSize) -> Result<(Generated, GenerationProgress), Fault> {
    let prompts: Vec<Arc<[u32]>> = (0..6u32).map(|i| (0..1 + i * 7).map(|t| (i + t * 3) % 48).collect()).collect();
    let request = GenerationRequest {
        first_samples: &[],
        slices: &[],
        prompts: &prompts,
        rows: &[0, 1, 2, 3, 4, 5],
        group: GROUP,
        sampling: &Sampling { max_tokens: limit, ..Sampling::default() },
        key: KEY,
        max_rows: 16,
        cache,
        routing: None,
    };
    let tokenizer = TokenizerInfo { eos: &[2], padding_ids: &[], decode: &letters };

    let mut progress = GenerationProgress::default();
    let generated = generate(model, tokenizer, &request, &mut |current| {
        let peak = progress.cached;
        progress = current;
        progress.cached.capacity = peak.capacity.max(current.cached.capacity);
        progress.cached.sequences = peak.sequences.max(current.cached.sequences);
        true
    })?;
    Ok((generated, progress))
}

#[test]
fn kv_cache_limit_holds_and_preemption_changes_no_bit() -> Outcome {
    for name in ["qwen2", "gemma3", "gpt2", "mixtral", "qwen3-5", "deepseek-v3", "gemma4", "qwen4-moe"] {
        let model = load(name, Dtype::F32)?;
        let limit = (model.config.positions - 36).min(90);
        let (expected, unlimited) = sample(&model, limit, CacheSize::UNLIMITED)?;
        assert_eq!(unlimited.recomputed, 0, "{name}");

        let mut recomputed = 0;
        // The longest prompt with a response at the limit has five pages.
        for pages in [5, 6, 8, 11, 16] {
            let cache = CacheSize { tokens: pages * PAGE, ..CacheSize::UNLIMITED };
            let (bounded, progress) = sample(&model, limit, cache)?;
            assert_eq!(bounded, expected, "{name} in {pages} pages");
            assert!(progress.cached.capacity <= cache.tokens, "{name}: {progress:?}");
            recomputed += progress.recomputed;
        }
        assert!(recomputed > 0 || limit <= PAGE, "{name} was never preempted");
    }
    Ok(())
}

#[test]
fn kv_cache_too_small_for_a_response_runs_it_alone() -> Outcome {
    let model = load("qwen2", Dtype::F32)?;
    let empty = CacheSize { tokens: 0, sequences: 0 };
    let (alone, progress) = sample(&model, 25, empty)?;
    assert_eq!(alone, sample(&model, 25, CacheSize::UNLIMITED)?.0);
    assert_eq!((progress.cached.sequences, progress.recomputed), (2, 0));
    Ok(())
}

#[test]
fn recurrent_states_stay_within_their_limit() -> Outcome {
    let model = load("qwen3-5", Dtype::F32)?;
    let five = CacheSize { sequences: 5, ..CacheSize::UNLIMITED };
    let (bounded, progress) = sample(&model, 25, five)?;
    assert_eq!(bounded, sample(&model, 25, CacheSize::UNLIMITED)?.0);
    assert_eq!(progress.cached.sequences, 5);
    Ok(())
}

#[test]
fn sliding_window_releases_pages_and_matches_scoring() -> Outcome {
    const TOKENS: usize = 20 * PAGE;
    for name in ["mistral-window", "gemma3"] {
        let mut model = load(name, Dtype::F32)?;
        model.config.positions = 2 * TOKENS;
        let prompts = prompts(&[&[5, 9, 31]]);
        let sampling = Sampling { max_tokens: TOKENS, ignore_eos: true, ..Sampling::default() };
        let request = GenerationRequest::new(&prompts, &[0], 2, &sampling, KEY);
        let tokenizer = TokenizerInfo { eos: &[], padding_ids: &[], decode: &letters };

        let mut peak = 0;
        let Generated { responses, logp, .. } = generate(&model, tokenizer, &request, &mut |current| {
            peak = current.cached.capacity.max(peak);
            assert_eq!(current.recomputed, 0);
            true
        })?;

        let kept: usize = model.config.windows.iter().map(|window| window.map_or(TOKENS, |_| 2 * PAGE)).sum();
        assert_eq!(peak, PAGE + (2 * kept).div_ceil(model.config.layers), "{name}");
        let rows = TokenBatch { group: 2, responses, ..TokenBatch::unanswered(prompts) };
        assert!(model.score(&rows, 1.0, false).logp.allclose(&Tensor::from_slice(&logp), 0.0, 1e-3, false), "{name}");
    }
    Ok(())
}
