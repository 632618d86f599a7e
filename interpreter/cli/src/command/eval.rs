//! `rlhf eval`: a pure expression over JSON values.

mod input;

use rlhf_driver::eval::Evaluation;
use rlhf_driver::{Error, Result};
use rlhf_lang::graph::ValueId;

use crate::args::Eval;
use crate::{output, signals};
use input::InputValue;

/// Prints the value, or with `--grad` an object of the value and its gradients.
pub fn eval(args: &Eval) -> Result<u8> {
    let given: Vec<InputValue> = args
        .lets
        .iter()
        .map(|text| InputValue::parse(text))
        .collect::<Result<_>>()?;
    let grad = args
        .grad
        .iter()
        .map(|name| position(&given, name))
        .collect::<Result<_>>()?;
    let inputs = given.into_iter().map(|g| (g.input, g.value)).collect();
    let evaluation = Evaluation::start(&args.expression, &args.uses, inputs, grad)?;
    let handle = evaluation.stop_handle();
    signals::on_interrupt(move || handle.interrupt())?;
    let value = evaluation.wait()?.inspect(output::object);
    Ok(value.map_or(signals::INTERRUPTED, |_| 0))
}

fn position(given: &[InputValue], name: &str) -> Result<ValueId> {
    match given.iter().position(|g| g.input.name == name) {
        Some(i) => Ok(ValueId(i as u32)),
        None => {
            let names: Vec<&str> = given.iter().map(|g| g.input.name.as_str()).collect();
            Err(Error::usage(
                format!("`--grad {name}` names no input"),
                if names.is_empty() {
                    "give it as `--let name=value`".into()
                } else {
                    format!("inputs: {}", names.join(", "))
                },
            ))
        }
    }
}
