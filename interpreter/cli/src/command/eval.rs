//! `rlhf eval`: a pure expression over JSON values.

mod batch;
mod input;
mod scope;

use rlhf_driver::launch::{SingleRank, Target};
use rlhf_driver::{Error, Result, program, shell};
use rlhf_lang::expression::InputValue;
use rlhf_lang::graph::ValueId;
use rlhf_plan::job::{EvalJob, Event};
use serde_json::json;

use crate::args::Eval;
use crate::{output, signals};
use batch::Batch;
use scope::Scope;

/// Prints the value, or with `--grad` an object of the value and its gradients.
pub fn eval(args: &Eval) -> Result<u8> {
    // With inputs, a word such as `grpo` may name one of them rather than the shipped program.
    let has_inputs = !args.lets.is_empty() || args.batch.is_some();
    let names_program =
        args.expression.ends_with(".rlhf") || (program::shipped(&args.expression).is_some() && !has_inputs);
    if names_program {
        let name = shell::quoted(&args.expression);
        return Err(Error::usage(
            format!("`rlhf eval` computes an expression, and `{name}` is a program"),
            format!("`rlhf run {name} --iterations 0` runs its evaluations without training"),
        ));
    }

    let mut given: Vec<InputValue> = args.lets.iter().map(|text| input::parse(text)).collect::<Result<_>>()?;
    let mut scope = Scope::of(args)?;
    let batch = args.batch.as_deref().map(Batch::open).transpose()?;
    if let Some(batch) = &batch {
        given.extend(batch.inputs(args, &given)?);
        scope.fall_back_to(batch.program.clone());
    }

    let grad = args.grad.iter().map(|name| input_id(&given, name)).collect::<Result<_>>()?;
    let mut compiled = scope.compile(args, &given).inspect_err(|_| batch.iter().for_each(Batch::print_names))?;
    if let Some(batch) = &batch {
        batch.apply_run_context(&mut compiled, &given);
        batch.warn_of_cut_gradients(args);
    }

    let inputs = given.into_iter().map(|input| input.value).collect();
    let job = EvalJob { graph: compiled.graph, root: compiled.value, inputs, grad };
    let mut rank = SingleRank::start("eval", &job, 1, &Target::Cpu)?;
    let handle = rank.stop_handle();
    signals::on_interrupt(move || handle.interrupt())?;

    let value = loop {
        match rank.next_event()? {
            Some(Event::Value { value, grad: None }) => break value,
            Some(Event::Value { value, grad }) => break json!({ "value": value, "grad": grad }),
            Some(Event::Diagnostic(diagnostic)) => {
                return Err(Error::from(diagnostic).with_sources(&compiled.sources));
            }
            Some(_) => {}
            None => return Ok(signals::INTERRUPTED),
        }
    };
    output::object(&value);
    Ok(0)
}

fn input_id(inputs: &[InputValue], name: &str) -> Result<ValueId> {
    let names: Vec<&str> = inputs.iter().map(|given| given.input.name.as_str()).collect();
    let help = match names.iter().position(|n| *n == name) {
        Some(i) => return Ok(ValueId(i as u32)),
        None if names.is_empty() => "give it as `--let name=value`".into(),
        None => format!("inputs: {}", names.join(", ")),
    };
    let message = format!("`--grad {name}` names no input");
    Err(Error::usage(message, help))
}
