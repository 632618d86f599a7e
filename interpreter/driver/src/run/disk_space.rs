//! The disk space that a run's saves need, compared with what is free before any model loads.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rlhf_checkpoint::files;
use rlhf_lang::diag::{Diagnostic, Level};
use rlhf_lang::display::number::bytes;
use rlhf_lang::graph::{ModelId, NodeKind, Schedule};
use rlhf_plan::estimate::memory;
use rlhf_plan::job::{Job, KEPT, RESUME, STAGING};
use rlhf_plan::shape::ModelShape;

use crate::Result;
use crate::run_dir::saved_model::is_model;

/// The least that the small files of a model and of its run take, in bytes.
const SMALL_FILES: u64 = 64 << 10;

/// Bytes of one save.
#[derive(Default)]
struct SaveSize {
    models: u64,
    largest_model: u64,
    state: u64,
}

/// Refuses a run that could not save its models even once, and warns if later saves would fail.
pub fn check(job: &Job, shapes: &[ModelShape]) -> Result<Vec<Diagnostic>> {
    let out = Path::new(&job.out);
    // Some network file systems report no size.
    let disk = rustix::fs::statvfs(out).ok().filter(|disk| disk.f_blocks > 0);
    let Some(disk) = disk.filter(|_| !job.no_save && job.only_rank.is_none()) else {
        return Ok(vec![]);
    };
    let free = disk.f_bavail.saturating_mul(disk.f_frsize) + used(out, |name| name.starts_with(STAGING));
    let saved = used(out, |name| name == RESUME || name.starts_with(KEPT) || is_model(&out.join(name)));
    let size = SaveSize::of(job, shapes);
    let need = size.peak(job).saturating_sub(saved).max(size.largest_model);
    if free >= need {
        return Ok(vec![]);
    }
    let message = format!(
        "the saves of this run need about {} of disk space, and `{}` has {} free",
        bytes(need),
        job.out,
        bytes(free)
    );
    let error = Diagnostic::bare("", message).help(format!(
        "its models take {} and its resume state {}, and a save is complete before the earlier one is removed; free some space, \
         keep fewer checkpoints, or choose another disk with `--out`",
        bytes(size.models),
        bytes(size.state)
    ));
    if free < size.largest_model || free + saved < size.models {
        return Err(error.into());
    }
    Ok(vec![Diagnostic { level: Level::Warning, ..error }])
}

impl SaveSize {
    fn of(job: &Job, shapes: &[ModelShape]) -> SaveSize {
        let graph = &job.graph;
        let mut size = SaveSize::default();
        for (id, shape) in (0..).map(ModelId).zip(shapes).filter(|(id, _)| graph.changes(*id)) {
            let model = graph.model(id);
            let parameters = memory::parameters(graph.head(id), shape);
            let width = memory::element_size(model.dtype.unwrap_or(job.dtype));
            let has_late_weights = graph.dag.order().map(|node| graph.dag.node(node)).any(|node| {
                (matches!(node.kind, NodeKind::Generate { model, .. } if model == id)
                    || node.kind.other_models().contains(&id))
                    && graph.staleness(node).lag() > 0
            });
            // Master weights and both moments are stored in f32.
            let buffers = if model.optim.is_some() { 3 } else { 1 };
            let trained = model.lora.as_ref().map_or(parameters, |lora| memory::adapters(shape, lora));
            size.state += trained * (4 * buffers + width * u64::from(has_late_weights));
            let source = Path::new(&job.checkpoints[id.0 as usize]);
            let copied = files::untouched().flat_map(|name| source.join(name).metadata()).map(|file| file.len());
            let folder = parameters * width + copied.sum::<u64>() + SMALL_FILES;
            size.models += folder;
            size.largest_model = size.largest_model.max(folder);
        }
        size
    }

    /// The most on disk at a time: all that stays, and the models or the state that are being written.
    fn peak(&self, job: &Job) -> u64 {
        let saves = match job.graph.schedule {
            Schedule::Iterations(count) => count,
            Schedule::Epochs(_) => usize::MAX,
        };
        let saves = saves.min(job.iterations.unwrap_or(saves));
        let checkpoints = job.keep.last.max(1).saturating_add(job.keep.best.is_some().into()).min(saves) as u64;
        self.models.saturating_mul(checkpoints).saturating_add(self.state + self.state.max(self.models))
    }
}

/// Bytes of the entries of a directory with a wanted name. The hard links of a file share its size.
fn used(dir: &Path, is_wanted: impl Fn(&str) -> bool) -> u64 {
    let entries = |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut open = Vec::from_iter(entries(dir).filter(|entry| is_wanted(&entry.file_name().to_string_lossy())));
    let mut total = 0;
    while let Some(entry) = open.pop() {
        match entry.metadata() {
            Ok(folder) if folder.is_dir() => open.extend(entries(&entry.path())),
            file => total += file.map_or(0, |file| file.len() / file.nlink().max(1)),
        }
    }
    total
}
