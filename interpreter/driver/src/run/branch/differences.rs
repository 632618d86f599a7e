//! The differences between a branch and its parent: what has changed, what carries over by its name, and what the state cannot take.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use rlhf_base::secrets;
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::display::abridged;
use rlhf_lang::fmt::same_code;
use rlhf_lang::graph::{Graph, Model, ModelId, ModelKind, NO_DATA, Node, Param, Scope};
use rlhf_plan::inheritance::{Inheritance, RowReading, task_shares};
use rlhf_plan::job::MANIFEST;
use rlhf_reports::{Input, InputKind};
use serde::Serialize;
use serde_json::{Value, json};

use crate::error::as_warning;
use crate::program::follows_upgrades;
use crate::run::dependencies::{self, Dependencies};
use crate::run_dir::extension::length;
use crate::run_dir::inputs;
use crate::run_dir::manifest::{Manifest, param_text};
use crate::run_dir::resume::StoredRun;
use crate::{Error, Program, Result, RunDir, RunOptions, paths, shell};

/// Characters of a param's value in the list of changes.
const MAX_VALUE_CHARS: usize = 200;

/// The lists hold phrases for the user.
#[derive(Default)]
pub struct Differences {
    pub inheritance: Inheritance,
    pub changed: Vec<String>,
    pub inherited: Vec<String>,
    pub anew: Vec<String>,
    /// The params that the parent was given and the branch was not, as `name=value`.
    pub inherited_params: Vec<String>,
    /// The advice on how to start a new stage, if the branch has another program.
    pub new_stage: Option<String>,
    pub warnings: Vec<Diagnostic>,
}

/// The two sides of a branch point.
struct Comparison<'a> {
    parent: &'a StoredRun,
    before: &'a Graph,
    program: &'a Program,
    after: &'a Graph,
    /// The names of the models and rewards whose files were edited.
    edited_items: BTreeSet<String>,
    found: Differences,
}

impl Differences {
    /// Compares the `parent` and its graph `before` with the branch's `program` and its graph `after`.
    pub fn between(
        parent: &StoredRun,
        before: &Graph,
        program: &Program,
        after: &Graph,
        options: &RunOptions,
    ) -> Result<Self> {
        let mut comparison =
            Comparison { parent, before, program, after, edited_items: BTreeSet::new(), found: Differences::default() };
        comparison.compare_models()?;
        comparison.check_references()?;
        comparison.compare_texts();
        comparison.compare_params();
        comparison.compare_inputs(options)?;
        comparison.compare_datasets();
        comparison.compare_stored_values();
        Ok(comparison.found)
    }
}

impl<'a> Comparison<'a> {
    fn compare_models(&mut self) -> Result<()> {
        let Comparison { before, after, .. } = *self;
        let mut has_trained_weights = false;
        for (id, model) in (0..).map(ModelId).zip(&after.models) {
            let name = &model.name;
            let former =
                (0..).map(ModelId).zip(&before.models).find(|(_, other)| other.name == *name).map(|(id, _)| id);
            let is_reference = matches!(model.kind, ModelKind::Frozen(_)) && !after.changes(id);
            if let Some(former) = former.filter(|former| before.changes(*former) && !is_reference) {
                self.check_fit(former, id)?;
                has_trained_weights = true;
                self.note_trained(model);
                continue;
            }

            let is_replaced = former.is_none_or(|former| !self.has_same_source(former, id));
            if is_replaced {
                self.found.inheritance.replaced_models.insert(name.clone());
            }
            if is_replaced || after.changes(id) || former.is_some_and(|former| before.changes(former)) {
                let checkpoint = secrets::without_credentials(after.head(id).checkpoint().unwrap_or_default());
                self.found.inheritance.anew.insert(name.clone());
                self.found.anew.push(format!("`{name}` from {checkpoint}"));
            } else {
                self.found.inherited.push(format!("`{name}`"));
            }
        }

        let is_dropped = |model: &Model| after.models.iter().all(|other| other.name != model.name);
        for (_, model) in
            (0..).zip(&before.models).filter(|(id, model)| before.changes(ModelId(*id)) && is_dropped(model))
        {
            if !has_trained_weights {
                let message = format!("the branch has no model `{}`, so it would inherit no training", model.name);
                return Err(Error::usage(message, "models are matched by name; keep that of the parent"));
            }
            self.found.changed.push(format!("`{}` is dropped", model.name));
        }
        Ok(())
    }

    /// Refuses a new reference model that has the weights from before the parent's training. One that only a metric reads
    /// is a warning.
    fn check_references(&mut self) -> Result<()> {
        let after = self.after;
        let is_new = |model: &Model| self.found.inheritance.anew.contains(&model.name);
        let trained = Vec::from_iter(
            (0..).map(ModelId).zip(&after.models).filter(|(id, model)| after.changes(*id) && !is_new(model)),
        );

        // A fixed reference that only begins to move, as with `ppo ema=`, starts from the weights that it had in the parent.
        let was_fixed = |model: &Model| {
            let mut former = (0..).map(ModelId).zip(&self.before.models);
            !self.found.inheritance.replaced_models.contains(&model.name)
                && former.any(|(id, other)| other.name == model.name && !self.before.changes(id))
        };
        let references = (0..).map(ModelId).zip(&after.models).filter(|(_, model)| model.optim.is_none());
        for (id, model) in Vec::from_iter(references.filter(|(_, model)| is_new(model) && !was_fixed(model))) {
            let is_origin = |other: ModelId| after.head(other).checkpoint() == after.head(id).checkpoint();
            let nodes = after.dag.order().map(|id| after.dag.node(id));
            let calls = Vec::from_iter(nodes.filter(|node| node.kind.forwards().iter().any(|pass| pass.model == id)));
            let Some((_, policy)) = trained.iter().find(|(other, _)| is_origin(*other)).filter(|_| !calls.is_empty())
            else {
                continue;
            };

            let message = format!(
                "the reference `{}` is the model from before `{}` trained it, and not the `{}` that the branch starts from",
                model.name,
                self.parent.dir.display(),
                policy.name
            );
            let diagnostic = Diagnostic::error(Code::NoCheckpoint, model.span, message).help(self.new_stage_advice());
            let compiled = self.program.compile();
            let hints = compiled.diagnostics.iter().filter(|hint| hint.code == Code::MetricOnlyCall);
            let metric_calls = Vec::from_iter(hints.filter_map(Diagnostic::span));
            let is_trained_on = |call: &Node| call.scope == Scope::Step && !metric_calls.contains(&call.span);

            let found = rlhf_check::silence(vec![diagnostic], &compiled.sources);
            if !found.is_empty() && calls.into_iter().any(is_trained_on) {
                return Err(Error::from(found).with_sources(&compiled.sources));
            }
            self.found.warnings.extend(found.into_iter().map(as_warning));
        }
        Ok(())
    }

    /// The advice on how to start a new stage from the parent's model.
    fn new_stage_advice(&self) -> String {
        let base = shell::quoted(&self.parent.dir.display().to_string());
        format!("`base={base}` in place of `--from` starts a new stage, whose reference is the trained model")
    }

    fn note_trained(&mut self, model: &Model) {
        let name = &model.name;
        let has_optimizer = model.optim.is_some() && !self.parent.exported_models.contains(name);
        self.found.inherited.push(format!("`{name}`{}", if has_optimizer { " with its optimizer" } else { "" }));
        if model.optim.is_some() && !has_optimizer {
            self.found
                .anew
                .push(format!("the optimizer of `{name}` (`--keep-optimizer` keeps that of a complete run)"));
        }
    }

    /// Refuses a model that cannot take the tensors of the `former` one.
    fn check_fit(&self, former: ModelId, id: ModelId) -> Result<()> {
        let old = self.before.model(former);
        let new = self.after.model(id);
        let moments = |model: &Model| model.optim.as_ref().map(|optim| optim.moments);
        let dtype = |model: &Model| model.dtype.unwrap_or(self.parent.job.dtype);
        let mismatches = [
            (!self.after.changes(id), "no training"),
            (!self.has_same_source(former, id), "another base or head"),
            (old.lora != new.lora, "other LoRA settings"),
            (dtype(old) != dtype(new), "another dtype"),
            (moments(old) != moments(new), "another kind of optimizer state"),
        ];

        let Some((_, mismatch)) = mismatches.into_iter().find(|(differs, _)| *differs) else { return Ok(()) };
        let run = self.parent.dir.display();
        Err(Error::usage(
            format!("the state of `{run}` does not fit `{}`, which has {mismatch} in the branch", new.name),
            format!(
                "keep that as the parent has it, or start a new run from its last model, as in `base={run}/{}`",
                new.name
            ),
        ))
    }

    /// Whether two models start from the same weights, with the same head.
    fn has_same_source(&self, former: ModelId, id: ModelId) -> bool {
        let form = |graph: &Graph, id| match &graph.model(id).kind {
            ModelKind::Causal { .. } => json!(graph.model(id).init),
            ModelKind::Scalar { per, .. } => json!([graph.model(id).init, per]),
            ModelKind::Frozen(origin) => json!({ "frozen": graph.model(*origin).name }),
        };
        form(self.before, former) == form(self.after, id) && self.has_same_checkpoint(former, id)
    }

    fn has_same_checkpoint(&self, mut former: ModelId, id: ModelId) -> bool {
        while let ModelKind::Frozen(origin) = self.before.model(former).kind {
            former = origin;
        }
        let Program { params, inherited, folder, .. } = self.program;
        let name = self.after.head(id).checkpoint().unwrap_or_default();
        let is_same_name = self.before.head(former).checkpoint() == Some(name);

        // A name that is typed again may mean another directory here.
        let is_typed = params.iter().any(|(param, value)| value == name && !inherited.contains_key(param));
        let directory = rlhf_hub::adapter(name, folder).or_else(|| rlhf_hub::local_config(name, folder));
        let Some(directory) = directory.filter(|_| is_typed || !is_same_name) else { return is_same_name };

        let job = &self.parent.job;
        let index = former.0 as usize;
        let original = job.adapters.get(index).and_then(Option::as_ref).or(job.checkpoints.get(index));
        original.is_some_and(|original| Path::new(original).canonicalize().ok() == directory.canonicalize().ok())
    }

    fn compare_texts(&mut self) {
        let stored = &self.parent.program;
        if stored.stem != self.program.stem {
            self.found.changed.push(format!("the program `{}` → `{}`", stored.stem, self.program.stem));
            self.found.new_stage = Some(self.new_stage_advice());
        } else if !same_code(&stored.text, &self.program.text) {
            self.found.changed.push(format!("`{}` was edited", self.program.name));
        }

        for (_, source) in self.program.compile().sources.iter().filter(|(_, source)| !follows_upgrades(&source.name)) {
            if stored.libraries.iter().any(|(name, text)| *name == source.name && !same_code(text, &source.text)) {
                self.found.changed.push(format!("`{}` was edited", source.name));
            }
        }
    }

    fn compare_params(&mut self) {
        let Comparison { before, after, .. } = *self;
        let shown = |param: &Param| match abridged(&secrets::mask(&param_text(&param.value)), MAX_VALUE_CHARS) {
            text if text.is_empty() => "\"\"".into(),
            text => text,
        };
        let inherited = after.params.iter().filter(|param| self.program.inherited.contains_key(&param.name));
        let given = inherited.filter(|param| param.overridden && param.source() != Some(NO_DATA));
        self.found.inherited_params =
            given.map(|param| format!("{}={}", param.name, shell::quoted(&shown(param)))).collect();

        for new in &after.params {
            let is_same = |old: &Param| match old.source().zip(new.source()) {
                Some((old, new)) => old == new || paths::name_same_files(old, new, &self.program.folder),
                None => old.value == new.value,
            };
            let item = match before.params.iter().find(|old| old.name == new.name) {
                Some(old) if !is_same(old) => format!("`{}` {} → {}", new.name, shown(old), shown(new)),
                None if new.overridden => format!("`{}` is now {}", new.name, shown(new)),
                _ => continue,
            };
            self.found.changed.push(item);
        }

        let dropped = before.params.iter().filter(|old| {
            old.overridden && old.source() != Some(NO_DATA) && after.params.iter().all(|new| new.name != old.name)
        });
        self.found.changed.extend(dropped.map(|old| format!("`{}={}` no longer applies", old.name, shown(old))));

        let former_length = self.parent.saved_length;
        if after.schedule != former_length {
            self.found.changed.push(format!(
                "schedules span {}, not {}",
                length(after.schedule),
                length(former_length)
            ));
        }
    }

    fn compare_inputs(&mut self, options: &RunOptions) -> Result<()> {
        let parent = self.parent;
        let manifest: Manifest = RunDir::new(&parent.dir).json(MANIFEST)?;
        let checkpoints = Vec::from_iter(parent.job.checkpoints.iter().map(PathBuf::from));
        let current = inputs::current(self.before, &parent.program.folder, &checkpoints, &manifest.inputs);
        let edited = Input::changed(current.iter().chain(&manifest.inputs));

        let is_read =
            |input: &Input| self.after.models.iter().any(|model| model.kind.checkpoint() == Some(&input.path));
        if let Some(weights) = edited.iter().find(|input| input.kind == InputKind::Weights && is_read(input))
            && !options.allow_other_weights
        {
            let message = format!("{weights} has changed since `{}` read it", parent.dir.display());
            return Err(Error::usage(message, "restore it, or take it as it is with `--allow-other-weights`"));
        }

        // The parent itself may have resumed with edited files after this state.
        let edited = manifest.edited_since(parent.iteration, &current);
        self.edited_items = dependencies::readers(self.before, &parent.program.folder, &edited);
        self.found.changed.extend(edited.into_iter().map(Input::edit_item));
        Ok(())
    }

    fn compare_datasets(&mut self) {
        let Comparison { before, after, .. } = *self;
        let lacks_identities = self.parent.job.graph.data.iter().any(|data| data.options.predates_identities);
        for (id, ..) in after.loads(Scope::Step).filter(|(id, ..)| after.pool(*id).is_none()) {
            let data = &after.data[id.0 as usize];
            let former = before.loads(Scope::Step).find(|(former, ..)| {
                let old = &before.data[former.0 as usize];
                old.name == data.name && old.pool.is_none() && (!lacks_identities || inputs::is_same_rows(old, data))
            });
            let position = format!("the position in `{}`", data.name);
            let Some((former, ..)) = former else {
                self.found.inheritance.anew.insert(data.name.clone());
                self.found.anew.push(position);
                continue;
            };

            self.found.inherited.push(position);
            let reading = RowReading::of(before, former);
            let shares = task_shares(before, former);
            let has_other_shares = shares != task_shares(after, id);
            if has_other_shares {
                self.found.inheritance.former_shares = Some(shares);
            }
            if has_other_shares
                || reading != RowReading::of(after, id)
                || self.dependencies().changes_filter([former, id])
            {
                self.found.inheritance.former_readings.extend(reading.map(|reading| (data.name.clone(), reading)));
            }
        }

        let share = |graph: &Graph| graph.data.iter().find_map(|data| Some(data.options.part?.share()));
        self.found.inheritance.splits_again = share(before) != share(after);
    }

    /// Compares the states, the pools and the responses in flight.
    fn compare_stored_values(&mut self) {
        let values = self.dependencies().compare_stored_values(&mut self.found.inheritance);
        self.found.inherited.extend(values.inherited);
        self.found.anew.extend(values.anew);
    }

    /// The dependencies, given what has been found so far of files, models and datasets.
    fn dependencies(&self) -> Dependencies<'a> {
        Dependencies::between(self.before, self.after, &self.edited_items | &self.found.inheritance.anew)
    }
}

/// Whether two parts of graphs are equal, wherever they are written.
pub fn is_same(a: &impl Serialize, b: &impl Serialize) -> bool {
    without_spans(json!(a)) == without_spans(json!(b))
}

fn without_spans(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            let kept = fields.into_iter().filter(|(name, _)| name != "span" && !name.ends_with("_span"));
            kept.map(|(name, field)| (name, without_spans(field))).collect()
        }
        Value::Array(items) => items.into_iter().map(without_spans).collect(),
        scalar => scalar,
    }
}
