//! The check of the `Example:` lines of a program, its task and its libraries. One rank evaluates them all, as a run would.
//!
//! An example compiles to one job for each expression that it needs evaluated. The rank returns the outcomes of all
//! jobs as one list, in the same order.

use std::path::Path;
use std::sync::{Mutex, PoisonError};

use rlhf_base::secrets;
use rlhf_lang::compile::Compiled;
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::display::number;
use rlhf_lang::expression::example::{Example, examples};
use rlhf_lang::source::FileId;
use rlhf_plan::job::{EvalJob, Event};
use serde_json::{Value, json};

use crate::launch::{SingleRank, Target};
use crate::{Error, Program, Result, Trust};

/// Result of [`check`].
#[derive(Default)]
pub struct ExampleReport {
    pub diagnostics: Vec<Diagnostic>,
    /// The sentence that says why no example was evaluated.
    pub unchecked: Option<String>,
}

/// The value of one expression, or its error.
type Outcome = Result<Value, Box<Diagnostic>>;

/// Evaluates the examples in the user's files. Without any, it starts no process.
pub fn check(program: &Program, compiled: &Compiled, trust: Trust) -> ExampleReport {
    let mut report = ExampleReport::default();
    // The examples would repeat the program's errors.
    if compiled.diagnostics.iter().any(|diagnostic| diagnostic.is_language_error()) {
        return report;
    }

    let examples = compile(program, compiled, &mut report.diagnostics);
    let jobs = Vec::from_iter(examples.iter().flat_map(|(_, jobs)| jobs));
    let outcomes = if jobs.is_empty() {
        Ok(vec![])
    } else if trust == Trust::Nothing {
        // Starting a rank begins with a search for libtorch, which may run the project's Python.
        Err(String::from("no process is started when scripts are disabled"))
    } else {
        evaluate(json!(jobs)).map_err(|error| error.to_string())
    };

    match outcomes.map(Vec::into_iter) {
        Err(reason) => {
            report.unchecked = Some(format!("{} not evaluated: {reason}", number::count(examples.len(), "example")))
        }
        Ok(mut outcomes) => {
            for (example, jobs) in &examples {
                let example_outcomes = Vec::from_iter(outcomes.by_ref().take(jobs.len()));
                report.diagnostics.extend(match example_outcomes.into_iter().collect::<Result<Vec<_>, _>>() {
                    Ok(values) => example.mismatch(&values),
                    Err(error) => Some(example.not_evaluated(&[*error])),
                });
            }
        }
    }

    report.diagnostics.sort_by_key(Diagnostic::span);
    report.diagnostics.iter_mut().for_each(secrets::mask_diagnostic);
    ExampleReport { diagnostics: rlhf_check::silence(report.diagnostics, &compiled.sources), ..report }
}

/// Compiles the examples of the program and of the files that it imports, and returns each with its jobs. An example
/// that does not compile adds its error to `diagnostics`.
fn compile(program: &Program, compiled: &Compiled, diagnostics: &mut Vec<Diagnostic>) -> Vec<(Example, Vec<EvalJob>)> {
    let mut ready = vec![];
    let program_file = FileId(0);
    let user_sources =
        compiled.sources.iter().filter(|(id, source)| *id == program_file || compiled.imports.contains(&source.name));
    for (id, source) in user_sources {
        // The imports of a task that the run has chosen are relative to the task's folder.
        let task_folders =
            compiled.tasks.iter().filter_map(|task| Path::new(&compiled.sources.get(*task).name).parent());
        let task_folder =
            task_folders.filter(|folder| id != program_file && Path::new(&source.name).starts_with(folder)).max();
        let load = |path: &str| {
            let beside_task = task_folder.map(|folder| folder.join(path).display().to_string());
            program.imported_text(beside_task.filter(|path| compiled.imports.contains(path)).as_deref().unwrap_or(path))
        };

        for example in examples(id, source) {
            match example.and_then(|example| Ok((example.compile(source, &load)?, example))) {
                Err(diagnostic) => diagnostics.push(*diagnostic),
                Ok((graphs, example)) => {
                    let inputs = Vec::from_iter(example.inputs.iter().map(|input| input.value.clone()));
                    let job = |(graph, root)| EvalJob { graph, root, inputs: inputs.clone(), grad: vec![] };
                    ready.push((example, graphs.into_iter().map(job).collect()));
                }
            }
        }
    }
    ready
}

/// Evaluates a list of jobs. The last answer is kept, since the runs of a sweep all ask the same.
fn evaluate(jobs: Value) -> Result<Vec<Outcome>> {
    static CACHE: Mutex<(Value, Vec<Outcome>)> = Mutex::new((Value::Null, vec![]));
    let mut cache = CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    let (cached_jobs, cached_outcomes) = &*cache;
    if *cached_jobs == jobs {
        return Ok(cached_outcomes.clone());
    }

    let sealed = secrets::sealed_json(&jobs).map_err(|error| Error::failed(error.to_string(), "start again"))?;
    let outcomes = match SingleRank::start("examples", &sealed, 1, &Target::Cpu)?.next_event()? {
        Some(Event::Value { value, .. }) => serde_json::from_value::<Vec<Outcome>>(value).ok(),
        _ => None,
    };
    let outcomes =
        outcomes.ok_or_else(|| Error::failed("`rlhf-rank` is of another version", "build or install it again"))?;
    *cache = (jobs, outcomes.clone());
    Ok(outcomes)
}
