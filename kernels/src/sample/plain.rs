//! Sampling in libtorch's operators: the fallback of the CUDA kernel.

use tch::{Kind, Tensor};

use super::Rule;
use super::gpu::StepRequest;

/// Rows that are sorted at a time, which bounds the temporaries.
const ROWS: usize = 16;

/// The tokens and log-probabilities of step `step`, each `[requests]`, as [`drawn`](super::gpu::drawn) reads them. `logits` is
/// `[rows, vocabulary]`, and there is at least one request.
pub fn sample(logits: &Tensor, requests: &[StepRequest], step: u32, rule: &Rule) -> [Tensor; 2] {
    let device = logits.device();
    let vocabulary = logits.size()[1];
    // Draws for a batch of requests that are either all sampled here, or all left to another rank and set to 0.
    let draw = |requests: &[StepRequest]| {
        if !requests[0].is_sampled() {
            return [Kind::Int64, Kind::Float]
                .map(|kind| Tensor::zeros([requests.len() as i64], (kind, device)))
                .into();
        }

        let mut rows = vec![];
        let mut uniforms = vec![];
        let mut banned = vec![];
        for (i, request) in (0..).zip(requests) {
            let position = request.position + step;
            rows.push(request.logits_row as i64);
            uniforms.push(request.stream.uniform(request.row, request.sample, position));
            let tokens = request.banned.iter().map(|token| i64::from(*token));
            let tokens = tokens.filter(|token| position < request.until && *token < vocabulary);
            banned.extend(tokens.map(|token| i * vocabulary + token));
        }

        let [rows, banned] = [rows, banned].map(|indices| Tensor::from_slice(&indices).to_device(device));
        let uniforms = Tensor::from_slice(&uniforms).to_device(device);
        draw_rows(&logits.index_select(0, &rows), &banned, &uniforms, rule)
    };

    let runs = requests.chunk_by(|a, b| a.is_sampled() == b.is_sampled());
    let (tokens, logps): (Vec<_>, Vec<_>) = runs.flat_map(|run| run.chunks(ROWS)).map(draw).unzip();
    [tokens, logps].map(|parts| Tensor::cat(&parts, 0))
}

/// Draws a token from each row. `banned` indexes the flattened logits.
fn draw_rows(logits: &Tensor, banned: &Tensor, uniforms: &Tensor, rule: &Rule) -> (Tensor, Tensor) {
    let logps = (logits.to_kind(Kind::Double) / rule.divisor()).log_softmax(1, Kind::Double);
    let allowed = logps.view(-1).index_fill(0, banned, f64::NEG_INFINITY).view_as(&logps);
    let tokens = if rule.is_greedy() {
        allowed.argmax(1, true)
    } else {
        let sums = filtered(allowed.exp(), rule).cumsum(1, Kind::Double);
        let target = uniforms.unsqueeze(1) * sums.narrow(1, -1, 1);
        sums.gt_tensor(&target).to_kind(Kind::Uint8).argmax(1, true)
    };
    let logp = allowed.gather(1, &tokens, false);

    // The error codes that `drawn` decodes: −1 if no token is left, −2 − token for a logit of NaN or +∞.
    let (is_finite, first_bad) = logits.lt(f64::INFINITY).to_kind(Kind::Uint8).min_dim(1, true);
    let tokens = tokens.masked_fill(&logp.isfinite().logical_not(), -1);
    let tokens = tokens.where_self(&is_finite.ne(0), &(-first_bad - 2));
    (tokens.view(-1), logp.view(-1).to_kind(Kind::Float))
}

/// The weights with zeros where top-k, top-p and min-p leave a token out.
fn filtered(mut weights: Tensor, rule: &Rule) -> Tensor {
    let top_p = rule.top_p.filter(|p| *p < 1.0);
    if rule.top_k.is_some() || top_p.is_some() {
        let (mut sorted, order) = weights.sort_stable(true, 1, true);
        if let Some(k) = rule.top_k {
            let _ = sorted.slice(1, k.clamp(1, i32::MAX as usize) as i64, None, 1).zero_();
        }
        if let Some(p) = top_p {
            let sums = sorted.cumsum(1, Kind::Double);
            // A token is dropped if the likelier ones already reach p. The likeliest token is always kept.
            let is_beyond = (&sums - &sorted).ge_tensor(&(sums.narrow(1, -1, 1) * p));
            let _ = is_beyond.narrow(1, 0, 1).zero_();
            sorted = sorted.masked_fill(&is_beyond, 0.0);
        }
        weights = weights.scatter(1, &order, &sorted);
    }

    match rule.min_p {
        Some(fraction) => weights.masked_fill(&weights.lt_tensor(&(weights.amax(1, true) * fraction)), 0.0),
        None => weights,
    }
}
