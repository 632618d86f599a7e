//! How long the work of a run takes on this machine: `rlhf-rank profile`.
//!
//! What is timed is what a run does, on models of a few layers whose numbers mean nothing. What two numbers of layers
//! differ in is the time of a layer; what a language head adds to a scalar one is the time of the head. Several ranks
//! measure at the same time, as they would work: they share caches and the way to memory.

mod decoding;
mod exchange;
mod passes;
mod timing;

use std::path::Path;
use std::time::Duration;

use rlhf_kernels::parallel;
use rlhf_lang::graph;
use rlhf_plan::estimate::machine::Measurement;
use rlhf_plan::estimate::profile::{Op, Point, Profile};
use rlhf_plan::job::{Event, Party, ProfileJob};
use rlhf_plan::shape::ModelShape;
use tch::{Device, Kind, Tensor};

use crate::device;
use crate::device::peak_memory;
use crate::exec::Emit;
use crate::fault::{Fault, Result};
use crate::model::{Config, Dtype, HeadKind, Model};
use crate::rendezvous::{Meeting, Waits, meet};
use timing::Turns;

/// Ranks measure the same for as long, so none waits long for another.
const PATIENCE: Duration = Duration::from_secs(300);

/// Layers of the two models that are compared.
const FEW: usize = 1;
const MORE: usize = 4;

/// Measures all models. Rank 0 tells what all have found.
pub fn run(job: &ProfileJob, party: Option<&Party>, emit: Emit) -> Result<()> {
    tch::set_num_threads(job.threads.max(1) as i32);
    parallel::set_threads(job.threads.max(1)).map_err(Fault::new)?;
    let Meeting { world, device, .. } = meet(party, job.device, (PATIENCE, Waits::Limited), emit)?;
    let process = match device {
        Device::Cuda(ordinal) => {
            // The first matrix product brings its library's workspace.
            let numbers = Tensor::ones([64, 64], (Kind::Float, device));
            drop(numbers.matmul(&numbers));
            device::settle(device)?;
            device::memory(ordinal).map_or(0, |(taken, _)| taken)
        }
        _ => peak_memory(),
    };
    let turns = Turns::new(&*world, device)?;
    let link = exchange::link(&turns, device)?;
    let mut points = vec![];
    for (directory, dtype) in &job.models {
        let subject = Subject::read(Path::new(directory), *dtype, device)?;
        let steps: [(&str, Measure); 2] =
            [("passes", passes::measure), ("decoding", decoding::measure)];
        for (name, measure) in steps {
            if world.rank() == 0 {
                let text = format!("{name} in {}", subject.name());
                emit(Event::Note { text });
            }
            points.extend(measure(&subject, &turns)?);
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

type Measure = fn(&Subject, &Turns) -> Result<Vec<Point>>;

/// What is measured: models like this one.
struct Subject {
    config: Config,
    shape: ModelShape,
    dtype: graph::Dtype,
    device: Device,
}

impl Subject {
    fn read(directory: &Path, dtype: graph::Dtype, device: Device) -> Result<Subject> {
        let config = Config::load(directory)?;
        let path = directory.join("config.json");
        let unreadable = |e: String| Fault::new(format!("`{}`: {e}", path.display()));
        let text = std::fs::read_to_string(&path).map_err(|e| unreadable(e.to_string()))?;
        let json = serde_json::from_str(&text).map_err(|e| unreadable(e.to_string()))?;
        Ok(Subject {
            config,
            shape: ModelShape::from_config(&json).map_err(unreadable)?,
            dtype,
            device,
        })
    }

    fn name(&self) -> &'static str {
        self.dtype.name()
    }

    /// Such a model with so many layers.
    fn model(&self, layers: usize, head: HeadKind) -> Result<Model> {
        let mut config = self.config.with_layers(layers);
        config.head = head;
        let dtype = match self.dtype {
            graph::Dtype::F32 => Dtype::F32,
            graph::Dtype::Bf16 => Dtype::Bf16,
        };
        Model::noise(&config, dtype, self.device)
    }

    /// A measurement of work on `size` things, which took so many seconds.
    fn point(&self, op: Op, size: f64, context: f64, seconds: f64) -> Point {
        Point {
            op,
            shape: self.shape,
            dtype: self.dtype,
            size,
            context,
            // What is too short for the clock took some time all the same.
            seconds: seconds.max(SHORTEST),
        }
    }
}

/// Seconds below which differences of two measurements mean nothing.
const SHORTEST: f64 = 1e-7;

/// What each of the layers takes by which two models differ.
fn layer(few: f64, more: f64) -> f64 {
    (more - few) / (MORE - FEW) as f64
}
