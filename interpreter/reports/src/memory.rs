//! The chart of peak memory against device capacity.

use rlhf_graph::display::number::{bytes, bytes_of, devices, number};
use rlhf_plan::estimate::forecast::{Forecast, PeakMemory};

use crate::bars::{Bars, Piece, Row};
use crate::scale;

/// Memory categories, from static to transient. Their names are also their CSS classes.
pub const PARTS: [&str; 4] = ["weights", "gradients", "optimizer", "activations"];

/// Bytes of [`PARTS`].
fn sizes(held: &PeakMemory) -> [u64; 4] {
    [held.weights, held.gradients, held.optimizer, held.activations]
}

/// A row per range of devices with equal usage. A bar that exceeds its background does not fit.
pub fn bars(forecast: &Forecast) -> Bars {
    let most = forecast.memory.iter().map(PeakMemory::total);
    let whole = most.chain([forecast.device_memory, 1]).max().unwrap_or(1) as f64;
    let unit = if whole < 1e9 { 1e6 } else { 1e9 };
    let row = |held: &PeakMemory| {
        let mut below = 0;
        let pieces = PARTS.iter().zip(sizes(held)).map(|(name, size)| {
            let from = below as f64 / whole;
            below += size;
            Piece {
                from,
                to: below as f64 / whole,
                class: name,
                name: format!("{name} {}", number(size as f64 / unit)),
                short: number(size as f64 / unit),
                title: format!("{name}: {}", bytes(size)),
            }
        });
        let pieces = pieces.filter(|p| p.to > p.from).collect();
        let fits = if held.total() > forecast.device_memory { " – does not fit" } else { "" };
        let detail = match held.largest.as_str() {
            "" => String::new(),
            call => format!(", peak during {call}"),
        };
        Row {
            name: devices(held.first, held.count),
            detail,
            note: format!("{}{fits}", bytes_of(held.total(), forecast.device_memory)),
            track: forecast.device_memory as f64 / whole,
            pieces,
        }
    };
    Bars {
        ticks: scale::ticks(0.0, whole / unit)
            .into_iter()
            .map(|(tick, text)| (tick * unit / whole, text))
            .filter(|(at, _)| *at < 0.86)
            .chain([(1.0, bytes(whole as u64))])
            .collect(),
        rows: forecast.memory.iter().map(row).collect(),
    }
}
