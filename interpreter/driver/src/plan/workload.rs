//! Inputs of the cost model: model shapes, sequence lengths and reward times.

use std::path::Path;

use rlhf_check::Scripts;
use rlhf_checkpoint::Config;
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
const PROMPT: f64 = 128.0;
/// Tokens of an image if neither the data nor `image_tokens:` gives them.
const IMAGE_TOKENS: usize = 1024;

/// Computes a value for each model from the earlier models' values and its checkpoint. A frozen model gets its origin's.
pub fn per_model<T: Clone, E>(
    graph: &Graph,
    of: impl Fn(&[T], &Model, &str, Span) -> Result<T, E>,
) -> Result<Vec<T>, E> {
    let mut all: Vec<T> = vec![];
    for model in &graph.models {
        if let Some((checkpoint, span)) = model.kind.checkpoint_at() {
            all.push(of(&all, model, checkpoint, span)?);
        } else if let ModelKind::Frozen(origin) = model.kind {
            // A frozen model is declared after its origin.
            all.push(all[origin.0 as usize].clone());
        }
    }
    Ok(all)
}

/// Returns the shapes and configurations of all models. Only each `config.json` is needed, and no weights are downloaded.
pub fn models(graph: &Graph, folder: &Path, observer: &dyn Observer) -> Result<(Vec<ModelShape>, Vec<Config>)> {
    let all = per_model(graph, |earlier: &[(ModelShape, Config)], model, checkpoint, span| {
        let resolve = |name| hub::resolve(name, span, folder, Parts::Config, observer);
        let found = resolve(checkpoint);
        if found.is_ok() || !checkpoint.starts_with("runs/") {
            let dir = found?;
            return Ok((declared(&dir, graph, model, folder)?, read(&dir, span)?.1));
        }
        // PPO is planned before its reward model is trained.
        let (known, like) = match (earlier.first(), hub::DEFAULT_MODEL) {
            (Some(first), _) => (first.clone(), graph.models[0].name.as_str()),
            (None, default) => (read(&resolve(default)?, span)?, default),
        };
        observer.message(&format!(
            "`{checkpoint}` does not exist yet: `{}` is planned with the size of `{like}`",
            model.name
        ));
        Ok(known)
    });
    all.map(|all| all.into_iter().unzip())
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
            lengths: MeanLengths { prompt: prompt.map(f64::from).or_else(measured).unwrap_or(PROMPT), response: None },
            recorded: vec![],
            rewards: rlhf_check::reward_seconds(graph, folder, scripts),
        }
    }

    /// Measures for the search of a run, which may have `recorded` lengths.
    pub(super) fn for_run(
        graph: &Graph,
        folder: &Path,
        allocation: &Allocation,
        recorded: KnownLengths,
    ) -> DataProfile {
        let prompt = recorded.prompt.or_else(|| rlhf_check::prompt_tokens(graph, folder)).unwrap_or(PROMPT);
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
        if let (Some(said), Some(longest)) = (options.response_tokens, longest.max())
            && said as usize > longest
        {
            return Err(Error::usage(
                format!("`--response-tokens {said}`, and no response of `{}` has more than {longest}", graph.name),
                "the limit is in the program: `[T: ..max]`",
            ));
        }
        let scripts = scripts(options.no_scripts);
        let run = options.like.as_deref().map(|run| like::read(run, &options.observer));
        let run = run.transpose()?.unwrap_or_default();
        let prompt = options.prompt_tokens.or(run.prompt.map(|mean| mean.ceil() as u32));
        let mut expected = DataProfile::of(graph, folder, prompt, scripts);
        expected.lengths.response = options.response_tokens.map(f64::from).or(run.response);
        if options.response_tokens.is_none() {
            expected.recorded = run.rollouts;
        }
        if let Some(tokens) = options.prompt_tokens {
            expected.recorded.iter_mut().for_each(|rollout| rollout.prompts.fill(tokens));
        }
        Ok(expected)
    }
}

/// Searches for the fastest placement on a cluster.
pub fn best(calls: &Calls) -> Placement {
    // If nothing fits, the run's memory check reports that for the fallback placement.
    let fallback = |_| Placement::widest(calls.costs.workload.graph, calls.costs.cluster.ranks());
    search(calls, &[], &SearchBudget::default()).map_or_else(fallback, |found| found.placement)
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
            Diagnostic::warning(Code::ContextOverflow, graph.dag.node(call.node).span, message)
                .help("`--prompt-tokens` and `--response-tokens` set these lengths")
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
    let limits = PassLimits::of(graph);
    let workload = Workload {
        graph,
        shapes,
        dtype: cluster.device.default_dtype(),
        lengths: expected.lengths,
        recorded: &expected.recorded,
        rewards: &expected.rewards,
        limits: match std::env::var("RLHF_TEST_SIZES").as_deref() {
            Ok("small") => limits.small(),
            _ => limits,
        },
    };
    Calls::new(Costs { workload, cluster })
}

/// Returns a model's shape with the program's options applied. `dir` has its `config.json`.
pub fn declared(dir: &Path, graph: &Graph, model: &Model, folder: &Path) -> Result<ModelShape> {
    let (shape, config) = read(dir, model.span)?;
    let mut shape = shape.declared(model);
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
    let wrong = |what: String| {
        let message = format!("{}: {what}", path.display());
        let d = Diagnostic::error(NO_CODE, span, message);
        Error::from(d.help("without `architectures` and `model_type`, its sizes are read as Llama's"))
    };
    let text = std::fs::read_to_string(&path).map_err(|e| wrong(e.to_string()))?;
    let config = serde_json::from_str(&text).map_err(|e| wrong(e.to_string()))?;
    let config = shape::config(&config).map_err(wrong)?;
    Ok((ModelShape::of(&config).map_err(wrong)?, config))
}

/// The rewards' times in the search of a run with so many processes. Each process searches by itself and must find the same plan,
/// so only a single one may use its own timings.
pub(super) fn reward_times_for_search(
    graph: &Graph,
    tasks: usize,
    timed: impl FnOnce() -> Vec<RewardTime>,
) -> Vec<RewardTime> {
    if tasks > 1 { vec![RewardTime::default(); graph.rewards.len()] } else { timed() }
}
