//! `forecast-inputs.json`: all that a launch's forecast rests on, so that a report can repeat it for other lengths, on a machine
//! without the run's models, data or GPUs.

use std::io;
use std::path::Path;

use rlhf_base::disk;
use rlhf_lang::compile::Request;
use rlhf_lang::graph::Dtype;
use rlhf_lang::plan::compile_plan;
use rlhf_lang::source::Sources;
use rlhf_plan::estimate::cluster::Cluster;
use rlhf_plan::estimate::cost::Costs;
use rlhf_plan::estimate::forecast::Forecast;
use rlhf_plan::estimate::lengths::RunLengths;
use rlhf_plan::estimate::longest_row::LongestRows;
use rlhf_plan::estimate::simulate::Calls;
use rlhf_plan::estimate::work::{MeanLengths, PassLimits, RewardTime, Workload};
use rlhf_plan::job::PLAN;
use rlhf_plan::placement::Placement;
use rlhf_plan::shape::{ModelShape, PassShape};
use serde::{Deserialize, Serialize};

use super::RunDir;
use super::manifest::sha256;
use crate::error::has_errors;

const FILE: &str = "forecast-inputs.json";

/// The inputs of the cost model, except for the program and the lengths.
#[derive(Serialize, Deserialize)]
pub struct ForecastInputs {
    cluster: Cluster,
    /// The `place` item, as source text.
    place: String,
    models: Vec<ModelInputs>,
    rewards: Vec<RewardTime>,
    limits: PassLimits,
    #[serde(default)]
    longest_rows: LongestRows,
    /// Processes that started the ranks.
    pub tasks: usize,
}

#[derive(Serialize, Deserialize)]
struct ModelInputs {
    shape: ModelShape,
    /// The part of the shape that its JSON omits.
    passes: PassShape,
    dtype: Option<Dtype>,
}

/// The file's contents. The cost model trusts its sizes, so a damaged file is not used.
#[derive(Serialize, Deserialize)]
struct Checksummed {
    json: String,
    checksum: String,
}

impl ForecastInputs {
    /// The inputs from which a forecast was made.
    pub fn of(costs: &Costs, forecast: &Forecast, tasks: usize) -> ForecastInputs {
        let Workload { graph, shapes, rewards, limits, longest_rows, .. } = costs.workload;
        let models = graph.models.iter().zip(shapes);
        ForecastInputs {
            cluster: costs.cluster.clone(),
            place: forecast.place.clone(),
            models: models
                .map(|(model, &shape)| ModelInputs { shape, passes: shape.passes, dtype: model.dtype })
                .collect(),
            rewards: rewards.to_vec(),
            limits,
            longest_rows,
            tasks,
        }
    }

    pub fn write(&self, out: &Path) -> io::Result<()> {
        let json = serde_json::to_string(self)?;
        let stored = Checksummed { checksum: sha256(&json), json };
        disk::put(&out.join(FILE), &serde_json::to_vec(&stored)?)
    }

    /// None if the file is missing or damaged.
    pub fn read(run: &RunDir) -> Option<ForecastInputs> {
        let Checksummed { json, checksum } = serde_json::from_str(&run.read(FILE).ok()?).ok()?;
        if sha256(&json) != checksum {
            return None;
        }
        serde_json::from_str(&json).ok()
    }
}

/// Forecasts an iteration of a run's last launch that has these lengths; none if its inputs or its program cannot be read.
pub fn forecast(run: &RunDir, lengths: &RunLengths) -> Option<Forecast> {
    with_costs(run, ForecastInputs::read(run)?, lengths, |costs, placement| {
        Forecast::new(&Calls::new(costs), placement)
    })
}

/// Calls `estimate` with the cost model and the placement of a run's last launch, at these lengths.
pub fn with_costs<T>(
    run: &RunDir,
    inputs: ForecastInputs,
    lengths: &RunLengths,
    estimate: impl FnOnce(Costs, &Placement) -> T,
) -> Option<T> {
    let ForecastInputs { cluster, place, models, rewards, limits, longest_rows, .. } = inputs;
    let mut graph = run.graph().filter(|graph| graph.models.len() == models.len())?;
    for (model, stored) in graph.models.iter_mut().zip(&models) {
        model.dtype = stored.dtype;
    }
    let shapes = Vec::from_iter(models.iter().map(|model| ModelShape { passes: model.passes, ..model.shape }));

    let request = Request { name: PLAN, text: &place, overrides: &[], load: &|_| None };
    let placement = Placement::of(&graph, &compile_plan(&request, &graph, &Sources::default()).place?).ok()?;
    if placement.ranks != cluster.ranks() || has_errors(&placement.check(&graph, &shapes)) {
        return None;
    }

    let mean = lengths.rollouts.iter().find(|rollout| rollout.is_sound())?.mean();
    let workload = Workload {
        graph: &graph,
        shapes: &shapes,
        dtype: cluster.device.default_dtype(),
        lengths: MeanLengths { prompt: mean.prompt.ceil(), response: Some(mean.response), prefix: 0 },
        longest_rows,
        recorded: &lengths.rollouts,
        rewards: &rewards,
        limits,
    };
    Some(estimate(Costs { workload, cluster: &cluster }, &placement))
}
