//! Looks inside an iteration: checks assertions, explains numbers that are not finite, and records batches.
//!
//! A *record* is a JSON file with the values of one batch. It is written for `--inspect`, and after a failure.
//!
//! Everything here is collective over a section, the ranks that run the same calls. It reads copies of the frame, which
//! holds the iteration's values, so it changes no number of the run.

mod assertions;
mod failure;
mod non_finite;
mod record;
mod responses;
mod values;

use std::collections::BTreeSet;
use std::path::Path;

use rlhf_base::{disk, secrets};
use rlhf_graph::{Expr, ExprRef, Graph, ModelId, Op, Train};
use rlhf_image::reference;
use rlhf_plan::job::Event;

use crate::events;
use crate::expr::{Env, subexpressions};
use crate::fault::{Fault, Result, guarded};
use crate::frame::{BatchRows, Frame};
use crate::setup::Setup;
pub use assertions::first_failed;
pub use failure::Failure;
pub use non_finite::{explain_update, explain_value, masked_in_updates, may_hide_nan, warn_of_hidden_nan};
use values::NamedValues;

/// An update whose forward pass has run.
pub struct InspectedUpdate<'a> {
    pub train: &'a Train,
    /// The update's number within the iteration, from 1.
    pub number: usize,
    /// The positions of its minibatch in the frame.
    pub rows: &'a BatchRows,
    /// For each forward call, the positions in the minibatch that it has computed.
    pub computed: Vec<BTreeSet<usize>>,
    /// The values of the minibatch, including the model's outputs. The outputs are detached from autograd, and each is
    /// on the rank that holds its response.
    pub env: Env,
}

impl InspectedUpdate<'_> {
    /// Whether a gradient can flow from each expression to the model.
    fn has_gradient(&self, graph: &Graph) -> Vec<bool> {
        let outputs = self.train.forwards.iter().flat_map(|forward| &forward.outputs);
        graph.depends_on(&outputs.map(|(_, id)| *id).collect(), Expr::differentiable_args)
    }

    /// The subexpressions of the loss that are outputs of the model, such as `logp(policy, roll)`. Distributions over
    /// the whole vocabulary are left out.
    fn outputs_in_loss(&self, graph: &Graph) -> Vec<ExprRef> {
        let outputs = self.train.forwards.iter().flat_map(|forward| &forward.outputs);
        let outputs = outputs.filter(|(_, id)| !self.env.distributions.contains_key(id));
        let is_output = |expr: &ExprRef| outputs.clone().any(|(_, id)| graph.expr(*expr).op == Op::Value(*id));
        subexpressions(graph, self.train.loss).into_iter().filter(is_output).collect()
    }
}

/// A batch to be recorded: the iteration's values, and the update in progress if there is one.
pub struct InspectedBatch<'a> {
    pub frame: &'a Frame,
    /// The model that is to be updated.
    pub model: Option<ModelId>,
    pub update: Option<&'a InspectedUpdate<'a>>,
}

/// Whether the run computes meaningful values. Under `--only-rank`, a single rank runs against fake peers, so its
/// values mean nothing, and are neither checked nor recorded.
pub fn has_real_values(setup: &Setup) -> bool {
    setup.job.only_rank.is_none()
}

/// Whether `--inspect` names this iteration.
pub fn is_due(setup: &Setup, iteration: usize) -> bool {
    has_real_values(setup) && setup.job.inspect.contains(&iteration)
}

/// Records a batch. The section whose first rank is `writer` builds the record, and `writer` writes the file. The ranks
/// of other sections do nothing.
///
/// A failure to record is only a warning, unless communication with another rank has failed.
pub fn record(setup: &Setup, batch: &InspectedBatch, failure: Option<&Failure>, writer: usize) -> Result<()> {
    if setup.program.section(setup.rank).start != writer {
        return Ok(());
    }

    let iteration = batch.frame.iteration;
    let written = guarded(|| {
        let graph = &setup.graph.with_inspected_exprs();
        let record = record::build(setup, NamedValues::new(graph, batch, failure)?, batch, failure)?;
        if setup.rank == writer {
            let path = Path::new(&setup.job.out).join(record.file_name());
            let json = serde_json::to_string(&record).map_err(std::io::Error::from)?;
            disk::put(&path, for_readers(&json).as_bytes())?;
            events::emit(Event::Recorded { iteration, path: path.display().to_string() });
        }
        Ok(())
    });

    let is_communication_failure = |fault: &Fault| fault.lost.is_some();
    match written {
        Err(fault) if !is_communication_failure(&fault) => {
            setup.warn_once_by(
                writer,
                Fault::new(format!("the batch of iteration {iteration} cannot be recorded: {fault}")),
            );
            Ok(())
        }
        written => written,
    }
}

/// Prepares a record's JSON for its readers: shows each image as `<image DIGEST>`, masks secrets, and turns big
/// integers from their internal wrapper objects back into numbers.
fn for_readers(json: &str) -> String {
    let masked = secrets::mask_known_in_json(&reference::shown(json));
    rlhf_text::big_integers::unwrap(&masked).into_owned()
}
