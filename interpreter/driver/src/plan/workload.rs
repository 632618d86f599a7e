//! The shapes of a program's models, and the cost model of its calls.

use std::path::Path;

use rlhf_checkpoint::Config;
use rlhf_checkpoint::bitsandbytes::DenseMatrices;
use rlhf_hub::progress::Observer;
use rlhf_hub::{self as hub, Parts};
use rlhf_lang::diag::{Code, Diagnostic, NO_CODE};
use rlhf_lang::graph::{Graph, Model, ModelKind};
use rlhf_lang::source::Span;
use rlhf_plan::estimate::cluster::Cluster;
use rlhf_plan::estimate::cost::Costs;
use rlhf_plan::estimate::simulate::Calls;
use rlhf_plan::estimate::work::{Batch, PassLimits, Work, Workload};
use rlhf_plan::shape::{self, ModelShape};
use rlhf_plan::tower::{PromptImages, TowerShape};

use super::data_profile::DataProfile;
use crate::{Error, Result};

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
        longest_rows: data.longest_rows(graph),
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
