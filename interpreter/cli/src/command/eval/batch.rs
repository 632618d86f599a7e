//! `--batch`: the values of a recorded batch as the inputs of an expression.
//!
//! A record is the file in which a run has stored one batch: its rollouts, and the values of the program's names.

use std::path::Path;

use rlhf_driver::run_dir::batches;
use rlhf_driver::{Program, Result, RunDir};
use rlhf_formats::batch_record::{BatchRecord, RecordedResponse, RecordedValue, ValueKind, as_number};
use rlhf_lang::expression::{Expression, InputValue};
use rlhf_lang::graph::{Elem, ValueId};
use serde_json::{Value, json};

use crate::args::Eval;
use crate::{output, words};

/// A record, with the program of its run if it still lies in the run's directory.
pub struct Batch {
    record: BatchRecord,
    pub program: Option<Program>,
}

impl Batch {
    /// Reads a record, and says if it has only a part of its batch.
    pub fn open(path: &Path) -> Result<Batch> {
        let record = batches::read(path)?;
        if let Some(extent) = record.extent() {
            output::err(&format!("the record has {extent}, so reductions may differ from the run's\n"));
        }
        Ok(Batch { record, program: path.parent().and_then(|dir| RunDir::new(dir).program().ok()) })
    }

    /// Returns the recorded values that the expression needs, except those that the command line sets with `--let`
    /// (`given`) or `name=value`.
    ///
    /// Passing all values would not work: a selection of responses can reuse the name of an axis, so two recorded
    /// values may disagree about that axis.
    pub fn inputs(&self, args: &Eval, given: &[InputValue]) -> Result<Vec<InputValue>> {
        let (_, overrides) = words::split(&args.params)?;
        let overridden =
            Vec::from_iter(given.iter().map(|given| &given.input.name).chain(overrides.iter().map(|(name, _)| name)));
        let is_wanted = |name: &String| {
            // A param that was set for the run is always passed, so that it also applies to an edited copy of the
            // program that `--use` names.
            let was_set_for_run = self.program.iter().flat_map(|program| &program.params).any(|(set, _)| set == name);
            !overridden.contains(&name)
                && (was_set_for_run || args.grad.contains(name) || mentions(&args.expression, name))
        };

        // Functions read states and columns implicitly, so these are always included.
        let is_implicit = |value: &RecordedValue| {
            matches!(value.kind, ValueKind::State | ValueKind::Column)
                && value.elem != Elem::Chat
                && !overridden.contains(&&value.name)
        };

        let mut inputs = vec![];
        for value in self.record.values.iter().filter(|value| is_wanted(&value.name) || is_implicit(value)) {
            inputs.push(InputValue::typed(&value.name, value.elem, &value.axes, value.value.clone()));
        }
        // A rollout stands for its token ids, as in `len(roll, T)`.
        for rollout in self.record.rollouts.iter().filter(|rollout| is_wanted(&rollout.name)) {
            let axes = [rollout.axes.clone(), vec![rollout.token_axis.clone()]].concat();
            inputs.push(InputValue::typed(
                &rollout.name,
                Elem::Int,
                &axes,
                nested_ids(&rollout.responses, 0, rollout.axes.len()),
            ));
        }
        Ok(inputs)
    }

    /// Gives an expression the batch's iteration, and the run's treatment of unscored responses.
    pub fn apply_run_context(&self, expression: &mut Expression, inputs: &[InputValue]) {
        let number = |name: &str| self.value(name).map_or(1.0, |value| as_number(&value.value));
        expression.graph = expression.in_iteration(number("iteration"), number("iterations"));

        if self.record.has_unscored {
            let recorded =
                (0..).map(ValueId).zip(inputs).filter_map(|(id, given)| Some((id, self.value(&given.input.name)?)));
            let scores = recorded.clone().filter(|(_, value)| has_unscored(value));
            let trained = recorded.filter(|(_, value)| value.has_gradient);
            expression.mask_unscored(scores.map(|(id, _)| id).collect(), trained.map(|(id, _)| id).collect());
        }
    }

    /// With `--grad`, warns about each other value in the expression that had a gradient in the run. The record has
    /// only its numbers and not its formula, so no gradient flows through it here.
    pub fn warn_of_cut_gradients(&self, args: &Eval) {
        for RecordedValue { name, .. } in self.record.values.iter().filter(|value| value.has_gradient) {
            if !args.grad.is_empty() && !args.grad.contains(name) && mentions(&args.expression, name) {
                output::err(&format!(
                    "`{name}` has a gradient in the run, and is a constant here; write out its formula to include it\n"
                ));
            }
        }
    }

    /// Lists what an expression can read.
    pub fn print_names(&self) {
        let values = self.record.values.iter().filter(|value| value.kind != ValueKind::Param);
        let names = Vec::from_iter(values.map(|value| match &value.axes[..] {
            [] => value.name.clone(),
            axes => format!("{}[{}]", value.name, axes.join(", ")),
        }));
        output::err(&format!("the batch has {}\n", names.join(", ")));
    }

    fn value(&self, name: &str) -> Option<&RecordedValue> {
        self.record.values.iter().find(|value| value.name == name)
    }
}

/// Whether a value may derive from a reward, and is none for some response that the reward did not score. Older records
/// lack `reads_score`, so only an explicit `false` rules a value out.
fn has_unscored(value: &RecordedValue) -> bool {
    value.reads_score != Some(false) && value.elem == Elem::Float && !value.has_gradient && has_none(&value.value)
}

fn has_none(nested: &Value) -> bool {
    nested.as_array().map_or(nested.is_null(), |elements| elements.iter().any(has_none))
}

/// Whether the words of a name, such as `roll.logp`, follow each other in an expression.
fn mentions(expression: &str, name: &str) -> bool {
    let words = |text| {
        Vec::from_iter(str::split(text, |c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty()))
    };
    let name = words(name);
    words(expression).windows(name.len().max(1)).any(|window| window == name)
}

/// Arranges the token ids of responses as nested lists, with one level for each of the `axes` axes of their rollout:
/// `ids[row][sample]` for two. Each recursive call groups `responses` by their index along the axis `depth`.
fn nested_ids(responses: &[RecordedResponse], depth: usize, axes: usize) -> Value {
    if depth == axes {
        return json!(responses.first().map(|response| &response.ids));
    }
    responses
        .chunk_by(|a, b| a.index.get(depth) == b.index.get(depth))
        .map(|part| nested_ids(part, depth + 1, axes))
        .collect()
}
