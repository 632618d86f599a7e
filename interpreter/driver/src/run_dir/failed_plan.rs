//! `out-of-memory.json`: the last plan of a run that has run out of GPU memory. Later launches stay below its forecast.

use std::io;
use std::path::Path;
use std::time::SystemTime;

use rlhf_base::disk;
use rlhf_lang::graph::Graph;
use rlhf_plan::estimate::forecast::Forecast;
use rlhf_plan::placement::Placement;
use serde::{Deserialize, Serialize};

use super::RunDir;
use crate::plan::fingerprint;

pub const FILE: &str = "out-of-memory.json";

/// The parts of the failed plan's tensors that the next plan tries to do without, in this order.
const REDUCTIONS: [f64; 3] = [0.15, 0.07, 0.02];

/// A plan with the memory that was forecast for it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FailedPlan {
    pub placement: Placement,
    /// The fingerprint of the program's calls.
    program: String,
    /// Bytes of a GPU.
    device_memory: u64,
    /// Bytes on the fullest GPU.
    pub peak: u64,
    /// The part of `peak` that is in no tensor.
    overhead: u64,
}

impl FailedPlan {
    /// The record that a launch leaves if it runs out of memory.
    pub fn new(graph: &Graph, placement: &Placement, forecast: &Forecast) -> Option<FailedPlan> {
        let peak = forecast.peak()?;
        Some(FailedPlan {
            placement: placement.clone(),
            program: program_line(graph),
            device_memory: forecast.device_memory,
            peak: peak.total(),
            overhead: peak.overhead,
        })
    }

    /// Reads the record of a run, unless the program's sizes or the GPUs have changed since. `device_memory` gives the bytes
    /// of the smallest GPU that so many ranks would take now.
    pub fn read(dir: &Path, graph: &Graph, device_memory: impl Fn(usize) -> Option<u64>) -> Option<FailedPlan> {
        let failed: FailedPlan = RunDir::new(dir).json(FILE).ok()?;
        let ranks = failed.placement.ranks;
        let has_same_gpus = ranks > 0 && device_memory(ranks) == Some(failed.device_memory);
        (failed.program == program_line(graph) && has_same_gpus).then_some(failed)
    }

    pub fn write(&self, dir: &Path) -> io::Result<()> {
        disk::put(&dir.join(FILE), &serde_json::to_vec(self)?)
    }

    /// Limits of a GPU's bytes for the next plan, the safest first.
    pub fn limits(&self) -> [u64; 3] {
        let tensors = self.peak.saturating_sub(self.overhead) as f64;
        REDUCTIONS.map(|part| self.peak - (part * tensors) as u64)
    }
}

/// The time at which a run's record was written, which tells a new failure from a known one.
pub fn stamp(dir: &Path) -> Option<SystemTime> {
    std::fs::metadata(dir.join(FILE)).and_then(|file| file.modified()).ok()
}

/// The fingerprint of a program without its dtypes, since a run declares those only after it has chosen its GPUs.
fn program_line(graph: &Graph) -> String {
    let mut graph = graph.clone();
    graph.models.iter_mut().for_each(|model| model.dtype = None);
    fingerprint::line(&graph)
}
