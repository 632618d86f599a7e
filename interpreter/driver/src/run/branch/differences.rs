//! The differences between a branch and its parent: what has changed, what carries over by its name, and what the state cannot take.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use rlhf_base::secrets;
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::display::abridged;
use rlhf_lang::fmt::same_code;
use rlhf_lang::graph::{
    AxisSize, Data, DataId, Expr, ExprRef, Graph, Model, ModelId, ModelKind, NO_DATA, NodeKind, Op, Param, Reward,
    Scope, Selection, State,
};
use rlhf_plan::inheritance::{Inheritance, RowReading};
use rlhf_plan::job::MANIFEST;
use rlhf_reports::{Input, InputKind};
use serde::Serialize;
use serde_json::{Value, json};

use crate::error::as_warning;
use crate::run::changed_inputs::edit_item;
use crate::run_dir::extension::length;
use crate::run_dir::inputs;
use crate::run_dir::manifest::{Manifest, param_text, sha256};
use crate::run_dir::resume::StoredRun;
use crate::{Error, Program, Result, RunDir, RunOptions, paths};

/// Characters of a param's value in the list of changes.
const MAX_VALUE_CHARS: usize = 200;

/// The lists hold phrases for the user.
#[derive(Default)]
pub struct Differences {
    pub inheritance: Inheritance,
    pub changed: Vec<String>,
    pub inherited: Vec<String>,
    pub anew: Vec<String>,
    pub warnings: Vec<Diagnostic>,
}

/// The two sides of a branch point.
struct Comparison<'a> {
    parent: &'a StoredRun,
    before: &'a Graph,
    program: &'a Program,
    after: &'a Graph,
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
        let mut comparison = Comparison { parent, before, program, after, found: Differences::default() };
        comparison.compare_models()?;
        comparison.compare_texts();
        comparison.compare_params();
        comparison.compare_inputs(options)?;
        comparison.compare_datasets();
        comparison.find_leaks();
        comparison.compare_states_and_pools();
        comparison.compare_responses_in_flight();
        Ok(comparison.found)
    }
}

impl Comparison<'_> {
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
        } else if !same_code(&stored.text, &self.program.text) {
            self.found.changed.push(format!("`{}` was edited", self.program.name));
        }

        for (_, source) in self.program.compile().sources.iter() {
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
        let later = manifest.change_history.iter().filter(|change| {
            change.after_iteration >= parent.iteration
                && manifest.branched_from.as_ref().is_none_or(|from| change.after_iteration > from.iteration)
        });
        let later = Vec::from_iter(later.flat_map(|change| change.items.clone()));
        let since_state = manifest.replaced_inputs.iter().filter(|_| !later.is_empty());
        let has_other_files = edited.iter().copied().chain(since_state).any(|input| input.kind != InputKind::Data);
        let inheritance = &mut self.found.inheritance;
        let has_other_models = self.before.models.iter().any(|model| inheritance.replaced_models.contains(&model.name));
        inheritance.has_other_rewards =
            has_other_files || has_other_models || !is_same(&rewards(self.before), &rewards(self.after));

        for item in edited.into_iter().map(edit_item).chain(later) {
            if !self.found.changed.contains(&item) {
                self.found.changed.push(item);
            }
        }
        Ok(())
    }

    fn compare_datasets(&mut self) {
        let Comparison { before, after, .. } = *self;
        let lacks_identities = self.parent.job.graph.data.iter().any(|data| data.options.predates_identities);
        for (id, _, filter) in after.loads(Scope::Step).filter(|(id, ..)| after.pool(*id).is_none()) {
            let data = &after.data[id.0 as usize];
            let former = before.loads(Scope::Step).find(|(former, ..)| {
                let old = &before.data[former.0 as usize];
                old.name == data.name && old.pool.is_none() && (!lacks_identities || is_same_rows(old, data))
            });
            self.note(&data.name, format!("the position in `{}`", data.name), former.is_none());

            let Some((former, _, former_filter)) = former else { continue };
            let reading = RowReading::of(before, former);
            if reading != RowReading::of(after, id) || formula(before, former_filter) != formula(after, filter) {
                self.found.inheritance.former_readings.extend(reading.map(|reading| (data.name.clone(), reading)));
            }
        }

        let share = |graph: &Graph| graph.data.iter().find_map(|data| Some(data.options.part?.share()));
        self.found.inheritance.splits_again = share(before) != share(after);
    }

    /// Warns of each dataset that the branch evaluates on, and whose files the parent has trained on.
    fn find_leaks(&mut self) {
        let Comparison { before, after, .. } = *self;
        let held_share = |data: &Data| data.options.part.map(|part| part.share());
        let evaluated = (0..after.evals.len() as u32).flat_map(|eval| after.loads(Scope::Eval(eval)));
        for held in BTreeSet::from_iter(evaluated.map(|(id, ..)| id)).into_iter().map(|id| &after.data[id.0 as usize]) {
            let is_leaked = before.loads(Scope::Step).map(|(id, ..)| &before.data[id.0 as usize]).any(|trained| {
                let is_same_path = trained.path == held.path
                    || paths::name_same_files(&trained.path, &held.path, &self.program.folder);
                is_same_path
                    && trained.split == held.split
                    && held_share(held).unwrap_or(1.0) > held_share(trained).unwrap_or(0.0)
            });
            if is_leaked && before.data.iter().all(|old| old.name != held.name || !is_same_rows(old, held)) {
                let message = format!("the parent may have trained on rows that `{}` now holds out", held.name);
                let warning = Diagnostic::bare(Code::TrainTestOverlap, message)
                    .help("evaluate on a file that neither run trains on");
                self.found.warnings.push(as_warning(warning));
            }
        }
    }

    fn compare_states_and_pools(&mut self) {
        let Comparison { before, after, .. } = *self;
        let owner = |graph: &Graph, per: Option<DataId>| per.map(|data| graph.data[data.0 as usize].name.clone());
        let new_items = self.found.inheritance.anew.clone();
        let has_new_owner = |per| owner(after, per).is_some_and(|name| new_items.contains(&name));

        for state in &after.states {
            let form =
                |graph, state: &State| json!([state.name, state.elem, owner(graph, state.per), state.key, state.init]);
            let is_known = before.states.iter().any(|old| form(before, old) == form(after, state));
            self.note(&state.name, format!("`{}`", state.name), !is_known || has_new_owner(state.per));
        }

        for (data, pool) in after.data.iter().filter_map(|data| Some((data, data.pool?))) {
            let is_known = before.data.iter().any(|old| {
                let has_same_owner = old.pool.is_some_and(|old| owner(before, old.per) == owner(after, pool.per));
                old.name == data.name && has_same_owner && is_same(&old.columns, &data.columns)
            });
            // Its rows may hold scores, and tensors of the former sizes.
            let is_outdated = self.found.inheritance.has_other_rewards || pooled_values(before) != pooled_values(after);
            self.note(
                &data.name,
                format!("the pool `{}`", data.name),
                !is_known || is_outdated || has_new_owner(pool.per),
            );
        }
    }

    fn compare_responses_in_flight(&mut self) {
        let Comparison { before, after, .. } = *self;
        let inheritance = &mut self.found.inheritance;
        let has_episodes = before.kinds().any(|kind| matches!(kind, NodeKind::Generate { with: Some(_), .. }));
        let former_calls = stale_calls(before);
        inheritance.resamples = former_calls != stale_calls(after)
            || !inheritance.anew.is_empty()
            || !inheritance.former_readings.is_empty()
            || !is_same(&before.states, &after.states)
            || has_episodes && inheritance.has_other_rewards;

        if !former_calls.is_empty() {
            let list = if inheritance.resamples { &mut self.found.anew } else { &mut self.found.inherited };
            list.push("the responses in flight".into());
        }
    }

    fn note(&mut self, name: &str, phrase: String, is_new: bool) {
        if is_new {
            self.found.inheritance.anew.insert(name.into());
            self.found.anew.push(phrase);
        } else {
            self.found.inherited.push(phrase);
        }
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

/// The step's rewards and environments, without the options that change no score.
fn rewards(graph: &Graph) -> Vec<Reward> {
    let called = graph.order(Scope::Step).into_iter().filter_map(|id| match &graph.dag.node(id).kind {
        NodeKind::Reward { reward, .. } => Some(*reward),
        NodeKind::Generate { with, .. } => Some(with.as_ref()?.env),
        _ => None,
    });
    called.map(|id| Reward { timeout: None, workers: None, ..graph.rewards[id.0 as usize].clone() }).collect()
}

fn is_same_rows(a: &Data, b: &Data) -> bool {
    inputs::data_name(a) == inputs::data_name(b) && a.options.part == b.options.part
}

/// A digest of each expression that does not depend on how the graph numbers its parts.
fn formula(graph: &Graph, roots: impl IntoIterator<Item = ExprRef>) -> Value {
    let digest_of = |root: ExprRef| {
        // Operands and definitions precede their users.
        let mut digests = BTreeMap::<ExprRef, String>::new();
        for id in graph.unfolded(root) {
            let Expr { op, args, .. } = graph.expr(id);
            let operation = if let Op::Value(value) = op { json!(graph.value(*value).name) } else { json!(op) };
            let operands =
                Vec::from_iter(args.iter().copied().chain(graph.definition(id)).map(|arg| digests.get(&arg)));
            let digest = sha256(&json!([operation, operands]).to_string());
            digests.insert(id, digest);
        }
        digests.remove(&root)
    };
    roots.into_iter().map(digest_of).collect()
}

/// The formulas of what the pools gain, and the sizes of the axes within a row.
fn pooled_values(graph: &Graph) -> (Value, Vec<AxisSize>) {
    let appends = graph.kinds().filter(|kind| matches!(kind, NodeKind::Append(_)));
    let values = Vec::from_iter(appends.flat_map(NodeKind::exprs));
    let of_values = values.iter().copied().flat_map(|id| graph.expr(id).ty.axes.iter().skip(1).copied());
    let of_rollouts = graph.kinds().filter_map(|kind| match kind {
        NodeKind::Select { by: Selection::Pooled(_) | Selection::Latest(_), rollout, .. } => {
            Some(graph.rollout(*rollout))
        }
        _ => None,
    });
    let of_rollouts = of_rollouts.flat_map(|rollout| rollout.axes().into_iter().skip(1).chain([rollout.tokens]));
    let sizes = of_values.chain(of_rollouts).map(|axis| graph.axis(axis).size).collect();
    (formula(graph, values), sizes)
}

/// Everything that determines the responses of each call with `stale`.
fn stale_calls(graph: &Graph) -> Vec<Value> {
    let nodes = graph.dag.order().map(|id| graph.dag.node(id)).filter(|node| graph.staleness(node).oldest > 0);
    let described = nodes.filter_map(|node| {
        let NodeKind::Generate { model, chat, sampling, stale, with, rollout, .. } = &node.kind else { return None };
        let Model { name, template, image_tokens, .. } = graph.model(*model);
        let declared = graph.rollout(*rollout);
        Some(json!({
            "call": [node.name, chat, sampling, stale, with.as_ref().map(|with| &with.roles)],
            "model": [name, template, image_tokens],
            "sizes": Vec::from_iter(declared.axes().into_iter().chain([declared.tokens]).map(|axis| graph.axis(axis).size)),
            "rounds": graph.refill.map(|refill| refill.rounds),
            "prompt": formula(graph, node.kind.exprs()),
        }))
    });
    described.collect()
}
