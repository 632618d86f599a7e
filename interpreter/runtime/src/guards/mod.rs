//! Warnings about a loss that need its batch: R422, R423 and R424.
//!
//! The graph decides which guards exist, and most programs have none. A guard evaluates expressions on the whole batch before its
//! node runs. It reads no model, so its verdict does not depend on minibatches or layouts.

mod dependence;
mod foreign_tokens;
mod reach;
mod skipped_responses;

use rlhf_graph::NodeId;
use rlhf_graph::diag::Code;

use crate::fault::{Fault, Result};
use crate::frame::Frame;
use crate::setup::Setup;

/// The guards of this rank's section that have not warned yet, each with its node.
pub struct Guards<'a> {
    setup: &'a Setup<'a>,
    pending: Vec<NodeGuard>,
}

type NodeGuard = (NodeId, Box<dyn Guard>);

/// The test for one mistake.
trait Guard {
    /// The code of the warning.
    fn code(&self) -> Code;

    /// The warning, if this batch shows the mistake. Collective over the section, whose ranks all get the same result.
    fn check(&self, setup: &Setup, frame: &Frame) -> Result<Option<Fault>>;
}

impl<'a> Guards<'a> {
    pub fn new(setup: &'a Setup<'a>) -> Self {
        let mut pending = foreign_tokens::guards(setup.graph);
        pending.extend(skipped_responses::guards(setup.graph));

        // Every section that runs a node has its whole batch, so only the section of the node's first rank checks it.
        // With `only_rank` the other ranks are simulated, and there is no real batch to check.
        let section = setup.program.section(setup.rank);
        let first_rank = |node: NodeId| setup.job.placement.mesh(node).map_or(0, |mesh| mesh.first);
        pending.retain(|(node, _)| section.contains(&first_rank(*node)) && setup.job.only_rank.is_none());
        Guards { setup, pending }
    }

    /// Runs the guards of a node, and removes those that warn, so that each warns only once. Collective over the
    /// section, if the node has any guards.
    pub fn check(&mut self, node: NodeId, frame: &Frame) {
        let setup = self.setup;
        self.pending.retain(|(guarded, guard)| {
            if *guarded != node {
                return true;
            }

            // A guard never ends a run. If a rank is lost or an expression fails, the node itself reports that next.
            let warning = match tch::no_grad(|| guard.check(setup, frame)) {
                Ok(Some(warning)) => warning,
                Err(fault) if fault.lost.is_none() => {
                    let message = format!("this loss is not checked for {}: {fault}", guard.code());
                    Fault::new(message).at(setup.graph.dag.node(node).span)
                }
                _ => return true,
            };

            if setup.rank == setup.program.section(setup.rank).start {
                setup.warn_once_on_rank(warning.diagnostic.message.clone(), warning);
            }
            false
        });
    }
}
