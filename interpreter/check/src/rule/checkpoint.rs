//! D315: checkpoints that are not there, or whose model does not run as the program declares it.

use std::collections::BTreeMap;
use std::path::Path;

use rlhf_base::files;
use rlhf_checkpoint::architecture::classification;
use rlhf_checkpoint::bitsandbytes::DenseMatrices;
use rlhf_checkpoint::{Config, HeadKind};
use rlhf_lang::diag::{Code, Diagnostic, Level};
use rlhf_lang::graph::{Graph, Init, Model, ModelId, ModelKind, Node, NodeKind, ServedModel};
use rlhf_lang::source::Span;

use rlhf_hub::{self as hub, Parts, unloadable};

/// Checks the checkpoints that are on this machine, in a directory or in the cache; the hub is not asked.
pub fn check(graph: &Graph, folder: &Path) -> Vec<Diagnostic> {
    let mut diagnostics = vec![];
    let mut loadable = BTreeMap::new();
    for (id, model) in (0..).map(ModelId).zip(&graph.models) {
        let Some((checkpoint, span)) = model.kind.checkpoint_at() else {
            continue;
        };

        let is_loadable = *loadable.entry(checkpoint).or_insert_with(|| {
            let problem = check_loadable(checkpoint, span, folder);
            diagnostics.extend(problem.clone());
            problem.is_none()
        });
        if is_loadable {
            let refusal = check_declaration(model, checkpoint, span, folder)
                .or_else(|| check_tensors(model, checkpoint, span, folder))
                .or_else(|| check_scalar_head(graph, id, checkpoint, span, folder))
                .or_else(|| check_adapter_tokens(checkpoint, span, folder));
            diagnostics.extend(refusal.or_else(|| super::adapter::check(model, span, folder)));
        }
    }

    diagnostics.extend(graph.dag.order().filter_map(|id| replay_without_experts(graph, graph.dag.node(id), folder)));
    for problem in graph.served_calls().filter_map(|(_, call)| check_servable(&call.model, folder)) {
        if !diagnostics.contains(&problem) {
            diagnostics.push(problem);
        }
    }
    diagnostics
}

/// Whether all models are on this machine, and small enough to load in about the time of a Python import.
pub fn load_quickly(graph: &Graph, folder: &Path) -> bool {
    const MAX_BYTES: u64 = 4 << 30;
    let bytes = |name| {
        let dir = hub::local_config(name, folder).filter(|dir| hub::has_parts(dir, Parts::All))?;
        let files = dir.read_dir().ok()?.flatten().filter_map(|file| file.path().metadata().ok());
        Some(files.map(|file| file.len()).sum::<u64>())
    };
    let total: Option<u64> = graph.models.iter().filter_map(|model| model.kind.checkpoint()).map(bytes).sum();
    total.is_some_and(|total| total <= MAX_BYTES)
}

/// The error for a served model with an adapter, which its server would leave out.
fn check_servable(model: &ServedModel, folder: &Path) -> Option<Diagnostic> {
    let ServedModel { name, checkpoint, engine, .. } = model;
    if hub::adapter(checkpoint, folder).is_none() {
        return unloadable::stray_adapter(checkpoint, &hub::local_config(checkpoint, folder)?, engine.span);
    }

    // A run saves the merged model beside its adapter.
    let merged = checkpoint.trim_end_matches('/').strip_suffix("-adapter");
    let merged =
        merged.filter(|merged| files::find(folder, merged).is_some_and(|dir| hub::has_parts(&dir, Parts::All)));
    let remedy = match merged {
        Some(merged) => format!("name the merged model `{merged}`"),
        None => "merge it into its base, as PEFT's `merge_and_unload()` does, and name the merged model".into(),
    };
    let message = format!("`{checkpoint}` is an adapter, and the server of `{name}` would score with its base alone");
    Some(
        Diagnostic::error(Code::NoCheckpoint, engine.span, message)
            .help(format!("{remedy}; or load it without a server")),
    )
}

fn replay_without_experts(graph: &Graph, node: &Node, folder: &Path) -> Option<Diagnostic> {
    let NodeKind::Generate { model, sampling, .. } = &node.kind else {
        return None;
    };
    if !sampling.replay_routing {
        return None;
    }
    let checkpoint = graph.head(*model).checkpoint()?;
    let config = Config::load(&hub::local_config(checkpoint, folder)?).ok()?;

    config.routing.is_none().then(|| {
        let message = format!("`{}` has `replay_routing: true`, and `{checkpoint}` has no experts", node.name);
        Diagnostic::error(Code::NoCheckpoint, node.span, message)
            .help("routing replay is for an MoE: leave the option out")
    })
}

fn check_loadable(checkpoint: &str, span: Span, folder: &Path) -> Option<Diagnostic> {
    if let Some(dir) = hub::adapter(checkpoint, folder) {
        return match hub::adapter_base(&dir, folder) {
            Ok(base) => check_loadable(&base, span, folder).map(|problem| unloadable::of_base(problem, &dir)),
            Err(error) => Some(unloadable::diagnostic(error, span)),
        };
    }

    // An unsupported model is reported before missing files, since supplying the files would not help.
    let refusal = hub::local_config(checkpoint, folder).and_then(|dir| {
        unloadable::refusal(checkpoint, &dir, span).or_else(|| unloadable::stray_adapter(checkpoint, &dir, span))
    });
    if refusal.is_some() {
        return refusal;
    }

    let mut missing = *hub::local_path(checkpoint, span, folder, Parts::Shape).err()?;
    // A tokenizer is enough for a check. The run reports the other missing files.
    if hub::local_tokenizer(checkpoint, folder).is_some() {
        return None;
    }

    missing.code = Code::NoCheckpoint.into();
    // This is only a warning, because another run may write the checkpoint before this one starts.
    missing.level = Level::Warning;
    Some(missing)
}

/// The error for an NF4 checkpoint whose scales do not fit its codes, or for an adapter that does not fit its base.
fn check_tensors(model: &Model, checkpoint: &str, span: Span, folder: &Path) -> Option<Diagnostic> {
    let dir = hub::local_config(checkpoint, folder).filter(|_| model.init == Init::Checkpoint)?;
    let config = Config::load(&dir).ok()?;
    let outcome =
        DenseMatrices::of(&dir, &config).and_then(|_| super::adapter::check_fit(model, &dir, &config, folder));
    Some(unloadable::diagnostic(outcome.err()?, span))
}

/// The error for an adapter whose tokenizer cannot be read, and has other tokens than that of its base.
fn check_adapter_tokens(checkpoint: &str, span: Span, folder: &Path) -> Option<Diagnostic> {
    let adapter = hub::adapter(checkpoint, folder)?;
    let base = hub::local_tokenizer(checkpoint, folder).filter(|dir| *dir != adapter)?;
    let error = rlhf_text::adapter::check_tokens(&adapter, &base).err()?;
    Some(Diagnostic::error(Code::NoCheckpoint, span, error.message).help(error.help.unwrap_or_default()))
}

/// The error for a model that is read, and whose scalar head would be random since nothing trains it.
fn check_scalar_head(graph: &Graph, id: ModelId, checkpoint: &str, span: Span, folder: &Path) -> Option<Diagnostic> {
    let model = graph.model(id);
    let is_copy = |other: ModelId| matches!(graph.model(other).kind, ModelKind::Frozen(origin) if origin == id);
    let mut read = graph.kinds().flat_map(NodeKind::forwards).map(|forward| forward.model);
    let is_read = read.any(|other| (other == id || is_copy(other)) && !graph.changes(other));
    if !matches!(model.kind, ModelKind::Scalar { .. })
        || model.init == Init::Random
        || graph.is_written_as_trained(id)
        || !is_read
    {
        return None;
    }

    let config = Config::load(&hub::local_config(checkpoint, folder)?).ok()?;
    if config.head == HeadKind::Scalar || super::adapter::may_have_scalar_head(checkpoint, &config, folder) {
        return None;
    }
    let message = format!("`{checkpoint}` has no scalar head, so its scores would be random");
    let help = format!(
        "name a {} with one label, such as `rlhf run reward` trains; a head in a file of its own is not read. To prompt a \
         language model for scores, use `score=llm_judge`",
        classification(config.family)
    );
    Some(Diagnostic::error(Code::NoCheckpoint, span, message).help(help))
}

/// The error for a model that asks for a part that its checkpoint does not have.
fn check_declaration(model: &Model, checkpoint: &str, span: Span, folder: &Path) -> Option<Diagnostic> {
    let config = Config::load(&hub::local_config(checkpoint, folder)?).ok()?;
    let reads_language_head = matches!(model.kind, ModelKind::Causal { .. }) && model.init == Init::Checkpoint;
    if let Err(error) = super::adapter::check_options(model, &config, folder) {
        return Some(Diagnostic::error(Code::NoCheckpoint, span, error.message).help(error.help.unwrap_or_default()));
    }

    let (message, help) = if reads_language_head && config.head == HeadKind::Scalar {
        let class = classification(config.family);
        (format!("`{checkpoint}` is a {class}, without a language-model head"), "load it with `scalar(…)`")
    } else {
        let weight = model.balance.filter(|weight| *weight > 0.0 && config.routing.is_none())?;
        (
            format!("`{}` has `balance: {weight}`, and `{checkpoint}` has no experts", model.name),
            "the load-balancing loss is for an MoE: leave the option out, or make it 0",
        )
    };
    Some(Diagnostic::error(Code::NoCheckpoint, span, message).help(help))
}
