//! Warnings that need a run's batches, but no model.
//!
//! Warnings about a loss (R422 to R424) evaluate expressions on the whole batch before their node runs, so their verdict does not
//! depend on minibatches or layouts. The graph decides which of them exist, and most programs have none.
//! Warnings about responses and rewards (R414, R415) read each finished iteration. Whether the run as a whole makes
//! progress is judged from its logs, by `ProgressGuard` of `rlhf-reports`.

mod dependence;
mod foreign_tokens;
mod reach;
mod scored_thoughts;
mod skipped_responses;
mod truncation;

use rlhf_graph::NodeId;
use rlhf_graph::diag::Code;

use crate::fault::{Fault, Result};
use crate::frame::Frame;
use crate::rollout::Rewards;
use crate::setup::Setup;
use truncation::TruncationCounts;

/// The state of the warnings of this rank's section.
pub struct Guards<'a> {
    setup: &'a Setup<'a>,
    /// The guards of nodes that have not warned yet.
    pending: Vec<NodeGuard>,
    truncation: TruncationCounts,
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
        Guards { setup, pending, truncation: TruncationCounts::default() }
    }

    /// Checks the responses and rewards of a finished iteration. Called on the ranks that compute the metrics.
    pub fn check_iteration(&mut self, rewards: &Rewards, frame: &Frame) -> Result<()> {
        let setup = self.setup;
        self.truncation.record(setup, frame)?;
        if setup.job.only_rank.is_none() {
            scored_thoughts::check(setup, rewards, frame)?;
        }
        Ok(())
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
