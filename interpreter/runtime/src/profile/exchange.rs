//! Measures latency and bandwidth between ranks.

use rlhf_comm::Combine;
use rlhf_plan::estimate::cluster::Link;
use tch::{Device, Kind, Tensor};

use super::timing::Stopwatch;
use crate::fault::Result;

/// Elements of a latency-bound message: one token's hidden state.
const SMALL: i64 = 1 << 10;
/// Elements of a bandwidth-bound message.
const LARGE: i64 = 1 << 22;

/// The link that explains the times of two ring all-reduces; none for one rank.
pub fn link(stopwatch: &Stopwatch, device: Device) -> Result<Option<Link>> {
    let ranks = stopwatch.ranks.members().len() as f64;
    if ranks < 2.0 {
        return Ok(None);
    }
    let seconds = |count: i64| -> Result<f64> {
        let numbers = Tensor::zeros([count], (Kind::Float, device));
        stopwatch.least_of(|| Ok(stopwatch.ranks.all_reduce(&numbers, Combine::Sum)?))
    };
    let (small, large) = (seconds(SMALL)?, seconds(LARGE)?);
    let bytes = 4.0 * (LARGE - SMALL) as f64;
    Ok(Some(Link { latency: small / 2.0, bandwidth: 2.0 * (ranks - 1.0) / ranks * bytes / (large - small).max(1e-9) }))
}
