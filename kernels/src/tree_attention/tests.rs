//! Tree attention against masked attention over all tokens, differentiated by libtorch in f64.

use tch::Kind;

use super::*;
use crate::variant::trials::{assert_near, numbers};

const TOKENS: usize = 550;
const ROWS: i64 = TOKENS as i64;

#[test]
fn tree_attention_matches_masked_attention_forward_and_backward() {
    let branch = |before: &[(usize, usize)], tokens| Branch {
        before: before.iter().map(|(from, to)| *from..*to).collect(),
        tokens,
    };
    let branches = [
        branch(&[], 0..40),
        branch(&[(0, 40)], 40..110),
        branch(&[(0, 40), (40, 45)], 110..111),
        branch(&[(0, 3)], 111..118),
        branch(&[], 118..120),
        // Several parts, and several blocks of keys.
        branch(&[(0, 40)], 120..TOKENS),
    ];
    let shape = AttentionShape { layers: 1, heads: 6, kv_heads: 2, dim: 10 };

    for (cap, window) in [(None, None), (Some(2.0), None), (None, Some(7)), (Some(2.0), Some(130))] {
        let mut mask = vec![f64::NEG_INFINITY; TOKENS * TOKENS];
        for branch in &branches {
            for token in branch.tokens.clone() {
                let seen: Vec<usize> = branch.seen().filter(|key| *key <= token).collect();
                for key in seen.iter().rev().take(window.unwrap_or(TOKENS)) {
                    mask[token * TOKENS + key] = 0.0;
                }
            }
        }

        let qkv = numbers(1, &[ROWS, 100]).set_requires_grad(true);
        let d_out = numbers(2, &[ROWS, 60]);
        let heads =
            |which: [i64; 6]| qkv.view([ROWS, 10, 10]).transpose(0, 1).index_select(0, &Tensor::from_slice(&which));
        let mut scores = heads([0, 1, 2, 3, 4, 5]).bmm(&heads([6, 6, 6, 7, 7, 7]).transpose(1, 2)) * 0.25;
        if let Some(cap) = cap.map(f64::from) {
            scores = (scores / cap).tanh() * cap;
        }
        let scores = scores + Tensor::from_slice(&mask).view([ROWS, ROWS]);
        let probabilities = scores.softmax(-1, None);
        let lse = scores.logsumexp(-1, false).tr();
        let out = probabilities.bmm(&heads([8, 8, 8, 9, 9, 9])).transpose(0, 1).reshape([ROWS, 60]);
        let d_lse = numbers(3, &[ROWS, 6]);
        ((&out * &d_out).sum(None) + (&lse * &d_lse).sum(None)).backward();

        let ours = TreeAttention::new(shape, ScoreConfig { scale: 0.25, cap, window }, &branches);
        let qkv_f32 = qkv.detach().to_kind(Kind::Float);
        let attended = ours.forward(&qkv_f32, None);
        assert_near(&attended.out, &out, 2e-6);
        assert_near(&attended.lse, &lse, 2e-6);
        assert_near(&ours.backward(&qkv_f32, None, &attended, &d_out, Some(&d_lse)).0, &qkv.grad(), 2e-6);

        // In bf16, the backward pass reads a rounded output.
        let qkv_bf16 = qkv_f32.to_kind(Kind::BFloat16);
        let attended = ours.forward(&qkv_bf16, None);
        assert_near(&ours.backward(&qkv_bf16, None, &attended, &d_out, Some(&d_lse)).0, &qkv.grad(), 1e-2);
    }
}

#[test]
fn tree_attention_has_the_same_bits_wherever_a_sequence_is_split() {
    let shape = AttentionShape { layers: 1, heads: 5, kv_heads: 1, dim: 40 };
    let qkv = numbers(1, &[ROWS, 280]).to_kind(Kind::Float);
    for window in [None, Some(130)] {
        let output_if_split_at = |split: usize| {
            let prompt = Branch { before: vec![], tokens: 0..split };
            let response = Branch { before: vec![prompt.tokens.clone()], tokens: split..TOKENS };
            let rule = ScoreConfig { window, ..ScoreConfig::plain(shape.dim) };
            TreeAttention::new(shape, rule, &[prompt, response]).forward(&qkv, None).out
        };
        for split in [97, 400] {
            assert_eq!(output_if_split_at(split), output_if_split_at(1));
        }
    }
}
