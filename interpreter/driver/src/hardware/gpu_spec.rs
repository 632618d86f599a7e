//! The speeds and links of a set of real GPUs, for the planner, with a sentence on where each figure comes from.

use rlhf_plan::estimate::cluster::{DeviceSpec, ReportedGpus};

use super::gpus::{self, Chip, Gpu};

const GB: f64 = 1e9;
const TERA: f64 = 1e12;

/// The speeds of a GPU whose driver reports too little: about those of the smallest cards that have bf16.
const MODEST_BF16_FLOPS: f64 = 25.0 * TERA;
const MODEST_F32_FLOPS: f64 = 8.0 * TERA;
const MODEST_BANDWIDTH: f64 = 300.0 * GB;

/// Bytes per second over 16 lanes of PCIe 4.0: in collectives, and to the host. Each generation doubles them.
const PCIE_COLLECTIVES: f64 = 12.0 * GB;
const PCIE_HOST: f64 = 20.0 * GB;
/// The fraction of NVLink's rate that all-reduces reach, as for the known devices.
const NVLINK_EFFICIENCY: f64 = 0.8;

/// Describes GPUs that work together. They wait for each other, so every figure is that of the weakest.
pub fn describe(gpus: &[Gpu], count: usize) -> Option<DeviceSpec> {
    let cards = Vec::from_iter(gpus.iter().map(Card::of));
    let slowest = cards.iter().min_by(|a, b| a.spec.flops.total_cmp(&b.spec.flops))?;
    let least = |figure: fn(&Card) -> f64| cards.iter().map(figure).fold(f64::INFINITY, f64::min);
    let is_mixed = gpus.iter().any(|gpu| gpu.name != gpus[0].name);

    let mut spec = slowest.spec.clone();
    let f32_flops = least(|card| card.spec.flops * card.spec.f32_share);
    if !gpus.iter().all(Gpu::has_bf16) {
        spec.flops = f32_flops;
    }
    spec.f32_share = f32_flops / spec.flops;
    spec.bandwidth = least(|card| card.spec.bandwidth);
    spec.memory = gpus.iter().map(|gpu| gpu.memory).min()?;
    spec.host = least(|card| card.spec.host);

    let has_nvlink = gpus.iter().all(|gpu| gpu.reaches_by_nvlink(gpus));
    if has_nvlink {
        spec.inside.bandwidth = least(|card| card.nvlink);
    } else {
        spec.inside.bandwidth = least(|card| card.pcie);
        spec.rack = 1;
    }

    let f32_rate = if spec.lacks_bf16() { String::new() } else { format!(" ({:.0} in f32)", f32_flops / TERA) };
    let mut assumptions = format!(
        "{:.0} TFLOP/s in {}{f32_rate} and {:.0} GB/s of memory bandwidth{}, {}",
        spec.flops / TERA,
        spec.default_dtype().name(),
        spec.bandwidth / GB,
        if is_mixed { " for the slowest card" } else { "" },
        slowest.source(),
    );
    if count > 1 {
        let rate = spec.inside.bandwidth / GB;
        assumptions += &if has_nvlink {
            format!("; NVLink at {rate:.0} GB/s")
        } else {
            format!("; PCIe at {rate:.0} GB/s, since the driver shows no NVLink between all of them")
        };
    }

    let is_known_device = !is_mixed && slowest.source == Source::DataSheet;
    spec.reported = Some(ReportedGpus {
        products: (!is_known_device).then(|| gpus::products(gpus)),
        assumptions,
        is_peak_known: !is_mixed && slowest.source != Source::Assumed,
    });
    Some(spec)
}

/// The FLOP/s of a GPU in its default dtype.
pub fn flops(gpu: &Gpu) -> f64 {
    Card::of(gpu).spec.flops
}

/// The figures of one GPU.
struct Card {
    spec: DeviceSpec,
    source: Source,
    /// Bytes per second of its collectives over either link.
    nvlink: f64,
    pcie: f64,
}

/// The origin of a GPU's FLOP/s and memory bandwidth.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    DataSheet,
    Derived,
    Assumed,
}

impl Card {
    fn of(gpu: &Gpu) -> Card {
        let multiprocessors = Some(gpu.chip.multiprocessors).filter(|count| *count > 0);
        let (mut spec, source) = match DeviceSpec::like(&gpu.name, gpu.memory, multiprocessors) {
            Some(known) => (known, Source::DataSheet),
            None => unknown_device(gpu),
        };

        // The known devices with NVLink are faster over it than any PCIe.
        let has_known_nvlink = source == Source::DataSheet && spec.inside.bandwidth > spec.host;
        let nvlink = if has_known_nvlink { spec.inside.bandwidth } else { nvlink_bandwidth(gpu) };

        // An SXM module has PCIe to its host too. Only Grace has a faster link, which the table knows.
        let scale = pcie_scale(gpu);
        if source != Source::DataSheet || (gpu.links.pcie_lanes > 0 && !has_known_nvlink) {
            spec.host = scale * PCIE_HOST;
        }
        Card { spec, source, nvlink, pcie: scale * PCIE_COLLECTIVES }
    }

    fn source(&self) -> String {
        match self.source {
            Source::DataSheet => format!("from the data sheet of {}", self.spec.name),
            Source::Derived => "derived from its multiprocessors, clocks and memory bus".into(),
            Source::Assumed => "a modest guess, since the driver reports no clocks for this unknown GPU".into(),
        }
    }
}

/// Describes a GPU outside the table. Its name and its efficiencies are those of a known device of its generation.
fn unknown_device(gpu: &Gpu) -> (DeviceSpec, Source) {
    let relative = match gpu.capability {
        (..=7, _) => "t4",
        (8, 0) => "a100-80g",
        (8, _) => "rtx4090",
        (9, _) => "h100-80g",
        (10, _) => "b200",
        _ => "rtx5090",
    };
    let relative = DeviceSpec::named(relative).expect("the table has these devices");

    let Chip { multiprocessors, clock_khz, memory_clock_khz, bus_bits } = gpu.chip;
    let cycles = f64::from(multiprocessors) * f64::from(clock_khz) * 1e3;
    // The memory transfers on both edges of its clock.
    let bandwidth = 2.0 * f64::from(memory_clock_khz) * 1e3 * f64::from(bus_bits) / 8.0;
    let is_reported = cycles > 0.0 && bandwidth > 0.0;
    let [bf16_flops, f32_flops, bandwidth] = if is_reported {
        [cycles * bf16_flops_per_cycle(gpu), cycles * f32_flops_per_cycle(gpu), bandwidth]
    } else {
        [MODEST_BF16_FLOPS, MODEST_F32_FLOPS, MODEST_BANDWIDTH]
    };

    let flops = if gpu.has_bf16() { bf16_flops } else { f32_flops };
    let spec = DeviceSpec { flops, f32_share: f32_flops / flops, bandwidth, ..relative };
    (spec, if is_reported { Source::Derived } else { Source::Assumed })
}

/// FLOPs of one multiprocessor's tensor cores per cycle, with sums in f32, as in NVIDIA's white papers.
fn bf16_flops_per_cycle(gpu: &Gpu) -> f64 {
    // GeForce cards and the L40 sum in f32 at half the rate, which no attribute of the driver shows.
    let has_half_rate = gpu.name.split(' ').any(|word| ["GeForce", "L40"].contains(&word));
    match gpu.capability {
        (8, 0) => 2048.0,
        (9, _) => 4096.0,
        (10, _) => 8192.0,
        _ if has_half_rate => 512.0,
        _ => 1024.0,
    }
}

/// FLOPs of one multiprocessor's CUDA cores per cycle. A multiply-add counts as two.
fn f32_flops_per_cycle(gpu: &Gpu) -> f64 {
    match gpu.capability {
        (6 | 8, 0) | (7, _) => 128.0,
        _ => 256.0,
    }
}

fn nvlink_bandwidth(gpu: &Gpu) -> f64 {
    let per_link = match gpu.capability {
        (8, 6) => 14.0 * GB,
        (10.., _) => 50.0 * GB,
        _ => 25.0 * GB,
    };
    NVLINK_EFFICIENCY * per_link * f64::from(gpu.links.nvlinks)
}

/// The speed of a GPU's PCIe link relative to 16 lanes of PCIe 4.0. An unreported link is the best that its generation has.
fn pcie_scale(gpu: &Gpu) -> f64 {
    let generation = match (gpu.links.pcie_generation, gpu.capability) {
        (0, (..=7, _)) => 3,
        (0, (8, _)) => 4,
        (0, _) => 5,
        (reported, _) => reported.min(7),
    };
    let lanes = if gpu.links.pcie_lanes == 0 { 16 } else { gpu.links.pcie_lanes };
    2f64.powi(generation as i32 - 4) * f64::from(lanes) / 16.0
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A GPU with its multiprocessors, its clocks in MHz and its bus in bits.
    fn gpu(name: &str, capability: (u32, u32), [multiprocessors, clock, memory_clock, bus_bits]: [u32; 4]) -> Gpu {
        let chip = Chip { multiprocessors, clock_khz: clock * 1000, memory_clock_khz: memory_clock * 1000, bus_bits };
        Gpu { name: name.into(), capability, chip, ..Gpu::default() }
    }

    #[test]
    fn derived_speeds_agree_with_the_data_sheets() {
        // NVIDIA's data sheets give dense TFLOP/s in bf16 with sums in f32, TFLOP/s in f32, and GB/s.
        for (card, sheet) in [
            (gpu("NVIDIA GeForce RTX 3060", (8, 6), [28, 1777, 7501, 192]), [25.5, 12.7, 360.0]),
            (gpu("NVIDIA GeForce RTX 3090", (8, 6), [82, 1695, 9751, 384]), [71.0, 35.6, 936.0]),
            (gpu("NVIDIA RTX A6000", (8, 6), [84, 1800, 8001, 384]), [154.8, 38.7, 768.0]),
            (gpu("NVIDIA A40", (8, 6), [84, 1740, 7251, 384]), [149.7, 37.4, 696.0]),
            (gpu("NVIDIA A30", (8, 0), [56, 1440, 1215, 3072]), [165.0, 10.3, 933.0]),
            (gpu("NVIDIA L40", (8, 9), [142, 2490, 9001, 384]), [181.0, 90.5, 864.0]),
            (gpu("NVIDIA H100 PCIe", (9, 0), [114, 1755, 1593, 5120]), [756.0, 51.0, 2000.0]),
            // Without bf16, the peak is that of f32.
            (gpu("Tesla V100-SXM2-32GB", (7, 0), [80, 1530, 877, 4096]), [15.7, 15.7, 900.0]),
        ] {
            let Card { spec, source, .. } = Card::of(&card);
            let derived = [spec.flops / TERA, spec.flops * spec.f32_share / TERA, spec.bandwidth / GB];
            let is_close = derived.iter().zip(sheet).all(|(derived, sheet)| (derived / sheet - 1.0).abs() < 0.1);
            assert!(source == Source::Derived && is_close, "{}: {derived:?}", card.name);
        }
    }
}
