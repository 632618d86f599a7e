//! M118 for held-out rows on which an earlier run has trained the model.

use std::collections::{BTreeMap, BTreeSet};

use rlhf_data::{Leak, ScopeRows};
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::graph::{Data, DataId, Graph, Scope};
use rlhf_reports::Input;

use super::data_input;
use crate::RunDir;
use crate::run::validate::Validated;
use crate::run_dir::inputs::{self, located};

/// A warning for each held-out dataset, about the nearest of the `ancestors` that has trained on its prompts. `current` has the
/// run's inputs.
pub fn find(run: &Validated, current: &BTreeSet<Input>, ancestors: &[RunDir]) -> Vec<Diagnostic> {
    let folder = &run.program.folder;
    // A branch has nothing to add about the rows that its parent has held out too.
    let of_parent = run.earlier.as_ref().and_then(|_| ancestors.first()?.graph());
    let is_known = |data: &Data| {
        of_parent
            .iter()
            .any(|parent| evaluated(parent).keys().any(|id| inputs::is_same_rows(&parent.data[id.0 as usize], data)))
    };

    let warning = |(id, scope): (DataId, Scope)| {
        let data = Some(&run.graph.data[id.0 as usize]).filter(|data| !is_known(data))?;
        let held_out = ScopeRows { graph: &run.graph, scope, id, located: located(data, folder)?, folder, split: None };
        most_serious(ancestors.iter().filter_map(|ancestor| compare(&held_out, data_input(data, current), ancestor)))
    };
    evaluated(&run.graph).into_iter().filter_map(warning).collect()
}

/// Compares held-out rows with the training rows of one earlier run. `input` is the record of their files.
fn compare(held_out: &ScopeRows, input: Option<&Input>, ancestor: &RunDir) -> Option<Diagnostic> {
    most_serious(
        ancestor.graph()?.by_task().iter().filter_map(|task| compare_with_task(held_out, input, ancestor, task)),
    )
}

/// [`compare`] for the `graph` of one task of the earlier run.
fn compare_with_task(
    held_out: &ScopeRows,
    input: Option<&Input>,
    ancestor: &RunDir,
    graph: &Graph,
) -> Option<Diagnostic> {
    let program_folder = ancestor.program().ok()?.folder;
    let recorded = ancestor.manifest().ok()?.inputs;

    let held = &held_out.located;
    let warnings = graph.loads(Scope::Step).filter(|(id, ..)| graph.pool(*id).is_none()).filter_map(|(id, ..)| {
        // If the held-out file has the checksum of the training file, it is that file, wherever that was.
        let data = &graph.data[id.0 as usize];
        let checksum = data_input(data, &recorded).map(|input| &input.sha256);
        let is_same_file = checksum.is_some() && checksum == input.map(|input| &input.sha256);
        let (location, folder) = if is_same_file {
            (Some(Data { path: held.path.clone(), ..data.clone() }), held_out.folder)
        } else {
            (located(data, &program_folder), &*program_folder)
        };

        let split = ancestor.stored_split(&data.name);
        let trained = location.map(|located| ScopeRows { graph, scope: Scope::Step, id, located, folder, split });
        if let Some(leak) = trained.and_then(|trained| Leak::between(held_out, &trained)) {
            return Some(leak_warning(&leak, held, data, ancestor));
        }

        let has_changed = !is_same_file && inputs::data_digest(data, &program_folder).as_ref() != Some(checksum?);
        has_changed.then(|| changed_file_warning(held, data, ancestor))
    });
    most_serious(warnings)
}

/// The first known leak, or else the first warning. No file is read after a leak.
fn most_serious(mut warnings: impl Iterator<Item = Diagnostic>) -> Option<Diagnostic> {
    let is_leak = |warning: &Diagnostic| warning.has_code_in(&[Code::TrainTestOverlap]);
    let first = warnings.next()?;
    if is_leak(&first) { Some(first) } else { warnings.find(is_leak).or(Some(first)) }
}

fn leak_warning(leak: &Leak, held: &Data, trained: &Data, ancestor: &RunDir) -> Diagnostic {
    let Leak { held_out, leaked, is_complete, first } = leak;
    let bound = if *is_complete { "" } else { "at least " };
    let message = format!(
        "`{}` may have trained on rows that `{}` holds out: {bound}{leaked} of {held_out} have a prompt that is in `{}`",
        ancestor.path().display(),
        held.name,
        trained.path
    );
    Diagnostic::warning(Code::TrainTestOverlap, held.path_span, message)
        .help(format!("the first is {first}; evaluate on prompts that neither run trains on"))
}

fn changed_file_warning(held: &Data, trained: &Data, ancestor: &RunDir) -> Diagnostic {
    let message = format!(
        "`{}` has changed or is gone since `{}` trained on it, so it may have had rows that `{}` holds out",
        trained.path,
        ancestor.path().display(),
        held.name
    );
    Diagnostic::warning(Code::TrainingFileChanged, held.path_span, message)
        .help("rows that were moved out of that file have been trained on; if there are none, ignore this")
}

/// The datasets of the evaluations, each with an evaluation that reads it.
fn evaluated(graph: &Graph) -> BTreeMap<DataId, Scope> {
    let scopes = (0..graph.evals.len() as u32).rev().map(Scope::Eval);
    scopes.flat_map(|scope| graph.loads(scope).map(move |(id, ..)| (id, scope))).collect()
}
