//! `rlhf-rank profile`: times the work of a run on its machines, for the planner.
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
use rlhf_plan::estimate::machine::{Capacity, Measurement};
use rlhf_plan::estimate::profile::{Op, Point, Profile, SHORTEST};
use rlhf_plan::job::{Event, ProfileJob, RankArgs};
use rlhf_plan::shape::ModelShape;
use tch::{Device, Kind, Tensor};

use crate::device;
use crate::device::peak_memory;
use crate::events::emit;
use crate::fault::{Fault, Result};
use crate::model::{Config, HeadKind, Model};
use crate::ranks::rendezvous::{Meeting, Waits, meet};
use exchange::Topology;
use timing::Stopwatch;

/// Timeout of collectives. All ranks measure the same work, so none waits long for another.
const PATIENCE: Duration = Duration::from_secs(300);

/// Layers of the two models that are compared.
const SHALLOW_LAYERS: usize = 1;
const DEEP_LAYERS: usize = 4;

/// Measures the links and all models. The first rank of each machine reports the same results.
pub fn run(job: &ProfileJob, rank_args: Option<&RankArgs>) -> Result<()> {
    device::set_threads(job.threads)?;
    let Meeting { world, device, machines, hosts, .. } = meet(rank_args, job.device, (PATIENCE, Waits::Limited))?;
    let topology = Topology::new(world.size(), &machines, &hosts)?;

    let process_bytes = match device {
        Device::Cuda(ordinal) => {
            // The first matrix product allocates cuBLAS's workspace.
            let numbers = Tensor::ones([64, 64], (Kind::Float, device));
            drop(numbers.matmul(&numbers));
            device::settle(device)?;
            device::memory(ordinal).map_or(0, |(used, _)| used)
        }
        _ => peak_memory(),
    };
    let stopwatch = Stopwatch::new(&*world, device)?;
    let [process_bytes] = stopwatch.maximum([process_bytes as f64])?;
    let capacity = capacity(&stopwatch)?;

    let link = topology.inside(&*world, &stopwatch)?;
    let network = topology.between(&*world, &stopwatch)?;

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

    if machines.of(world.rank()) == world.rank() {
        emit(Event::Measured(Measurement {
            ranks: topology.local_size(),
            threads: job.threads,
            link,
            process: process_bytes as u64,
            profile: Profile { points },
            network,
            capacity: Some(capacity),
        }));
    }
    Ok(())
}

/// The smallest host and GPU memory of all ranks.
fn capacity(stopwatch: &Stopwatch) -> Result<Capacity> {
    let gpu = match stopwatch.device {
        Device::Cuda(ordinal) => device::memory(ordinal).map(|(_, total)| total),
        _ => None,
    };
    // The minimum is the negated maximum of the negated sizes. An unknown size counts as 0, and makes the result none.
    let negated = [rlhf_base::memory::total(), gpu].map(|bytes| -(bytes.unwrap_or(0) as f64));
    let [host, gpu] = stopwatch.maximum(negated)?.map(|bytes| (bytes < 0.0).then_some(-bytes as u64));
    Ok(Capacity { host, gpu })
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
        let unreadable = |error: String| Fault::new(format!("`{}`: {error}", path.display()));
        let text = std::fs::read_to_string(&path).map_err(|error| unreadable(error.to_string()))?;
        let json = serde_json::from_str(&text).map_err(|error| unreadable(error.to_string()))?;
        Ok(ProfiledModel { config, shape: ModelShape::from_config(&json).map_err(unreadable)?, dtype, device })
    }

    /// A model of this architecture with the given depth and random weights.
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

/// Seconds per layer, from two models of different depth.
fn seconds_per_layer(shallow_seconds: f64, deep_seconds: f64) -> f64 {
    (deep_seconds - shallow_seconds) / (DEEP_LAYERS - SHALLOW_LAYERS) as f64
}
