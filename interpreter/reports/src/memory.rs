//! The chart of peak memory against device capacity.

use rlhf_graph::display::number::{bytes, bytes_of, devices, number};
use rlhf_plan::estimate::forecast::{Forecast, PeakMemory};

use crate::bars::{Bars, Piece, Row};
use crate::scale;

/// Memory categories, from static to transient. Their names are also their CSS classes.
pub const PARTS: [&str; 4] = ["weights", "gradients", "optimizer", "activations"];

/// Bytes of [`PARTS`].
fn sizes(peak: &PeakMemory) -> [u64; 4] {
    [peak.weights, peak.gradients, peak.optimizer, peak.activations]
}

/// A row per range of devices with equal usage. A bar that exceeds its background does not fit.
pub fn bars(forecast: &Forecast) -> Bars {
    let totals = forecast.memory.iter().map(PeakMemory::total);
    let axis_bytes = totals.chain([forecast.device_memory, 1]).max().unwrap_or(1) as f64;
    let unit = if axis_bytes < 1e9 { 1e6 } else { 1e9 };

    let row = |peak: &PeakMemory| {
        let mut stacked = 0;
        let pieces = PARTS.iter().zip(sizes(peak)).map(|(name, size)| {
            let from = stacked as f64 / axis_bytes;
            stacked += size;
            Piece {
                from,
                to: stacked as f64 / axis_bytes,
                class: name,
                name: format!("{name} {}", number(size as f64 / unit)),
                short: number(size as f64 / unit),
                title: format!("{name}: {}", bytes(size)),
            }
        });
        let pieces = pieces.filter(|p| p.to > p.from).collect();

        let warning = if peak.total() > forecast.device_memory { " – does not fit" } else { "" };
        let detail = match peak.largest.as_str() {
            "" => String::new(),
            call => format!(", peak during {call}"),
        };
        Row {
            name: devices(peak.first, peak.count),
            detail,
            note: format!("{}{warning}", bytes_of(peak.total(), forecast.device_memory)),
            track: forecast.device_memory as f64 / axis_bytes,
            pieces,
        }
    };

    Bars {
        ticks: scale::ticks(0.0, axis_bytes / unit)
            .into_iter()
            .map(|(tick, text)| (tick * unit / axis_bytes, text))
            // The last label is the total; no other may overlap it on a phone.
            .filter(|(position, _)| *position < 0.86)
            .chain([(1.0, bytes(axis_bytes as u64))])
            .collect(),
        rows: forecast.memory.iter().map(row).collect(),
    }
}
