//! The versions of torch, the driver and NVRTC, and the GPUs that they offer.

use std::fs;
use std::path::PathBuf;

use rlhf_formats::doctor::System;
use rlhf_kernels::cuda;

/// Describes this machine. Allocates no GPU memory.
pub fn system() -> System {
    let dotted = |(major, minor)| format!("{major}.{minor}");
    let count = cuda::libtorch();
    let nvrtc = cuda::nvrtc_version();
    let mut missing = vec![];
    match &count {
        Ok(0) => missing.push(cuda::why_no_gpu()),
        Ok(_) => {}
        Err(error) => missing.push(error.to_string()),
    }
    missing.extend(nvrtc.as_ref().err().map(ToString::to_string));

    let cards = (0..count.unwrap_or(0)).filter_map(|ordinal| cuda::card(ordinal).ok());
    let cards: Vec<cuda::Card> = cards.collect();
    if cards.iter().any(|card| card.capability < (8, 0)) {
        missing.push("bf16, FlashAttention and tensor-core kernels need compute capability 8.0".into());
    }

    let describe = |card: &cuda::Card| format!("{}, compute capability {}", card.name, dotted(card.capability));
    System {
        torch: torch_version(),
        driver: cuda::driver_version().map(dotted),
        nvrtc: nvrtc.ok().map(dotted),
        gpus: cards.iter().map(describe).collect(),
        missing,
    }
}

/// The version of the loaded libtorch. Wheels state it in `version.py`, archives in `build-version`.
fn torch_version() -> Option<String> {
    let memory_map = fs::read_to_string("/proc/self/maps").ok()?;
    let line = memory_map.lines().find(|line| line.contains("/libtorch_cpu."))?;
    let library = PathBuf::from(&line[line.find('/')?..]);

    let read = |name: &str| fs::read_to_string(library.parent()?.with_file_name(name)).ok();
    let wheel_version = || {
        let text = read("version.py")?;
        let line = text.lines().find(|line| line.starts_with("__version__"))?;
        line.split(['\'', '"']).nth(1).map(String::from)
    };
    wheel_version().or_else(|| Some(read("build-version")?.trim().into()))
}
