//! Run directories: [`RunDir`] reads one, and the submodules create, lock and resume it. [`rlhf_formats::run_files`] names its files.

pub mod batches;
pub mod branch_point;
pub(crate) mod create;
pub(crate) mod diagnostics;
pub(crate) mod earlier_models;
pub(crate) mod extension;
pub(crate) mod failed_plan;
pub(crate) mod forecast_inputs;
pub(crate) mod inputs;
pub(crate) mod lock;
mod log_files;
pub(crate) mod manifest;
pub mod model_card;
mod ollama;
pub mod prompting;
pub mod resume;
pub mod saved_model;
mod shown_params;

use std::io;
use std::path::{Path, PathBuf};

use rlhf_base::secrets::{self, without_credentials};
use rlhf_base::{eval_rows, untrusted};
use rlhf_lang::graph::{Graph, Init, MetricFacts, Mixture, Model, ModelId, ModelKind, show};
use rlhf_plan::estimate::forecast::Forecast;
use rlhf_plan::estimate::timeline::{self, IterationRecord};
use rlhf_plan::job::{self, MetricsLine, Report};
use rlhf_reports::{HeldOut, History, MeasuredMemory, RecordedTimeline, RunDiagnostic, Score};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{Error, Program, Result};
use manifest::Manifest;
use saved_model::SavedModel;

/// Reader of a run directory. Each call reads the files anew, so the run may still be going.
#[derive(Clone, Debug)]
pub struct RunDir {
    path: PathBuf,
}

/// Contents of `metrics.jsonl`.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Metrics {
    /// One report per iteration.
    pub steps: Vec<Report>,
    /// One report per evaluation.
    pub evals: Vec<Report>,
}

impl RunDir {
    /// Names a directory, without reading it.
    pub fn new(path: impl Into<PathBuf>) -> RunDir {
        RunDir { path: path.into() }
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the metrics logged so far; fails if the run has not begun. A line that a killed run left incomplete is skipped.
    pub fn metrics(&self) -> Result<Metrics> {
        let (steps, evals) = MetricsLine::steps_and_evals(self.metrics_lines()?);
        Ok(Metrics { steps, evals })
    }

    /// Reads the logged responses, one JSON object each. A program that samples nothing has none.
    pub fn samples(&self) -> Vec<Value> {
        self.lines(job::SAMPLES).flat_map(|line| serde_json::from_str(&line)).collect()
    }

    /// Reads the warnings and errors of all launches of the run.
    pub fn diagnostics(&self) -> Vec<RunDiagnostic> {
        diagnostics::read(&self.path)
    }

    /// Reads the program as it ran, with its params and libraries; fails if a stored copy was edited.
    pub fn program(&self) -> Result<Program> {
        let manifest: Manifest = self.json(job::MANIFEST)?;
        manifest.program(self, &self.json(job::JOB)?)
    }

    /// Returns the checkpoint directory of the first model that the program trains; fails if none was saved.
    pub fn model(&self) -> Result<PathBuf> {
        Ok(SavedModel::find(&self.path)?.folder())
    }

    /// Reads the score of the best evaluation, and returns the checkpoint with its models if one is kept.
    #[doc(hidden)]
    pub fn best(&self) -> Option<(job::Score, Option<PathBuf>)> {
        let kept = || Some((self.json(Path::new(job::BEST).join(job::SCORE)).ok()?, Some(self.path.join(job::BEST))));
        self.json(job::UNKEPT_SCORE).ok().map(|score| (score, None)).or_else(kept)
    }

    /// Whether it has a save that [`resume`](crate::resume) can continue from. A complete run has none.
    pub fn is_resumable(&self) -> bool {
        resume::has_state(&self.path)
    }

    /// Reads the results of `rlhf benchmark`.
    #[doc(hidden)]
    pub fn scores(&self) -> Vec<Score> {
        self.json(job::BENCHMARKS).unwrap_or_default()
    }

    /// Reads everything that `rlhf report` draws.
    #[doc(hidden)]
    pub fn report(&self) -> Result<rlhf_reports::Run> {
        let mut run = self.report_with(self.lines(job::SAMPLES))?;
        run.batches = batches::latest(&self.path);
        run.held_out = self.held_out(&run);
        Ok(run)
    }

    /// Reads the iterations whose times the ranks have recorded, oldest first, and the paths of the unreadable ones.
    #[doc(hidden)]
    pub fn iteration_records(&self) -> (Vec<IterationRecord>, Vec<PathBuf>) {
        let mut records = vec![];
        let mut unreadable = vec![];
        for name in (0..timeline::SLOTS).map(timeline::file) {
            match self.read(&name).map(|text| IterationRecord::parse(&text)) {
                Ok(Some(record)) => records.push(record),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                _ => unreadable.push(self.path.join(name)),
            }
        }

        records.sort_by_key(|record| (record.launch, record.iteration));
        (records, unreadable)
    }

    /// Chooses the record that the report of this run draws, and forecasts it with its real lengths.
    #[doc(hidden)]
    pub fn timeline(&self, run: &rlhf_reports::Run, mut records: Vec<IterationRecord>) -> Option<RecordedTimeline> {
        // Resuming discards the iterations after the save, but their records may remain.
        records.retain(|record| run.steps.iter().any(|step| step.iteration == record.iteration));

        let mut timeline = RecordedTimeline::new(records)?;
        timeline.forecast = forecast_inputs::forecast(self, &timeline.drawn().lengths);
        Some(timeline)
    }

    /// Reads the metrics and the warnings, and compares the stored evaluations.
    #[doc(hidden)]
    pub fn evaluations(&self) -> Option<rlhf_reports::Run> {
        let mut run = rlhf_reports::Run::read("", self.metrics_lines().ok()?, [""; 0]);
        run.history = self.history();
        run.diagnostics = self.diagnostics();
        if let Some(graph) = self.graph() {
            run.facts = MetricFacts::of(&graph);
            run.mix = graph.mixture.as_ref().and_then(Mixture::shares);
        }
        Some(rlhf_reports::Run { held_out: self.held_out(&run), ..run })
    }

    /// Reads the run's changes, and the metrics of its parent.
    #[doc(hidden)]
    pub fn history(&self) -> History {
        let Ok(manifest) = self.manifest() else { return History::default() };
        let lines = manifest.branched_from.iter().flat_map(|_| self.lines(job::PARENT_METRICS));
        let (parent_steps, parent_evals) = MetricsLine::steps_and_evals(lines);
        History { parent: manifest.branched_from, parent_steps, parent_evals, changes: manifest.change_history }
    }

    fn held_out(&self, run: &rlhf_reports::Run) -> HeldOut {
        let read = |iteration| untrusted::read(&eval_rows::path(&self.path, iteration)).unwrap_or_default();
        HeldOut::read(run, &eval_rows::iterations(&self.path), read)
    }

    /// Reads what [`RunDir::report`] does, except for the responses.
    pub(crate) fn results(&self) -> Result<rlhf_reports::Run> {
        self.report_with(std::iter::empty())
    }

    fn report_with(&self, samples: impl Iterator<Item = String>) -> Result<rlhf_reports::Run> {
        let name = self.path.display().to_string();
        let mut run = rlhf_reports::Run::read(&name, self.metrics_lines()?, samples);
        run.history = self.history();
        run.forecast = self.json(job::FORECAST).ok().filter(Forecast::is_sound);

        if let Some(graph) = self.graph() {
            run.graph = secrets::mask(&show::svg(&graph));
            run.models = model_sources(&graph);
            run.facts = MetricFacts::of(&graph);
            run.mix = graph.mixture.as_ref().and_then(Mixture::shares);
            let trained = saved_model::first_trained(&graph);
            run.base = trained.and_then(|name| base_checkpoint(&graph, name));
        }

        run.first_row = self.json(rlhf_formats::shown_row::FIRST_ROW).unwrap_or_default();
        run.scores = self.scores();
        run.diagnostics = self.diagnostics();

        if let Ok(manifest) = self.manifest() {
            run.program = manifest.program.name.clone();
            if run.models.is_empty() {
                // The stored program does not compile, so only the resolved paths are known.
                run.models = manifest.checkpoints.clone().into_iter().collect();
            }
            run.params = shown_params::of(&manifest, &run, self.scheduled_iterations());
            run.settings = manifest.settings();
            run.inputs = manifest.inputs.iter().chain(&manifest.replaced_inputs).cloned().collect();

            let peak = manifest.outcome.as_ref().and_then(|outcome| outcome.peak_memory);
            // A rank reports 0 where it cannot measure.
            let peak = peak.filter(|bytes| *bytes > 0);
            run.memory = peak.map(match manifest.device {
                job::DeviceType::Cpu => MeasuredMemory::Cpu,
                job::DeviceType::Cuda => MeasuredMemory::Gpu,
            });

            run.since = manifest.resumed.last().map_or(0, |resumption| resumption.after_iteration);
            run.end = manifest.early_end().map(|end| secrets::mask(&end));
        }
        Ok(run)
    }

    /// The length of the run according to its last save.
    fn scheduled_iterations(&self) -> Option<usize> {
        self.last_state()?.scheduled
    }

    /// The border of the run's held-out share according to its last save.
    pub(crate) fn stored_split(&self, data: &str) -> Option<rlhf_data::Split> {
        let mut state = self.last_state()?;
        state.task_splits.remove(data).or(state.split)
    }

    fn last_state(&self) -> Option<resume::State> {
        let state = |folder| self.json(Path::new(folder).join(job::STATE)).ok();
        state(job::RESUME).or_else(|| state(job::END_STATE))
    }

    pub(crate) fn manifest(&self) -> io::Result<Manifest> {
        Ok(secrets::from_sealed_json(&self.read(job::MANIFEST)?)?)
    }

    /// Compiles the stored program. The graph in `job.json` is not trusted: its ids could point anywhere.
    pub(crate) fn graph(&self) -> Option<Graph> {
        let mut graph = self.program().ok()?.compile().graph?;
        graph.schedule = self.manifest().ok()?.extended_to.unwrap_or(graph.schedule);
        Some(graph)
    }

    pub(crate) fn json<T: DeserializeOwned>(&self, name: impl AsRef<Path>) -> Result<T> {
        let parse = |text: String| Ok(secrets::from_sealed_json(&text)?);
        let parsed = self.read(&name).and_then(parse);
        parsed.map_err(|e| unreadable(&self.path.join(name), &e.to_string()))
    }

    fn read(&self, name: impl AsRef<Path>) -> io::Result<String> {
        untrusted::read(&self.path.join(name))
    }

    /// The lines of a log that the run may lack.
    pub(crate) fn lines(&self, name: &str) -> impl Iterator<Item = String> + use<> {
        log_files::lines(&self.path.join(name)).into_iter().flatten()
    }

    fn metrics_lines(&self) -> Result<impl Iterator<Item = String>> {
        log_files::lines(&self.path.join(job::METRICS)).map_err(|e| {
            Error::failed(
                format!("`{}` is not a run directory: {}: {e}", self.path.display(), job::METRICS),
                "name a run's directory, such as runs/grpo-1",
            )
        })
    }
}

/// Lists each model with its checkpoint, or with the model that it is a frozen copy of.
fn model_sources(graph: &Graph) -> Vec<(String, String)> {
    let source = |model: &Model| match &model.kind {
        ModelKind::Frozen(of) => format!("frozen({})", graph.model(*of).name),
        kind => {
            let checkpoint = without_credentials(kind.checkpoint().unwrap_or_default());
            match model.init {
                Init::Checkpoint => checkpoint,
                Init::Random => format!("random(config: {checkpoint})"),
            }
        }
    };
    let models = graph.models.iter();
    models.map(|m| (m.name.clone(), source(m))).collect()
}

/// Returns the checkpoint that a model starts from, as the program names it; none for random weights.
fn base_checkpoint(graph: &Graph, model: &str) -> Option<String> {
    let is_pretrained = |m: &Model| m.name == model && m.init == Init::Checkpoint;
    let (id, _) = (0..).zip(&graph.models).find(|(_, m)| is_pretrained(m))?;
    graph.head(ModelId(id)).checkpoint().map(without_credentials)
}

fn unreadable(path: &Path, why: &str) -> Error {
    Error::usage(
        format!("`{}` cannot be read: {why}", path.display()),
        "`--resume` takes the directory of a run, such as runs/grpo-1",
    )
}
