//! A plan in one sentence, and the notes that qualify it.

use rlhf_graph::display::number::{bytes, bytes_of, duration, number, percent};
use rlhf_plan::estimate::forecast::{Basis, Forecast};

/// `19.8 s per iteration, 83 % busy, peak 71 of 80 GB (estimated)`; on GPUs the time is a range.
pub fn headline(forecast: &Forecast) -> String {
    let memory = forecast.peak().map(|peak| {
        let memory = bytes_of(peak.total(), forecast.device_memory);
        format!(", peak {memory}")
    });
    let basis = match forecast.basis {
        Basis::Estimated => "estimated",
        Basis::Measured => "measured",
    };
    format!(
        "{} per iteration, {} busy{} ({basis})",
        iteration_time(forecast),
        percent(forecast.busy),
        memory.unwrap_or_default()
    )
}

/// The time of an iteration: `19.8 s`, or `13.9 s to 29.7 s`.
pub fn iteration_time(forecast: &Forecast) -> String {
    match forecast.range {
        Some(range) => format!("{} to {}", duration(range.low), duration(range.high)),
        None => duration(forecast.seconds),
    }
}

/// The network that a plan for several machines assumes.
pub fn network_note(forecast: &Forecast) -> Option<String> {
    let gbps = forecast.network_gbps?;
    Some(format!(
        "network {} Gb/s per machine in this forecast; plan for another as in `--on 2x8:h200@200gbps`",
        number(gbps)
    ))
}

/// Lines on what a headline leaves out: the GPUs' speeds, the network, the host's part, the use of free memory, and how far the time can be trusted.
pub fn notes(forecast: &Forecast) -> Vec<String> {
    let mut lines = Vec::from_iter(forecast.assumptions.iter().map(|assumptions| format!("assumes {assumptions}")));
    lines.extend(network_note(forecast));
    if let Some(host) = forecast.host {
        let mut line = format!("host    loads {} in {}", bytes(host.load_bytes), duration(host.load_seconds));
        if host.save_bytes > 0 {
            line += &format!(", saves {} in {}", bytes(host.save_bytes), duration(host.save_seconds));
        }
        if host.offloaded > 0 {
            line += &format!(", offloads {} per machine", bytes_of(host.offloaded, host.memory));
        }
        lines.push(line);

        lines.extend(host.weight_sync.map(|sync| {
            format!(
                "engine  gets {} per iteration: writing {}, loading {}, probing {}; its sampling is priced as that of the ranks",
                bytes(sync.bytes), duration(sync.write_seconds), duration(sync.load_seconds), duration(sync.probe_seconds)
            )
        }));
        lines.push(
            "memory  a run sizes its KV cache and micro-batches by the memory that is free, so its peak can differ"
                .into(),
        );
    }

    if let Some(range) = forecast.range {
        let caveat = if range.confirmed { "" } else { "; no run on these devices has confirmed it" };
        lines.push(format!("time    about {}, calibrated on one H200{caveat}", duration(forecast.seconds)));
    }
    lines
}
