//! Inputs of the cost model: model shapes, sequence lengths and reward times.

use std::collections::BTreeMap;
use std::path::Path;

use rlhf_check::Scripts;
use rlhf_hub::progress::Observer;
use rlhf_hub::{self as hub, Parts};
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::{AxisSize, Graph, Model, ModelKind};
use rlhf_lang::source::Span;
use rlhf_plan::estimate::cluster::Cluster;
use rlhf_plan::estimate::cost::Costs;
use rlhf_plan::estimate::forecast::Forecast;
use rlhf_plan::estimate::search::{SearchBudget, search};
use rlhf_plan::estimate::simulate::Calls;
use rlhf_plan::estimate::work::{Batch, MeanLengths, PassLimits, Work, Workload};
use rlhf_plan::kv_cache::CacheBudget;
use rlhf_plan::placement::Placement;
use rlhf_plan::shape::ModelShape;

use super::{PlanOptions, dtypes};
use crate::{Error, Result};

/// Prompt length in tokens if the data does not give one.
const PROMPT: f64 = 128.0;

/// Returns the shapes of all models. Only each `config.json` is needed, and no weights are downloaded.
pub fn shapes(graph: &Graph, folder: &Path, observer: &dyn Observer) -> Result<Vec<ModelShape>> {
    let mut shapes: Vec<ModelShape> = vec![];
    for model in &graph.models {
        let shape = match &model.kind {
            ModelKind::Causal { checkpoint, span }
            | ModelKind::Scalar {
                checkpoint, span, ..
            } => {
                let found = hub::resolve(checkpoint, *span, folder, Parts::Config, observer);
                match found {
                    Ok(directory) => declared(&directory, model, folder)?,
                    // PPO is planned before its reward model is trained.
                    Err(_) if checkpoint.starts_with("runs/") => {
                        let (shape, like) = match shapes.first() {
                            Some(first) => (*first, graph.models[0].name.as_str()),
                            None => {
                                let own = Parts::Config;
                                let usual =
                                    hub::resolve(hub::DEFAULT_MODEL, *span, folder, own, observer);
                                let usual = usual?;
                                (shape(&usual, *span)?, hub::DEFAULT_MODEL)
                            }
                        };
                        observer.message(&format!(
                            "`{checkpoint}` is not there yet: `{}` is planned as large as `{like}`",
                            model.name
                        ));
                        shape
                    }
                    Err(d) => return Err(d.into()),
                }
            }
            // A frozen model is declared after its origin.
            ModelKind::Frozen(origin) => shapes[origin.0 as usize],
        };
        shapes.push(shape);
    }
    Ok(shapes)
}

/// Converts the option `no_scripts`.
pub fn scripts(no_scripts: bool) -> Scripts {
    if no_scripts {
        Scripts::LeaveOut
    } else {
        Scripts::Run
    }
}

/// Workload statistics measured on a program's data.
#[derive(Clone, Debug)]
pub struct DataProfile {
    /// Mean prompt and response lengths.
    pub lengths: MeanLengths,
    /// Seconds per response of each reward.
    rewards: Vec<f64>,
}

impl DataProfile {
    /// Measures the first rows. Rewards without a cached timing are run if `scripts` allows.
    pub fn of(graph: &Graph, folder: &Path, scripts: Scripts) -> DataProfile {
        DataProfile::with_prompts(graph, folder, None, scripts)
    }

    /// Measures like [`DataProfile::of`], but lengths in the options take precedence.
    pub fn with_options(
        graph: &Graph,
        folder: &Path,
        options: &PlanOptions,
    ) -> Result<DataProfile> {
        let limits = graph.rollouts.iter().map(|r| graph.axis(r.tokens).size);
        let longest = limits.filter_map(|size| match size {
            AxisSize::Ragged(n) => Some(n),
            _ => None,
        });
        if let (Some(said), Some(longest)) = (options.response_tokens, longest.max())
            && said as usize > longest
        {
            return Err(Error::usage(
                format!(
                    "`--response-tokens {said}`, and no response of `{}` has more than {longest}",
                    graph.name
                ),
                "the limit is in the program: `[T: ..max]`",
            ));
        }
        let scripts = scripts(options.no_scripts);
        let mut expected = DataProfile::with_prompts(graph, folder, options.prompt_tokens, scripts);
        expected.lengths.response = options.response_tokens.map(f64::from);
        Ok(expected)
    }

    fn with_prompts(
        graph: &Graph,
        folder: &Path,
        prompt: Option<u32>,
        scripts: Scripts,
    ) -> DataProfile {
        let prompt = match prompt {
            Some(said) => Some(f64::from(said)),
            None => rlhf_check::prompt_tokens(graph, folder),
        };
        DataProfile {
            lengths: MeanLengths {
                prompt: prompt.unwrap_or(PROMPT),
                response: None,
            },
            rewards: rlhf_check::reward_seconds(graph, folder, scripts),
        }
    }
}

/// The sizes that a run chooses from the free memory, and the forecast with them.
pub struct Sizing {
    pub forecast: Forecast,
    /// Tokens of a micro-batch in training.
    pub pass_tokens: usize,
    /// Tokens above which a training pass uses activation checkpointing.
    pub recompute_above: Option<usize>,
    /// Capacity of the KV cache of each `generate` call, by node.
    pub kv_caches: BTreeMap<u32, CacheBudget>,
}

/// Computes a placement's forecast and memory sizes for `free` bytes per device, if known. `pass_tokens` chooses the micro-batch
/// size.
pub fn sizing(
    graph: &Graph,
    shapes: &[ModelShape],
    folder: &Path,
    placement: &Placement,
    (cluster, free): (&Cluster, Option<u64>),
    pass_tokens: impl FnOnce(&Calls) -> usize,
) -> Sizing {
    // A run does not wait for its rewards to be timed.
    let expected = DataProfile::of(graph, folder, Scripts::LeaveOut);
    let mut available = cluster.clone();
    available.device.memory = free.unwrap_or(cluster.device.memory);
    let calls = calls(graph, shapes, &expected, &available);
    let (mut costs, pass_tokens) = (calls.costs, pass_tokens(&calls));
    costs.workload.limits.training = pass_tokens as f64;
    let calls = Calls::new(costs);
    Sizing {
        forecast: Forecast {
            device_memory: cluster.device.memory,
            ..Forecast::new(&calls, placement)
        },
        pass_tokens,
        recompute_above: free.map(|free| calls.recompute_above(placement, free)),
        kv_caches: calls.memory_of(placement).caches,
    }
}

/// Searches for the fastest placement on a cluster.
pub fn best(
    graph: &Graph,
    folder: &Path,
    cluster: &Cluster,
    observer: &dyn Observer,
) -> Result<Placement> {
    let shapes = shapes(graph, folder, observer)?;
    let expected = DataProfile::of(graph, folder, Scripts::Run);
    let calls = calls(graph, &shapes, &expected, cluster);
    let found = search(&calls, &[], &SearchBudget::default());
    // If nothing fits, the run's memory check reports that for the fallback placement.
    Ok(found.map_or_else(
        |_| Placement::widest(graph, cluster.ranks()),
        |found| found.placement,
    ))
}

/// Reports M119 if the given or mean lengths exceed a model's context.
pub fn too_long(calls: &Calls) -> Vec<Diagnostic> {
    let Workload { graph, shapes, .. } = calls.costs.workload;
    let long = calls.all().iter().filter_map(|call| {
        let (Work::Generate(batch), Some(model)) = (call.work, call.model) else {
            return None;
        };
        let Batch { prompt, response, .. } = batch;
        let positions = shapes[model.0 as usize].positions;
        (prompt + response > positions as f64).then(|| {
            let message = format!(
                "prompts of {prompt:.0} tokens and responses of {response:.0} exceed `{}`'s {positions} positions",
                graph.model(model).name
            );
            Diagnostic::warning("M119", graph.dag.node(call.node).span, message)
                .help("`--prompt-tokens` and `--response-tokens` say how long they are")
        })
    });
    long.collect()
}

/// Builds the cost model of a program's calls on a cluster.
pub fn calls<'g>(
    graph: &'g Graph,
    shapes: &'g [ModelShape],
    expected: &'g DataProfile,
    cluster: &'g Cluster,
) -> Calls<'g> {
    let workload = Workload {
        graph,
        shapes,
        dtype: dtypes::planned(cluster),
        lengths: expected.lengths,
        rewards: &expected.rewards,
        limits: PassLimits::of(graph),
    };
    Calls::new(Costs { workload, cluster })
}

/// Returns a model's shape with the program's options applied. `dir` has its `config.json`.
pub fn declared(dir: &Path, model: &Model, folder: &Path) -> Result<ModelShape> {
    let mut shape = shape(dir, model.span)?.declared(model);
    let adapter = model
        .kind
        .checkpoint()
        .and_then(|name| hub::adapter(name, folder));
    shape.passes.starts_from_adapter = adapter.is_some();
    Ok(shape)
}

/// Reads a shape from a checkpoint's `config.json`.
fn shape(dir: &Path, span: Span) -> Result<ModelShape> {
    let path = dir.join("config.json");
    let wrong = |what: String| {
        let message = format!("{}: {what}", path.display());
        let d = Diagnostic::error("", span, message);
        Error::from(
            d.help("without `architectures` and `model_type`, its sizes are read as Llama's"),
        )
    };
    let text = std::fs::read_to_string(&path).map_err(|e| wrong(e.to_string()))?;
    let config = serde_json::from_str(&text).map_err(|e| wrong(e.to_string()))?;
    ModelShape::from_config(&config).map_err(wrong)
}
