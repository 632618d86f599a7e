//! How fast ranks reach each other.

use rlhf_comm::Combine;
use rlhf_plan::estimate::cluster::Link;
use tch::{Device, Kind, Tensor};

use super::timing::Turns;
use crate::fault::Result;

/// Numbers of a message that is small: a token's state.
const SMALL: i64 = 1 << 10;
/// Numbers of one whose bytes are all that counts.
const LARGE: i64 = 1 << 22;

/// The link that explains how long ranks take to add up what they have, in a ring; none for one rank.
pub fn link(turns: &Turns, device: Device) -> Result<Option<Link>> {
    let ranks = turns.ranks.members().len() as f64;
    if ranks < 2.0 {
        return Ok(None);
    }
    let seconds = |count: i64| -> Result<f64> {
        let numbers = Tensor::zeros([count], (Kind::Float, device));
        let [seconds] = turns.least(|| {
            let (done, seconds) = turns
                .clock
                .time(|| turns.ranks.all_reduce(&numbers, Combine::Sum));
            done?;
            Ok([seconds])
        })?;
        Ok(seconds)
    };
    let (small, large) = (seconds(SMALL)?, seconds(LARGE)?);
    let bytes = 4.0 * (LARGE - SMALL) as f64;
    Ok(Some(Link {
        latency: small / 2.0,
        bandwidth: 2.0 * (ranks - 1.0) / ranks * bytes / (large - small).max(1e-9),
    }))
}
