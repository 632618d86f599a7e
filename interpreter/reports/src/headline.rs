//! A plan in one sentence.

use rlhf_lang::display::number::{bytes_of, duration, percent};
use rlhf_plan::estimate::forecast::{Basis, Forecast};

/// `19.8 s per iteration, 83 % busy, peak 71 of 80 GB (estimated)`.
pub fn headline(forecast: &Forecast) -> String {
    let memory = forecast.peak().map(|held| {
        let memory = bytes_of(held.total(), forecast.device_memory);
        format!(", peak {memory}")
    });
    let basis = match forecast.basis {
        Basis::Estimated => "estimated",
        Basis::Measured => "measured",
    };
    format!(
        "{} per iteration, {} busy{} ({basis})",
        duration(forecast.seconds),
        percent(forecast.busy),
        memory.unwrap_or_default()
    )
}
