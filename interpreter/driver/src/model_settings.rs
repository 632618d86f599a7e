//! The settings that follow from a model's files: `hidden_size`, which scales default learning rates, and `bits`. The compiler reads no
//! files, so the driver supplies them.

use std::path::Path;

use rlhf_checkpoint::bitsandbytes;
use rlhf_checkpoint::config::Config;
use rlhf_checkpoint::continuation::Continuation;
use rlhf_hub::HubModel;
use rlhf_hub::progress::Observer;
use rlhf_lang::graph::{Graph, Init, Lora, Model};
use rlhf_lang::source::FileId;

use crate::Program;

const WIDTH: &str = "hidden_size";
const BITS: &str = "bits";

/// Returns the overrides of these settings, as names and values. A run stores them like any override, and so resumes with them.
pub fn overrides(graph: &Graph, folder: &Path) -> impl Iterator<Item = (String, String)> + use<> {
    let values = [(WIDTH, width(graph, folder)), (BITS, bits(graph, folder))];
    values.into_iter().filter_map(|(name, value)| Some((name.into(), value?.to_string())))
}

/// Downloads the `config.json` that [`overrides`] reads. Without it, the first run on a machine would get other settings than later
/// runs, which find the file in the cache. Returns `None` if the file is not needed, or a download failed.
pub fn fetch_config(program: &Program, observer: &dyn Observer) -> Option<()> {
    let graph =
        program.compile().graph.filter(|graph| default_of(graph, WIDTH).or(default_of(graph, BITS)).is_some())?;
    if rlhf_hub::local_config(trained_checkpoint(&graph)?, &program.folder).is_some() {
        return Some(());
    }
    // The run's own checks report a model that is unavailable.
    HubModel::all(&graph, &program.folder).iter().try_for_each(|model| model.preview(observer).ok())
}

/// The width of the first trained model, if it exceeds the setting's default.
fn width(graph: &Graph, folder: &Path) -> Option<usize> {
    let default = default_of(graph, WIDTH)?;
    let width = Config::load(&rlhf_hub::local_config(trained_checkpoint(graph)?, folder)?).ok()?.hidden;
    (width as f64 > default).then_some(width)
}

/// 4, if that changes no weight of any model with `lora:`.
fn bits(graph: &Graph, folder: &Path) -> Option<usize> {
    default_of(graph, BITS)?;
    let mut adapted = graph.models.iter().filter_map(|model| Some((model, model.lora.as_ref()?))).peekable();
    adapted.peek()?;
    adapted.all(|(model, lora)| has_nf4_base(model, lora, folder)).then_some(4)
}

/// Whether a model's checkpoint is in NF4, and no adapter is merged into it.
fn has_nf4_base(model: &Model, lora: &Lora, folder: &Path) -> bool {
    let Some(checkpoint) = model.kind.checkpoint().filter(|_| model.init == Init::Checkpoint) else { return false };
    let is_continued = |dir: &Path| Continuation::of(dir, lora.rank, &lora.targets) == Ok(Continuation::Continued);
    rlhf_hub::local_config(checkpoint, folder).is_some_and(|dir| bitsandbytes::is_nf4(&dir))
        && rlhf_hub::adapter(checkpoint, folder).as_deref().is_none_or(is_continued)
}

/// Returns a setting's default; `None` if it is unused or overridden, or the program declares its own param of that name.
fn default_of(graph: &Graph, setting: &str) -> Option<f64> {
    let param = graph.params.iter().find(|param| param.name == setting)?;
    let is_declared_by_program = param.span.file == FileId(0);
    if param.overridden || is_declared_by_program {
        return None;
    }
    param.value.number()
}

fn trained_checkpoint(graph: &Graph) -> Option<&str> {
    graph.models.iter().find(|model| model.optim.is_some())?.kind.checkpoint()
}
