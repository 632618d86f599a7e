//! The case for chunked gated DeltaNet, in training and in prefill.

use rlhf_checkpoint::layers::Op;
use rlhf_kernels::delta::{ChunkedDelta, States, Weights};
use rlhf_kernels::tree_attention::Branch;
use tch::{Kind, Tensor};

use super::BuiltCase;
use crate::doctor::subject::{Subject, bytes};

/// Forward and backward over two responses that share a prompt, then two prefill passes over the same rows as three sequences.
pub fn chunked(subject: &Subject) -> BuiltCase<'_> {
    let shape = subject.ops().find_map(|op| match op {
        Op::GatedDelta(op) => Some(op.shape),
        _ => None,
    });
    let applies = subject.gpu().is_some() && subject.kind == Kind::BFloat16;
    let Some(shape) = shape.filter(|shape| applies && shape.fits_fused_kernels()) else {
        return Ok(None);
    };

    let len = subject.tokens as usize;
    let ranges = [0..len / 3, len / 3..len / 2, len / 2..len];
    // In training, the first range is the prompt, and the other two are responses that follow it.
    let prompt = &ranges[0];
    let tree = ranges.clone().map(|tokens| {
        let is_response = tokens.start > 0;
        Branch { before: if is_response { vec![prompt.clone()] } else { vec![] }, tokens }
    });
    let sequences = ranges.map(|tokens| Branch { before: vec![], tokens });
    let [training, prefill] =
        [tree, sequences].map(|branches| ChunkedDelta::new(shape, &branches, (subject.kind, subject.device)));

    let weights = Weights {
        taps: subject.random(&[shape.channels() as i64, shape.taps as i64]),
        log_rate: subject.random(&[shape.heads as i64]) - 3.0,
        bias: subject.random(&[shape.heads as i64]),
        norm: subject.random(&[shape.value_dim as i64]),
    };
    let projected = subject.random(&[subject.tokens, shape.width() as i64]);
    let d_out = subject.random(&[subject.tokens, shape.values() as i64]);
    // Each of the four passes reads the projection and moves an output or its gradient. The backward pass also writes the
    // projection's gradient.
    let moved = 5 * bytes(&projected) + 4 * bytes(&d_out);

    let mut states = States::new(shape, 1, subject.device);
    (0..3).for_each(|slot| states.begin(slot, None));
    let states = states.of_slots(0..3);

    let case = subject.case(move || {
        let training = training.as_ref().map_err(Clone::clone)?;
        let prefill = prefill.as_ref().map_err(Clone::clone)?;
        let states = states.as_ref().map_err(Clone::clone)?;

        let mut d_weights = weights.map(|weight| weight.zeros_like().to_kind(Kind::Float));
        Ok(vec![
            training.forward(&projected, &weights)?,
            training.backward(&projected, &weights, &d_out, &mut d_weights)?,
            d_weights.taps,
            // These small gradients are compared together: one alone may be near zero everywhere, which inflates its relative error.
            Tensor::cat(&[d_weights.log_rate, d_weights.bias, d_weights.norm], 0),
            prefill.advance(&projected, &weights, states, 0)?,
            prefill.advance(&projected, &weights, states, 0)?,
        ])
    });
    Ok(Some(case.moving(moved)))
}
