//! Paged attention against libtorch's attention, with and without a shared prompt.

use super::*;
use tch::{Kind, Tensor};

fn flat(x: &Tensor) -> Vec<f32> {
    let x = x.to_kind(Kind::Float).contiguous();
    let mut values = vec![0f32; x.numel()];
    x.copy_data(&mut values, x.numel());
    values
}

/// Causal attention of a whole sequence by libtorch: `[len, heads · dim]` from `[len, (heads + 2 kv) · dim]`.
fn reference(qkv: &Tensor, shape: AttentionShape, frequencies: &[f32], rule: &ScoreConfig) -> Tensor {
    let len = qkv.size()[0];
    let heads = shape.heads as i64;
    let kv = shape.kv_heads as i64;
    let dim = shape.dim as i64;
    let part = |from: i64, n: i64| {
        let part = qkv.narrow(1, from * dim, n * dim);
        part.reshape([len, n, dim]).transpose(0, 1)
    };
    let angles = Tensor::arange(len, tch::kind::FLOAT_CPU).outer(&Tensor::from_slice(frequencies));
    let rope = |x: Tensor| {
        let a = x.narrow(2, 0, dim / 2);
        let b = x.narrow(2, dim / 2, dim / 2);
        let c = angles.cos();
        let s = angles.sin();
        Tensor::cat(&[&a * &c - &b * &s, &b * &c + &a * &s], 2)
    };
    let repeat_kv = |x: Tensor| x.repeat_interleave_self_int(heads / kv, 0, None);

    let q = rope(part(0, heads));
    let k = repeat_kv(rope(part(heads, kv)));
    let v = repeat_kv(part(heads + kv, kv));
    let mut scores = q.matmul(&k.transpose(1, 2)) * f64::from(rule.scale);
    if let Some(cap) = rule.cap {
        scores = (scores / f64::from(cap)).tanh() * f64::from(cap);
    }

    let window = rule.window.map_or(len, |w| w as i64);
    let mask = Tensor::ones([len, len], (Kind::Bool, tch::Device::Cpu)).tril(0).triu(1 - window).logical_not();
    let weights = scores.masked_fill(&mask, f64::NEG_INFINITY).softmax(-1, Kind::Float);
    weights.matmul(&v).transpose(0, 1).reshape([len, heads * dim])
}

/// Full attention, a sliding window, and soft-capping in a window that is not aligned to panels.
fn rules(dim: usize) -> [ScoreConfig; 3] {
    let plain = ScoreConfig::plain(dim);
    [plain, ScoreConfig { window: Some(16), ..plain }, ScoreConfig { scale: 0.3, cap: Some(1.5), window: Some(19) }]
}

#[test]
fn paged_attention_prefill_then_decode_matches_full_attention() {
    let shapes = [
        (4, 2, 16, 23, 20),
        (9, 3, 64, 44, 3),
        (8, 1, 8, 1, 18),
        (2, 1, 8, 5, 40),
        (2, 2, 40, 33, 1),
        (3, 1, 88, 70, 67),
    ];
    let cases = (0..3).flat_map(|rule| shapes.map(|shape| (rule, shape)));
    for (case, (heads, kv_heads, dim, prompt, decode_steps)) in cases {
        let shape = AttentionShape { layers: 2, heads, kv_heads, dim };
        let features = (heads + 2 * kv_heads) * dim;
        let frequencies: Vec<f32> = (0..dim / 2).map(|i| 0.7f32.powi(i as i32)).collect();
        let rotary = Rotary::new(&frequencies, prompt + decode_steps);

        // Two samples share the prompt and differ after it.
        let samples = 2;
        let rule = rules(dim)[case];
        let prompt_qkv = Tensor::randn([prompt as i64, features as i64], tch::kind::FLOAT_CPU);
        let response_qkvs: Vec<Tensor> =
            (0..samples).map(|_| Tensor::randn([decode_steps as i64, features as i64], tch::kind::FLOAT_CPU)).collect();

        let expected: Vec<Vec<f32>> = response_qkvs
            .iter()
            .map(|response_qkv| {
                flat(&reference(&Tensor::cat(&[&prompt_qkv, response_qkv], 0), shape, &frequencies, &rule))
            })
            .collect();
        let width = heads * dim;
        let check = |ours: Vec<f32>, sample: usize, first: usize| {
            let theirs = &expected[sample][first * width..first * width + ours.len()];
            for (a, b) in ours.iter().zip(theirs) {
                assert!((a - b).abs() < 2e-5, "{a} {b}, {shape:?} {rule:?}");
            }
        };

        let mut cache = KvCache::new(shape, [prompt, decode_steps, decode_steps]);
        let mut queries = Vec::new();
        let mut out = Panels::new(width);
        let places: Vec<TokenSlot> = (0..prompt)
            .map(|position| TokenSlot { position, context: None, own: Prefix { slot: 0, len: position + 1 } })
            .collect();
        let qkv = Panels::from_rows(&flat(&prompt_qkv), features);
        store(&mut cache, 1, &qkv, &places, Some(&rotary), &mut queries);
        attend(&cache, 1, Queries::dense(&queries), &places, &rule, &mut out, None);
        check(out.to_rows(), 0, 0);

        // A token has the same bits whichever others are computed with it.
        let mut alone = Panels::new(width);
        for (token, query) in queries.chunks(width).enumerate() {
            attend(&cache, 1, Queries::dense(query), &places[token..=token], &rule, &mut alone, None);
            assert!(alone.row(0).eq(out.row(token)), "token {token}, {shape:?} {rule:?}");
        }

        for step in 0..decode_steps {
            let places: Vec<TokenSlot> = (0..samples)
                .map(|s| TokenSlot {
                    position: prompt + step,
                    context: Some(Prefix { slot: 0, len: prompt }),
                    own: Prefix { slot: 1 + s, len: step + 1 },
                })
                .collect();
            let step_qkv: Vec<f32> =
                response_qkvs.iter().flat_map(|response_qkv| flat(&response_qkv.get(step as i64))).collect();
            let qkv = Panels::from_rows(&step_qkv, features);
            store(&mut cache, 1, &qkv, &places, Some(&rotary), &mut queries);
            attend(&cache, 1, Queries::dense(&queries), &places, &rule, &mut out, None);
            for s in 0..samples {
                check(out.row(s).collect(), s, prompt + step);
            }
        }
    }
}
