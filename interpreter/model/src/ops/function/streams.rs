//! The functions of a residual with several streams.

use rlhf_checkpoint::layers::StreamFunction;
use tch::Tensor;

use super::{normalized, widened};

/// The smallest magnitude of which [`StreamFunction::GateValue`] takes the root, whose gradient is infinite at 0.
const SMALLEST_SCORE: f64 = 1e-6;

pub(super) fn apply(function: StreamFunction, inputs: &[Tensor], params: &[Tensor]) -> Tensor {
    match (function, inputs) {
        (StreamFunction::Repeat { count }, [x]) => x.repeat([1, count as i64]),
        (StreamFunction::Norm { hidden, eps }, [x]) => {
            normalized(x, hidden as i64, eps).flatten(1, 2) * (&params[0] + 1.0)
        }
        (StreamFunction::ScaledSilu { count }, [x]) => (widened(x) / count as f64).silu(),
        (StreamFunction::GatedMean { count }, [logits, streams]) => {
            (logits.sigmoid() * streams).unflatten(1, [count as i64, -1]).mean_dim(1, false, None)
        }
        (StreamFunction::Write, [streams, output, logits]) => {
            let weights = (logits / logits.size()[1] as f64).sigmoid() * 2.0;
            streams + (weights.unsqueeze(2) * output.unsqueeze(1)).flatten(1, 2)
        }
        (StreamFunction::GateValue, [value, keys, queries]) => {
            let hidden = value.size()[1];
            let products = (widened(keys) * queries).unflatten(1, [-1, hidden]);
            let scores = products.sum_dim_intlist(2, true, None) / (hidden as f64).sqrt();
            let gates = (scores.abs().clamp_min(SMALLEST_SCORE).sqrt() * scores.sign()).sigmoid();
            (gates * value.unsqueeze(1)).flatten(1, 2)
        }
        (StreamFunction::AddWithConvolution, [streams, term, unfolded]) => {
            let channels = streams.size()[1];
            let kernel = params[0].view([channels, -1]).tr();
            let convolved = (unfolded.unflatten(1, [-1, channels]) * kernel).sum_dim_intlist(1, false, None);
            convolved.silu() + term + streams
        }
        _ => unreachable!("a function gets the inputs that it declares"),
    }
}
