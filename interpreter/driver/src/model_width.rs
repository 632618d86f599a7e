//! The setting `hidden_size`, which scales default learning rates. The compiler reads no files, so the driver supplies it.

use std::path::Path;

use rlhf_checkpoint::config::Config;
use rlhf_hub::HubModel;
use rlhf_hub::progress::Observer;
use rlhf_lang::graph::Graph;
use rlhf_lang::source::FileId;

use crate::Program;

const SETTING: &str = "hidden_size";

/// The override for a trained model that is wider than the default. A run stores it, and so resumes with the same rate.
pub fn setting(graph: &Graph, folder: &Path) -> Option<(String, String)> {
    let default = default_width(graph)?;
    let width = Config::load(&rlhf_hub::local_config(trained_checkpoint(graph)?, folder)?).ok()?.hidden;
    (width as f64 > default).then(|| (SETTING.into(), width.to_string()))
}

/// Downloads the configuration that [`setting`] reads, so that a first run has the rate of later ones.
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
    param.value.number().filter(|_| !param.overridden && param.span.file != FileId(0))
}

fn trained_checkpoint(graph: &Graph) -> Option<&str> {
    graph.models.iter().find(|model| model.optim.is_some())?.kind.checkpoint()
}
