//! Evaluation of a pure expression and its gradients on a rank, for `rlhf eval`.

use rlhf_lang::compile::{Input, compile_expression};
use rlhf_lang::graph::ValueId;
use rlhf_lang::source::Sources;
use rlhf_plan::job::{EvalJob, Event};
use serde_json::{Value, json};

use crate::launch::{SingleRank, StopHandle};
use crate::{Error, Result};

/// An evaluation in progress.
pub struct Evaluation {
    rank: SingleRank,
    sources: Sources,
}

impl Evaluation {
    /// Compiles an expression with the modules `uses` in scope and starts its rank. `grad` has indices into `inputs`.
    pub fn start(
        expression: &str,
        uses: &[String],
        inputs: Vec<(Input, Value)>,
        grad: Vec<ValueId>,
    ) -> Result<Evaluation> {
        let (types, inputs): (Vec<Input>, _) = inputs.into_iter().unzip();
        let load = |path: &str| std::fs::read_to_string(path).ok();
        let compiled = compile_expression(expression, uses, &types, &load)
            .map_err(|(sources, diagnostics)| Error::from(diagnostics).with_sources(&sources))?;
        let job = EvalJob {
            graph: compiled.graph,
            root: compiled.value,
            inputs,
            grad,
        };
        Ok(Evaluation {
            rank: SingleRank::start("eval", &job, 1)?,
            sources: compiled.sources,
        })
    }

    /// Returns a handle that cancels the evaluation.
    pub fn stop_handle(&self) -> StopHandle {
        self.rank.stop_handle()
    }

    /// Waits for the value, or for an object of the value and its gradients. `None` if the evaluation was cancelled.
    pub fn wait(mut self) -> Result<Option<Value>> {
        while let Some(event) = self.rank.next_event()? {
            match event {
                Event::Value { value, grad: None } => return Ok(Some(value)),
                Event::Value { value, grad } => {
                    return Ok(Some(json!({ "value": value, "grad": grad })));
                }
                Event::Diagnostic(d) => return Err(Error::from(d).with_sources(&self.sources)),
                _ => {}
            }
        }
        Ok(None)
    }
}
