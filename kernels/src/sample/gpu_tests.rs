//! The CUDA source against the CPU sampler.

use proptest::prelude::*;
use tch::{Kind, Tensor};

use super::gpu::{History, Logits, Requests, StepRequest, drawn};
use super::{Draw, Rule, SampleError, Scratch, sample};
use crate::KernelError;
use crate::cuda::test_device::{device, download, machine, upload, zeros};
use crate::cuda::{Out, Span};
use crate::philox::Stream;

const PLAIN: Rule = Rule { temperature: 1.0, top_k: None, top_p: None, min_p: None };
const STEP: u32 = 3;

/// The draws of step [`STEP`], from `logits` rounded to `kind`.
fn run_kernel(
    logits: &[f32],
    kind: Kind,
    vocabulary: usize,
    rule: Rule,
    requests: &[StepRequest],
) -> Result<Vec<Result<Draw, SampleError>>, KernelError> {
    let count = requests.len() as i64;
    let logits = upload(&Tensor::from_slice(logits).to_kind(kind));
    let step = upload(&Tensor::from_slice(&[i64::from(STEP)]));
    let steps = i64::from(STEP) + 1;
    let requests = Requests::new(requests, steps as usize, device())?;
    let mut tokens = zeros(&[count], Kind::Int64);
    let mut all_tokens = Tensor::full([steps, count], 99, (Kind::Int64, device()));
    let mut logps = zeros(&[steps, count], Kind::Float);

    let from = Logits { logits: Span::of(&logits)?, vocabulary, rule };
    let history = History { tokens: Out::of(&mut all_tokens)?, logps: Out::of(&mut logps)? };
    requests.sample(&machine(), Span::of(&step)?, &from, Out::of(&mut tokens)?, history)?;

    let [tokens, all_tokens, logps] = [&tokens, &all_tokens, &logps].map(download);
    let last = steps - 1;
    // An error code is not passed to the next step.
    assert_eq!(tokens, all_tokens.get(last).clamp_min(0));
    assert_eq!(all_tokens.narrow(0, 0, last), all_tokens.narrow(0, 0, last).full_like(99));
    let draw = |i| drawn(all_tokens.int64_value(&[last, i]), logps.double_value(&[last, i]) as f32);
    Ok((0..count).map(draw).collect())
}

/// Whether the kernel's draw equals the CPU's, at `u` or within the two devices' summation error of it.
fn agrees(ours: Result<Draw, SampleError>, logits: &[f32], rule: &Rule, banned: &[u32], u: f64) -> bool {
    let mut scratch = Scratch::default();
    [u, u - 2e-6, u + 2e-6].iter().any(|&u| {
        let theirs = sample(logits, rule, banned, u.clamp(0.0, 1.0), &mut scratch);
        match (ours, theirs) {
            (Ok(a), Ok(b)) => a.token == b.token && (a.logp - b.logp).abs() < 2e-6 * (1.0 + b.logp.abs()),
            (a, b) => a == b,
        }
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// Coarse logits make ties; now and then a logit is not finite, or a token is banned.
    #[test]
    fn sample_gpu_matches_cpu(
        steps in prop::collection::vec(-40i32..41, 1..700),
        non_finite in prop::collection::vec((0usize..700, 0usize..40), 0..4),
        banned in prop::collection::vec(0u32..700, 0..5),
        temperature in prop::sample::select(vec![0.0, 0.25, 1.0, 1.7]),
        top_k in prop::sample::select(vec![None, None, Some(0), Some(1), Some(7), Some(90), Some(800)]),
        top_p in prop::sample::select(vec![None, None, Some(0.0), Some(0.3), Some(0.9), Some(1.0)]),
        min_p in prop::sample::select(vec![None, None, Some(0.05), Some(1.0)]),
        size in prop::sample::select(vec![0.0f32, 0.1, 0.731, 1.0]),
        seed in any::<u64>(), half in any::<bool>(),
    ) {
        let mut logits: Vec<f32> = steps.iter().map(|x| *x as f32 * size).collect();
        let count = logits.len();
        for (at, which) in non_finite {
            let value = [f32::NAN, f32::INFINITY].get(which).copied();
            logits[at % count] = value.unwrap_or(f32::NEG_INFINITY);
        }
        let kind = if half { Kind::BFloat16 } else { Kind::Float };
        logits = Vec::try_from(Tensor::from_slice(&logits).to_kind(kind).to_kind(Kind::Float)).expect("numbers");
        // A second row, which the requests read first.
        let rows: Vec<f32> = logits.iter().rev().chain(&logits).copied().collect();

        let rule = Rule { temperature, top_k, top_p, min_p };
        let stream = Stream::new(seed, 1, 2);
        let request = |logits_row, sample, until| StepRequest { stream, logits_row, row: seed, sample, position: 40, banned: &banned, until };
        // The last request's ban has ended.
        let requests = [request(1, 0, 50), request(0, 1, 44), request(1, 2, 43)];
        let draws = run_kernel(&rows, kind, count, rule, &requests)?;

        for (request, draw) in requests.iter().zip(draws) {
            let u = stream.uniform(request.row, request.sample, request.position + STEP);
            let logits_row = &rows[request.logits_row * count..][..count];
            let banned = if request.until > 43 { &banned[..] } else { &[] };
            prop_assert!(agrees(draw, logits_row, &rule, banned, u), "{draw:?} at {u}");
        }
    }
}

#[test]
fn sample_gpu_handles_dominant_banned_token() -> Result<(), KernelError> {
    let mut logits: Vec<f32> = (0..9000).map(|i| (i * 37 % 101) as f32 * 0.05).collect();
    logits[4321] = 60.0;
    let banned = [4321, 4321, 7];
    let stream = Stream::new(5, 6, 7);
    let rules = [
        PLAIN,
        Rule { top_k: Some(50), ..PLAIN },
        Rule { top_p: Some(0.5), ..PLAIN },
        Rule { temperature: 0.0, ..PLAIN },
    ];

    for rule in rules {
        let request =
            |sample| StepRequest { stream, logits_row: 0, row: 0, sample, position: 0, banned: &banned, until: 99 };
        let requests: Vec<StepRequest> = (0..8).map(request).collect();
        let draws = run_kernel(&logits, Kind::Float, logits.len(), rule, &requests)?;
        for (draw, sample) in draws.into_iter().zip(0..) {
            let u = stream.uniform(0, sample, STEP);
            assert!(agrees(draw, &logits, &rule, &banned, u), "{rule:?}: {draw:?} at {u}");
        }
    }
    Ok(())
}

/// Ties among more tokens than shared memory lists, and a few heavy tokens in a light tail, so that most segments are skipped.
#[test]
fn sample_gpu_filters_match_cpu_on_flat_and_peaked_rows() -> Result<(), KernelError> {
    const VOCABULARY: usize = 9000;
    let flat = (0..VOCABULARY).map(|i| (i % 3) as f32 * 0.01);
    let peaked = (0..VOCABULARY).map(|i| match i % 401 {
        0 => (i % 7) as f32 * 0.5,
        _ => (i * 37 % 101) as f32 * -0.1 - 8.0,
    });
    let logits: Vec<f32> = flat.chain(peaked).collect();

    let banned: Vec<u32> = (8733..9000).chain([802, 8421]).collect();
    let stream = Stream::new(5, 6, 7);
    let request = |sample: u32| StepRequest {
        stream,
        logits_row: sample as usize % 2,
        row: 0,
        sample,
        position: 0,
        banned: &banned,
        until: 99,
    };
    let requests: Vec<StepRequest> = (0..4).map(request).collect();

    for (top_k, top_p) in [(None, Some(0.2)), (None, Some(0.999)), (Some(15), None), (Some(4000), Some(0.9))] {
        let rule = Rule { top_k, top_p, ..PLAIN };
        let draws = run_kernel(&logits, Kind::Float, VOCABULARY, rule, &requests)?;
        for (draw, request) in draws.into_iter().zip(&requests) {
            let u = stream.uniform(0, request.sample, STEP);
            let row = &logits[request.logits_row * VOCABULARY..][..VOCABULARY];
            assert!(agrees(draw, row, &rule, &banned, u), "{rule:?}: {draw:?}");
        }
    }
    Ok(())
}

#[test]
fn sample_gpu_refuses_too_few_logits() {
    let stream = Stream::new(1, 2, 3);
    let request = StepRequest { stream, logits_row: 1, row: 0, sample: 0, position: 0, banned: &[], until: 0 };
    let error = run_kernel(&[0.0; 12], Kind::Float, 7, PLAIN, &[request]);
    assert_eq!(error.unwrap_err().message, "12 logits are not 2 rows of 7");
}
