//! The setting `hidden_size`, which scales default learning rates. The compiler reads no files, so the driver supplies it.

use std::path::Path;

use rlhf_checkpoint::config::Config;
use rlhf_hub::HubModel;
use rlhf_hub::progress::Observer;
use rlhf_lang::graph::Graph;
use rlhf_lang::source::FileId;

use crate::Program;

const SETTING: &str = "hidden_size";

/// Returns the override `hidden_size=N`, as name and value, if the first trained model is wider than the setting's
/// default. A run stores it like any override, and so resumes with the same learning rate.
pub fn setting(graph: &Graph, folder: &Path) -> Option<(String, String)> {
    let default = default_width(graph)?;
    let width = Config::load(&rlhf_hub::local_config(trained_checkpoint(graph)?, folder)?).ok()?.hidden;
    (width as f64 > default).then(|| (SETTING.into(), width.to_string()))
}

/// Downloads the `config.json` that [`setting`] reads. Without it, the first run on a machine would get another
/// learning rate than later runs, which find the file in the cache. Returns `None` if the file is not needed, or a
/// download failed.
pub fn fetch_config(program: &Program, observer: &dyn Observer) -> Option<()> {
    let graph = program.compile().graph.filter(|graph| default_width(graph).is_some())?;
    if rlhf_hub::local_config(trained_checkpoint(&graph)?, &program.folder).is_some() {
        return Some(());
    }
    // The run's own checks report a model that is unavailable.
    HubModel::all(&graph, &program.folder).iter().try_for_each(|model| model.preview(observer).ok())
}

/// Returns the setting's default; `None` if it is unused or overridden, or the program declares its own param of that name.
fn default_width(graph: &Graph) -> Option<f64> {
    let param = graph.params.iter().find(|param| param.name == SETTING)?;
    let is_declared_by_program = param.span.file == FileId(0);
    if param.overridden || is_declared_by_program {
        return None;
    }
    param.value.number()
}

fn trained_checkpoint(graph: &Graph) -> Option<&str> {
    graph.models.iter().find(|model| model.optim.is_some())?.kind.checkpoint()
}
