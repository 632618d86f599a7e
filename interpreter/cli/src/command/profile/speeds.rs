//! Throughput table of a profile, in tokens per second.

use rlhf_lang::display::number;
use rlhf_lang::graph::Dtype;
use rlhf_plan::estimate::machine::{Machine, Measurement, Network};
use rlhf_plan::estimate::profile::{Op, Point};
use rlhf_plan::job::DeviceType;
use rlhf_plan::shape::ModelShape;

/// Formats each model's throughputs with one line per rank count, then the bandwidths between ranks and between
/// machines.
pub fn table(machine: &Machine, device: DeviceType) -> String {
    let mut text = match device {
        DeviceType::Cpu => {
            let cores = number::count(machine.cores, "core");
            format!("{}, {cores}\n", machine.processor)
        }
        DeviceType::Cuda => format!("{}\n", machine.processor),
    };

    let points = machine.shared.iter().flat_map(|s| &s.profile.points);
    let mut models: Vec<(ModelShape, Dtype)> = vec![];
    for model in points.map(|p| (p.shape, p.dtype)) {
        if !models.contains(&model) {
            models.push(model);
        }
    }

    for (shape, dtype) in models {
        let dtype = dtype.name();
        let size = number::parameters(shape.parameters());
        text += &format!("\n{size} in {dtype}, tokens per second of each rank\n");
        text += &format!(
            "{:>7}{:>9}{:>9}{:>9}{:>12}{:>14}\n",
            "ranks", "threads", "score", "train", "decode one", "decode many"
        );
        for measurement in &machine.shared {
            let [score, train, one, many] = speeds(measurement, &shape);
            text += &format!(
                "{:>7}{:>9}{score:>9.0}{train:>9.0}{one:>12.0}{many:>14.0}\n",
                measurement.ranks, measurement.threads
            );
        }
    }

    for measurement in &machine.shared {
        if let Some(link) = measurement.link {
            text += &format!(
                "\n{} reach each other at {:.2} GB/s after {:.0} µs\n",
                number::count(measurement.ranks, "rank"),
                link.bandwidth / 1e9,
                link.latency * 1e6
            );
        }
        if let Some(Network { nodes, link }) = measurement.network {
            text += &format!(
                "\n{nodes} machines reach each other at {:.3} Gb/s after {:.0} µs\n",
                // `bandwidth` is one rank's share in bytes per second; this is the machine's total in gigabits.
                link.bandwidth * measurement.ranks as f64 * 8.0 / 1e9,
                link.latency * 1e6
            );
        }
    }
    text
}

/// Returns a warning if noise has spoiled some of a measurement's timings.
pub fn noise_warning(measurement: &Measurement) -> Option<String> {
    let noisy = measurement.profile.noisy().count();
    (noisy > 0).then(|| {
        format!(
            "warning: noise spoiled {noisy} of {} timings with {}, so forecasts may be off; profile again on an idle machine, \
             or with a larger model\n",
            measurement.profile.points.len(),
            number::count(measurement.ranks, "rank")
        )
    })
}

/// Returns a model's tokens per second in scoring, in training, and in decoding one and many sequences.
///
/// A profile times one layer and the output head separately, at several batch sizes. The time of the model is that of
/// the layer times the number of layers, plus that of the head.
fn speeds(measurement: &Measurement, shape: &ModelShape) -> [f64; 4] {
    let points_of = |op: Op| {
        let points = measurement.profile.points.iter();
        points.filter(move |p| p.op == op && p.shape == *shape)
    };
    let seconds_per_token = |point: Option<&Point>| point.map_or(f64::NAN, |p| p.seconds / p.size);
    let at_largest_size = |op| seconds_per_token(points_of(op).max_by(|a, b| a.size.total_cmp(&b.size)));
    let at_smallest_size = |op| seconds_per_token(points_of(op).min_by(|a, b| a.size.total_cmp(&b.size)));

    let layers = shape.layers as f64;
    let score = layers * at_largest_size(Op::Forward) + at_largest_size(Op::Head);
    let gradient = layers * at_largest_size(Op::Backward) + at_largest_size(Op::HeadBackward);
    let one = layers * at_smallest_size(Op::Decode) + at_smallest_size(Op::Sample);
    let many = layers * at_largest_size(Op::Decode) + at_largest_size(Op::Sample);
    [score, score + gradient, one, many].map(f64::recip)
}
