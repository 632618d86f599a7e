//! Sequence packing, micro-batches and chunking change no result.

use std::sync::Arc;

use rlhf_runtime::batch::TokenBatch;
use rlhf_runtime::model::{Dtype, LivePass, Model, Packed, RouterStats};
use tch::{Kind, Tensor};

use super::{FAMILIES, FIXTURES, Outcome, TEMPERATURE, fixture, folder, max_difference, relative_error};

/// Token ids without a pattern.
fn tokens(seed: u32, len: usize) -> Vec<u32> {
    let mut state = seed.wrapping_mul(2_654_435_761).wrapping_add(1);
    let mut next = || {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (state >> 16) % 48
    };
    (0..len).map(|_| next()).collect()
}

fn rows(prompts: &[usize], group: usize, responses: &[usize]) -> TokenBatch {
    let seeded = |(i, &len): (usize, &usize)| tokens(i as u32, len);
    TokenBatch {
        prompts: prompts.iter().enumerate().map(|p| Arc::from(seeded(p))).collect(),
        group,
        responses: (responses.iter().enumerate()).map(|(i, &len)| tokens(100 + i as u32, len)).collect(),
        env_tokens: vec![],
        routing: vec![],
    }
}

/// Log-probabilities by running each sequence alone and whole.
fn unpacked_logp(model: &Model, rows: &TokenBatch) -> Tensor {
    let mut parts = vec![Tensor::empty([0], (Kind::Float, tch::Device::Cpu))];
    for (i, response) in rows.responses.iter().enumerate().filter(|(_, r)| !r.is_empty()) {
        let prompt = &rows.prompts[i / rows.group];
        let ids = [prompt, response.as_slice()].concat();
        let logits = model.forward_logits(&ids) / TEMPERATURE;
        let logp = logits.log_softmax(-1, Kind::Float);
        let response_logp = logp.narrow(0, prompt.len() as i64 - 1, response.len() as i64);
        let targets: Vec<i64> = response.iter().map(|&t| i64::from(t)).collect();
        let chosen = response_logp.gather(1, &Tensor::from_slice(&targets).unsqueeze(1), false);
        parts.push(chosen.squeeze_dim(1));
    }
    Tensor::cat(&parts, 0)
}

#[test]
fn packed_scores_match_plain_sequences() -> Outcome {
    let cases = [
        rows(&[5, 1, 9], 4, &[3, 0, 1, 7, 2, 2, 2, 2, 0, 0, 0, 0]),
        rows(&[3], 3, &[40, 38, 5]),
        // A prompt and a response longer than one block of queries.
        rows(&[300, 2], 2, &[20, 3, 280, 4]),
    ];

    for name in ["llama-tied-gqa", "llama3-scaled-sharded"] {
        let case = fixture(name)?;
        for rows in &cases {
            let expected = unpacked_logp(&case.model, rows);
            let scored = case.model.score(rows, TEMPERATURE, false).logp;
            assert!(max_difference(&scored, &expected) < 2e-4, "{}", max_difference(&scored, &expected));
            let live = LivePass::forward(&case.model, rows, TEMPERATURE, false);
            assert!(max_difference(&live.logp(), &expected) < 2e-4);
        }
    }
    Ok(())
}

#[test]
fn empty_responses_have_no_scores_and_no_gradient() -> Outcome {
    for name in FIXTURES.iter().chain(FAMILIES) {
        let mut model = Model::load(&folder(name), Dtype::F32)?;
        for rows in [rows(&[4, 2], 2, &[0, 0, 0, 0]), rows(&[], 2, &[])] {
            assert_eq!(model.score(&rows, 1.0, true).logp.size(), [0], "{name}");
            let live = LivePass::forward(&model, &rows, 1.0, true);
            assert_eq!(live.logp().size(), [0], "{name}");
            assert_eq!(live.entropy().ok_or("asked for")?.size(), [0]);
            let empty = Tensor::empty([0], (Kind::Float, tch::Device::Cpu));
            live.backward(&mut model, &empty, Some(&empty));
            assert!(model.gradient().is_none(), "{name}");
        }
    }
    Ok(())
}

#[test]
fn micro_batches_accumulate_the_gradient_of_the_batch() -> Outcome {
    let lengths: Vec<usize> = (0..30).map(|i| [5, 0, 12, 3, 1, 30][i % 6]).collect();
    let rows = rows(&[4, 1, 9, 3, 6, 2, 8, 5, 7, 3], 3, &lengths);
    let weights = Tensor::randn([rows.tokens() as i64], tch::kind::FLOAT_CPU);

    // An MoE's load-balancing loss is not a sum over tokens.
    for name in ["llama-untied-biases", "mixtral"] {
        let mut gradients = Vec::new();
        for micro_batches in [1, 2, 5] {
            let mut case = fixture(name)?;
            if let Some(routing) = &mut case.model.config.routing {
                routing.balance = 0.5;
            }
            let mut batch_stats = RouterStats::default();
            case.model.count_routing(&rows, Packed::rows, &mut batch_stats);

            let offsets = rows.offsets();
            let size = rows.prompts.len() / micro_batches;
            for start in (0..rows.prompts.len()).step_by(size) {
                let part = rows.select_prompts(start..start + size);
                let first_token = offsets[start * rows.group] as i64;
                let grads = weights.narrow(0, first_token, part.tokens() as i64);
                let pass = LivePass::forward(&case.model, &part, TEMPERATURE, false);
                let pass = pass.part_of(&batch_stats);
                pass.backward(&mut case.model, &grads, None);
            }
            gradients.push(case.model.gradient().ok_or("there is a gradient")?.copy());
        }

        for other in &gradients[1..] {
            let error = relative_error(other, &gradients[0]);
            assert!(error < 1e-5, "{name}: {error}");
        }
    }
    Ok(())
}

#[test]
fn gradient_matches_finite_differences() -> Outcome {
    // Long enough that attention probabilities are recomputed in the backward pass.
    let rows = rows(&[260], 2, &[290, 6]);
    let mut case = fixture("llama-tied-gqa")?;
    let d_logp = Tensor::randn([rows.tokens() as i64], tch::kind::FLOAT_CPU) / 100.0;
    LivePass::forward(&case.model, &rows, 1.0, false).backward(&mut case.model, &d_logp, None);
    let gradient = case.model.gradient().ok_or("there is a gradient")?.copy();

    let direction = &gradient / gradient.norm();
    let loss = |model: &Model| {
        let logp = model.score(&rows, 1.0, false).logp.to_kind(Kind::Double);
        (logp * &d_logp).sum(Kind::Double).double_value(&[])
    };
    let step = 1e-3;
    let mut flat = case.model.flat().shallow_clone();
    flat += &direction * step;
    let above = loss(&case.model);
    flat -= &direction * (2.0 * step);
    let below = loss(&case.model);

    let numerical = (above - below) / (2.0 * step);
    let expected = gradient.norm().double_value(&[]);
    assert!((numerical / expected - 1.0).abs() < 1e-2, "{numerical} {expected}");
    Ok(())
}

#[test]
fn slow_shared_prefixes_change_neither_scores_nor_gradients() -> Outcome {
    // A vocabulary of two tokens, so that sequences branch everywhere, and some never.
    let binary = |seed: u32| -> Vec<u32> { tokens(seed, 1 + seed as usize % 7).iter().map(|t| t % 2).collect() };
    let rows = TokenBatch {
        prompts: (0..9).map(|p| binary(p).into()).collect(),
        group: 6,
        responses: (0..54).map(binary).collect(),
        env_tokens: vec![],
        routing: vec![],
    };
    // Half of the tokens have a gradient of zero, and so do some whole responses.
    let grads = Tensor::arange(rows.tokens() as i64, tch::kind::FLOAT_CPU).sin().relu();
    let offsets = rows.offsets();

    for name in ["llama-tied-gqa", "mistral-window", "gemma2", "gpt-neox"] {
        let mut together = fixture(name)?.model;
        let mut alone = fixture(name)?.model;
        let live = LivePass::forward(&together, &rows, TEMPERATURE, false);
        assert!(max_difference(&live.logp(), &unpacked_logp(&alone, &rows)) < 2e-4, "{name}");
        live.backward(&mut together, &grads, None);

        for response in 0..54 {
            let d_logp = grads.slice(0, offsets[response] as i64, offsets[response + 1] as i64, 1);
            // As the difference of two passes in which no token's gradient is zero.
            for part in [&d_logp + 1.0, -d_logp.ones_like()] {
                LivePass::forward(&alone, &rows.select_part(response..response + 1), TEMPERATURE, false)
                    .backward(&mut alone, &part, None);
            }
        }

        let (ours, expected) = together.gradient().zip(alone.gradient()).ok_or("gradients")?;
        assert!(relative_error(ours, expected) < 1e-4, "{name}");
    }
    Ok(())
}
