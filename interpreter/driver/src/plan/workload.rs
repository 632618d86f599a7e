//! Inputs of the cost model: model shapes, sequence lengths and reward times.

use std::path::Path;

use rlhf_check::Scripts;
use rlhf_checkpoint::Config;
use rlhf_checkpoint::bitsandbytes::DenseMatrices;
use rlhf_hub::progress::Observer;
use rlhf_hub::{self as hub, Parts};
use rlhf_lang::diag::{Code, Diagnostic, NO_CODE};
use rlhf_lang::graph::{AxisSize, Graph, Model, ModelKind};
use rlhf_lang::source::Span;
use rlhf_plan::estimate::cluster::Cluster;
use rlhf_plan::estimate::cost::Costs;
use rlhf_plan::estimate::lengths::RolloutLengths;
use rlhf_plan::estimate::search::{SearchBudget, search};
use rlhf_plan::estimate::simulate::Calls;
use rlhf_plan::estimate::work::{Batch, MeanLengths, PassLimits, RewardTime, Work, Workload};
use rlhf_plan::placement::Placement;
use rlhf_plan::shape::{self, ModelShape};
use rlhf_plan::tower::{PromptImages, TowerShape};

use super::PlanOptions;
use super::allocation::Allocation;
use super::like::{self, KnownLengths};
use crate::{Error, Result};

/// Prompt length in tokens if the data does not give one.
const DEFAULT_PROMPT_TOKENS: f64 = 128.0;
/// Tokens of an image if neither the data nor `image_tokens:` gives them.
const IMAGE_TOKENS: usize = 1024;

/// Computes one value for each model, in the graph's order.
///
/// `compute` receives the values so far, the model, its checkpoint's name and the span of that name. It is not called
/// for a `frozen(…)` copy, which gets the value of the model that it copies.
pub fn per_model<T: Clone, E>(
    graph: &Graph,
    compute: impl Fn(&[T], &Model, &str, Span) -> Result<T, E>,
) -> Result<Vec<T>, E> {
    let mut values: Vec<T> = vec![];
    for model in &graph.models {
        if let Some((checkpoint, span)) = model.kind.checkpoint_at() {
            values.push(compute(&values, model, checkpoint, span)?);
        } else if let ModelKind::Frozen(origin) = model.kind {
            // A frozen model is declared after its origin.
            values.push(values[origin.0 as usize].clone());
        }
    }
    Ok(values)
}

/// Returns the shapes and configurations of all models. Only each `config.json` is needed, and no weights are downloaded.
pub fn models(graph: &Graph, folder: &Path, observer: &dyn Observer) -> Result<(Vec<ModelShape>, Vec<Config>)> {
    let pairs = per_model(graph, |earlier: &[(ModelShape, Config)], model, checkpoint, span| {
        let resolve = |name| hub::resolve(name, span, folder, Parts::Config, observer);
        let resolved = resolve(checkpoint);
        if resolved.is_ok() || !checkpoint.starts_with("runs/") {
            let dir = resolved?;
            return Ok((declared_shape(&dir, graph, model, folder)?, read(&dir, span)?.1));
        }

        // The checkpoint of a future run, such as PPO's reward model, is planned with another model's size.
        let (stand_in, stand_in_name) = match (earlier.first(), hub::DEFAULT_MODEL) {
            (Some(first), _) => (first.clone(), graph.models[0].name.as_str()),
            (None, default) => (read(&resolve(default)?, span)?, default),
        };
        observer.message(&format!(
            "`{checkpoint}` does not exist yet: `{}` is planned with the size of `{stand_in_name}`",
            model.name
        ));
        Ok(stand_in)
    });
    pairs.map(|pairs| pairs.into_iter().unzip())
}

/// Converts the option `no_scripts`.
pub fn scripts(no_scripts: bool) -> Scripts {
    if no_scripts { Scripts::LeaveOut } else { Scripts::Run }
}

/// Workload statistics measured on a program's data.
#[derive(Clone, Debug)]
pub struct DataProfile {
    /// Mean prompt and response lengths.
    pub lengths: MeanLengths,
    /// The lengths of a run's rollouts.
    recorded: Vec<RolloutLengths>,
    /// The time of each reward.
    rewards: Vec<RewardTime>,
}

impl DataProfile {
    /// Measures the first rows, unless the `prompt` length is given. Rewards without a cached timing run if `scripts` allows.
    pub fn of(graph: &Graph, folder: &Path, prompt: Option<u32>, scripts: Scripts) -> DataProfile {
        let measured = || rlhf_check::prompt_tokens(graph, folder);
        DataProfile {
            lengths: MeanLengths {
                prompt: prompt.map(f64::from).or_else(measured).unwrap_or(DEFAULT_PROMPT_TOKENS),
                response: None,
            },
            recorded: vec![],
            rewards: rlhf_check::reward_seconds(graph, folder, scripts),
        }
    }

    /// Builds the profile for `rlhf run --plan auto`. The lengths that a resumed run has `recorded` take precedence
    /// over the data's.
    pub(super) fn for_run(
        graph: &Graph,
        folder: &Path,
        allocation: &Allocation,
        recorded: KnownLengths,
    ) -> DataProfile {
        let prompt =
            recorded.prompt.or_else(|| rlhf_check::prompt_tokens(graph, folder)).unwrap_or(DEFAULT_PROMPT_TOKENS);
        let rewards = reward_times_for_search(graph, allocation.tasks, || {
            rlhf_check::reward_seconds(graph, folder, Scripts::Run)
        });
        DataProfile {
            lengths: MeanLengths { prompt, response: recorded.response },
            recorded: recorded.rollouts,
            rewards,
        }
    }

    /// Measures like [`DataProfile::of`], but lengths in the options take precedence.
    pub fn with_options(graph: &Graph, folder: &Path, options: &PlanOptions) -> Result<DataProfile> {
        let limits = graph.rollouts.iter().map(|r| graph.axis(r.tokens).size);
        let longest = limits.filter_map(|size| match size {
            AxisSize::Ragged(n) => Some(n),
            _ => None,
        });
        if let (Some(requested), Some(longest)) = (options.response_tokens, longest.max())
            && requested as usize > longest
        {
            return Err(Error::usage(
                format!("`--response-tokens {requested}`, and no response of `{}` has more than {longest}", graph.name),
                "the limit is in the program: `[T: ..max]`",
            ));
        }

        let scripts = scripts(options.no_scripts);
        let run = options.like.as_deref().map(|run| like::read(run, &options.observer));
        let run = run.transpose()?.unwrap_or_default();
        let prompt = options.prompt_tokens.or(run.prompt.map(|mean| mean.ceil() as u32));

        let mut data = DataProfile::of(graph, folder, prompt, scripts);
        data.lengths.response = options.response_tokens.map(f64::from).or(run.response);
        if options.response_tokens.is_none() {
            data.recorded = run.rollouts;
        }
        if let Some(tokens) = options.prompt_tokens {
            data.recorded.iter_mut().for_each(|rollout| rollout.prompts.fill(tokens));
        }
        Ok(data)
    }
}

/// Searches for the fastest placement on a cluster.
pub fn best_placement(calls: &Calls) -> Placement {
    // If nothing fits, the run's memory check reports that for the fallback placement.
    let fallback = |_| Placement::widest(calls.costs.workload.graph, calls.costs.cluster.ranks());
    search(calls, &[], &SearchBudget::default()).map_or_else(fallback, |found| found.placement)
}

/// Reports M119 if the given or mean lengths exceed a model's context.
pub fn check_context_length(calls: &Calls) -> Vec<Diagnostic> {
    let Workload { graph, shapes, .. } = calls.costs.workload;
    let warnings = calls.all().iter().filter_map(|call| {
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
            Diagnostic::warning(Code::ContextOverflow, graph.dag.node(call.node).span, message)
                .help("`--prompt-tokens` and `--response-tokens` set these lengths")
        })
    });
    warnings.collect()
}

/// Builds the cost model of a program's calls on a cluster.
pub fn calls<'g>(graph: &'g Graph, shapes: &'g [ModelShape], data: &'g DataProfile, cluster: &'g Cluster) -> Calls<'g> {
    let limits = PassLimits::of(graph);
    let workload = Workload {
        graph,
        shapes,
        dtype: cluster.device.default_dtype(),
        lengths: data.lengths,
        recorded: &data.recorded,
        rewards: &data.rewards,
        limits: match std::env::var("RLHF_TEST_SIZES").as_deref() {
            Ok("small") => limits.small(),
            _ => limits,
        },
    };
    Calls::new(Costs { workload, cluster })
}

/// Returns a model's shape with the program's options applied. `dir` has its `config.json`.
pub fn declared_shape(dir: &Path, graph: &Graph, model: &Model, folder: &Path) -> Result<ModelShape> {
    let (shape, config) = read(dir, model.span)?;
    let mut shape = shape.declared(model);
    let dense = DenseMatrices::of(dir, &config).map_err(|error| hub::unloadable::diagnostic(error, model.span))?;
    shape.passes.dense_parameters = dense.elements;
    shape.passes.dense_expert_parameters = dense.expert_elements;

    // The cost of a vision tower depends on the prompts' images. If the data does not tell, assume one image per
    // prompt.
    shape.passes.tower = config.tower.ok().and_then(|tower| {
        let assumed = model.image_tokens.or(graph.declares_images().then_some(IMAGE_TOKENS));
        let images = rlhf_check::prompt_images(graph, folder).or_else(|| PromptImages::of(&[assumed? as u64], 1))?;
        Some(TowerShape::new(&tower, images))
    });
    let is_adapter = |name| hub::adapter(name, folder).is_some();
    shape.passes.starts_from_adapter = model.kind.checkpoint().is_some_and(is_adapter);
    Ok(shape)
}

/// Reads a checkpoint's `config.json`.
fn read(dir: &Path, span: Span) -> Result<(ModelShape, Config)> {
    let path = dir.join("config.json");
    let invalid = |reason: String| {
        let message = format!("{}: {reason}", path.display());
        let error = Diagnostic::error(NO_CODE, span, message);
        Error::from(error.help("without `architectures` and `model_type`, its sizes are read as Llama's"))
    };

    let text = std::fs::read_to_string(&path).map_err(|e| invalid(e.to_string()))?;
    let config = serde_json::from_str(&text).map_err(|e| invalid(e.to_string()))?;
    let config = shape::config(&config).map_err(invalid)?;
    Ok((ModelShape::of(&config).map_err(invalid)?, config))
}

/// Returns the rewards' times for the plan search of a run with `tasks` processes.
///
/// Each process searches by itself, and all must find the same plan. Measured times would differ between them, so
/// `timed` is called only if there is one process; several use default times.
pub(super) fn reward_times_for_search(
    graph: &Graph,
    tasks: usize,
    timed: impl FnOnce() -> Vec<RewardTime>,
) -> Vec<RewardTime> {
    if tasks > 1 { vec![RewardTime::default(); graph.rewards.len()] } else { timed() }
}
