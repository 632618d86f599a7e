//! `rlhf-rank profile`: times the work of a run on this machine, for the planner.
//!
//! The run's own code is timed, on models of a few layers with random weights. The difference between two depths is the time of a
//! layer; that between a language head and a scalar head is the time of the LM head. Ranks measure simultaneously, as they would
//! work: they share caches and memory bandwidth.

mod decoding;
mod exchange;
mod passes;
mod timing;

use std::path::Path;
use std::time::Duration;

use rlhf_graph as graph;
use rlhf_plan::estimate::machine::Measurement;
use rlhf_plan::estimate::profile::{Op, Point, Profile};
use rlhf_plan::job::{Event, ProfileJob, RankArgs};
use rlhf_plan::shape::ModelShape;
use tch::{Device, Kind, Tensor};

use crate::device;
use crate::device::peak_memory;
use crate::events::emit;
use crate::fault::{Fault, Result};
use crate::model::{Config, HeadKind, Model};
use crate::ranks::rendezvous::{Meeting, Waits, meet};
use timing::Stopwatch;

/// Timeout of collectives. All ranks measure the same work, so none waits long for another.
const PATIENCE: Duration = Duration::from_secs(300);

/// Layers of the two models that are compared.
const FEW: usize = 1;
const MORE: usize = 4;

/// Measures all models. Rank 0 reports the results.
pub fn run(job: &ProfileJob, rank_args: Option<&RankArgs>) -> Result<()> {
    device::set_threads(job.threads)?;
    let Meeting { world, device, .. } = meet(rank_args, job.device, (PATIENCE, Waits::Limited))?;
    let process = match device {
        Device::Cuda(ordinal) => {
            // The first matrix product allocates cuBLAS's workspace.
            let numbers = Tensor::ones([64, 64], (Kind::Float, device));
            drop(numbers.matmul(&numbers));
            device::settle(device)?;
            device::memory(ordinal).map_or(0, |(taken, _)| taken)
        }
        _ => peak_memory(),
    };
    let stopwatch = Stopwatch::new(&*world, device)?;
    let link = exchange::link(&stopwatch, device)?;
    let mut points = vec![];
    for (directory, dtype) in &job.models {
        let subject = ProfiledModel::read(Path::new(directory), *dtype, device)?;
        let steps: [(&str, Measure); 2] = [("passes", passes::measure), ("decoding", decoding::measure)];
        for (name, measure) in steps {
            if world.rank() == 0 {
                let text = format!("{name} in {}", dtype.name());
                emit(Event::Note { text });
            }
            points.extend(measure(&subject, &stopwatch)?);
        }
    }
    if world.rank() == 0 {
        emit(Event::Measured(Measurement {
            ranks: world.size(),
            threads: job.threads,
            link,
            process,
            profile: Profile { points },
        }));
    }
    Ok(())
}

type Measure = fn(&ProfiledModel, &Stopwatch) -> Result<Vec<Point>>;

/// The architecture, dtype and device to profile.
struct ProfiledModel {
    config: Config,
    shape: ModelShape,
    dtype: graph::Dtype,
    device: Device,
}

impl ProfiledModel {
    fn read(directory: &Path, dtype: graph::Dtype, device: Device) -> Result<ProfiledModel> {
        let config = Config::load(directory)?;
        let path = directory.join("config.json");
        let unreadable = |e: String| Fault::new(format!("`{}`: {e}", path.display()));
        let text = std::fs::read_to_string(&path).map_err(|e| unreadable(e.to_string()))?;
        let json = serde_json::from_str(&text).map_err(|e| unreadable(e.to_string()))?;
        Ok(ProfiledModel { config, shape: ModelShape::from_config(&json).map_err(unreadable)?, dtype, device })
    }

    /// A model of this architecture with so many layers and random weights.
    fn model(&self, layers: usize, head: HeadKind) -> Result<Model> {
        let mut config = self.config.with_layers(layers);
        config.head = head;
        Model::noise(&config, self.dtype.into(), self.device)
    }

    /// A measurement of an op on `size` tokens, rows or parameters.
    fn point(&self, op: Op, size: f64, context: f64, seconds: f64) -> Point {
        Point {
            op,
            shape: self.shape,
            dtype: self.dtype,
            size,
            context,
            // Work that is too short for the clock still took some time.
            seconds: seconds.max(SHORTEST),
        }
    }
}

/// Seconds below which differences of two measurements mean nothing.
const SHORTEST: f64 = 1e-7;

/// Seconds per layer, from two models of different depth.
fn layer(few: f64, more: f64) -> f64 {
    (more - few) / (MORE - FEW) as f64
}
