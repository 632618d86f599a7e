//! The functions that prepare the heads of attention and of its indexer.

use rlhf_checkpoint::layers::HeadFunction;
use tch::Tensor;

use super::{normalized, widened};

pub(super) fn apply(function: HeadFunction, inputs: &[Tensor], params: &[Tensor]) -> Tensor {
    let projected = &inputs[0];
    let columns = |first: usize, count: usize| projected.narrow(1, first as i64, count as i64);
    let last_columns = |count: usize| projected.narrow(1, -(count as i64), count as i64);
    let joined = |parts: [&Tensor; 2]| Tensor::cat(&parts.map(|part| part.flatten(1, -1).to_kind(projected.kind())), 1);

    match function {
        HeadFunction::NormValues { shape, eps } => {
            let values = normalized(&last_columns(shape.keys()), shape.dim as i64, eps);
            joined([&columns(0, shape.queries() + shape.keys()), &values])
        }
        HeadFunction::NormKeysAndValues { shape, eps } => {
            let keys = normalized(&columns(shape.queries(), shape.keys()), shape.dim as i64, eps) * &params[0];
            joined([&keys, &normalized(&last_columns(shape.keys()), shape.dim as i64, eps)])
        }
        HeadFunction::PrependQueries { shape, eps } => {
            let queries = normalized(&columns(0, shape.queries()), shape.dim as i64, eps) * &params[0];
            joined([&queries, &inputs[1]])
        }
        HeadFunction::IndexKey { dim } => joined([&last_columns(dim), &inputs[1]]),
        HeadFunction::IndexValue { block, eps } => {
            let dim = params[0].size()[0];
            let tokens = widened(&inputs[1]).unflatten(1, [block as i64, -1]);
            let angles = tokens.slice(2, dim, None, 1);
            let pooled = tokens.narrow(2, 0, dim).mean_dim(1, false, None);

            let queries = normalized(&projected.slice(1, 0, -dim, 1), dim, eps) * (&params[0] + 1.0);
            let key = normalized(&pooled, dim, eps) * (&params[1] + 1.0);
            joined([&rotated(&queries, &angles.narrow(1, -1, 1)), &rotated(&key, &angles.narrow(1, 0, 1))])
        }
    }
}

/// RoPE on the first elements of `heads`, `[tokens, heads, dim]`, by cosines and then sines, `[tokens, 1, width]`.
fn rotated(heads: &Tensor, angles: &Tensor) -> Tensor {
    let half = angles.size()[2] / 2;
    let [cos, sin] = [0, half].map(|first| angles.narrow(2, first, half));
    let [x, y] = [0, half].map(|first| heads.narrow(2, first, half));
    Tensor::cat(&[&x * &cos - &y * &sin, y * cos + x * sin, heads.slice(2, 2 * half, None, 1)], 2)
}
