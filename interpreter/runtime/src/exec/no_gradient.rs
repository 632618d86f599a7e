//! Notices a run that learns nothing.

use rlhf_lang::graph::NodeKind;

use super::context::Context;
use super::pass::Pass;
use crate::fault::Fault;

/// So many iterations without a gradient are no chance.
const ITERATIONS: usize = 5;
/// Gradients below this are what rounding leaves of none.
const NOTHING: f64 = 1e-8;

impl Context<'_> {
    /// Warns, once, when no training of several iterations in a row had a gradient.
    pub fn notice_standstill(&mut self, pass: &Pass) {
        let graph = &self.job.graph;
        let trains = graph.dag.order().filter_map(|id| {
            let node = graph.dag.node(id);
            match &node.kind {
                NodeKind::Train(train) => Some((node, train)),
                _ => None,
            }
        });
        let trains: Vec<_> = trains.collect();
        // After the block's own metrics come the loss and the norm; without rows both are NaN.
        let moves = trains.iter().any(|(_, train)| {
            let numbers = pass.trained(graph, train);
            let norm = numbers.get(train.metrics.len() + 1);
            norm.is_some_and(|norm| *norm > NOTHING)
        });
        self.still = if moves { 0 } else { self.still + 1 };
        let Some((node, _)) = trains.first().filter(|_| self.still == ITERATIONS) else {
            return;
        };
        let message = format!("{ITERATIONS} iterations had no gradient: nothing is learnt");
        let fault = Fault::code("R405", message).help(
            "most often all responses to a prompt get the same reward; samples.jsonl in the run's directory has \
             prompts, responses and rewards",
        );
        self.warn_once(fault.at(node.span));
    }
}
