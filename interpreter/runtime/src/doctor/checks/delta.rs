//! The case for chunked gated DeltaNet, in training and in prefill.

use rlhf_checkpoint::layers::Op;
use rlhf_kernels::delta::{ChunkedDelta, States, Weights};
use rlhf_kernels::tree_attention::Branch;
use tch::{Kind, Tensor};

use super::Built;
use crate::doctor::subject::Subject;

/// Forward and backward over two responses that share a prompt, then two prefill passes over the same rows as three sequences.
pub fn chunked(s: &Subject) -> Built<'_> {
    let shape = s.ops().find_map(|op| match op {
        Op::GatedDelta(op) => Some(op.shape),
        _ => None,
    });
    let applies = s.gpu().is_some() && s.kind == Kind::BFloat16;
    let Some(shape) = shape.filter(|shape| applies && shape.fits_fused_kernels()) else {
        return Ok(None);
    };
    let all = s.tokens as usize;
    let ranges = [0..all / 3, all / 3..all / 2, all / 2..all];
    let tree = ranges
        .clone()
        .map(|tokens| Branch { before: Vec::from_iter((tokens.start > 0).then_some(0..all / 3)), tokens });
    let sequences = ranges.map(|tokens| Branch { before: vec![], tokens });
    let [training, prefill] = [tree, sequences].map(|branches| ChunkedDelta::new(shape, &branches, (s.kind, s.device)));
    let weights = Weights {
        taps: s.random(&[shape.channels() as i64, shape.taps as i64]),
        log_rate: s.random(&[shape.heads as i64]) - 3.0,
        bias: s.random(&[shape.heads as i64]),
        norm: s.random(&[shape.value_dim as i64]),
    };
    let projected = s.random(&[s.tokens, shape.width() as i64]);
    let d_out = s.random(&[s.tokens, shape.values() as i64]);
    let mut states = States::new(shape, 1, s.device);
    (0..3).for_each(|slot| states.begin(slot, None));
    let states = states.of_slots(0..3);
    Ok(Some(s.case(move || {
        let training = training.as_ref().map_err(Clone::clone)?;
        let prefill = prefill.as_ref().map_err(Clone::clone)?;
        let states = states.as_ref().map_err(Clone::clone)?;

        let mut d = weights.map(|weight| weight.zeros_like().to_kind(Kind::Float));
        Ok(vec![
            training.forward(&projected, &weights)?,
            training.backward(&projected, &weights, &d_out, &mut d)?,
            d.taps,
            // Alone, the few elements of one of these can all be near zero.
            Tensor::cat(&[d.log_rate, d.bias, d.norm], 0),
            prefill.advance(&projected, &weights, states, 0)?,
            prefill.advance(&projected, &weights, states, 0)?,
        ])
    })))
}
