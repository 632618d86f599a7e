//! The dense MLP and the MoE on panels of rows.

use rlhf_checkpoint::config::Gate;
use rlhf_checkpoint::layers::{ActivationOp, LinearOp, MlpOp, MoeOp};
use rlhf_kernels::linear::{accumulate, activated, gated, project};
use rlhf_kernels::panel::Panels;

use super::params::CpuParams;
use super::row_by_row;
use crate::ops::router::{route_row, sigmoid};

/// The temporaries of MLPs.
#[derive(Default)]
pub(super) struct CpuMlp {
    activated: Panels,
    out: Panels,
    /// The experts that the current pass has selected, `[MoE layers, rows, k]`.
    pub selected: Vec<i64>,
}

impl CpuMlp {
    /// Adds an MLP's output for `x` to `sum`.
    pub fn add(&mut self, op: &MlpOp, params: &CpuParams, x: &Panels, sum: &mut Panels) {
        self.activate(op, params, 0, x);
        accumulate(&self.activated, &params.linear(&op.down), sum);
    }

    /// Adds the output of the local experts to `sum`. A row's experts add in the order of their numbers, whatever the batch.
    pub fn add_moe(&mut self, op: &MoeOp, params: &CpuParams, x: &Panels, sum: &mut Panels) {
        let logits = |linear: &LinearOp| {
            let mut logits = Panels::new(linear.outputs);
            project(x, &params.linear(linear), &mut logits);
            logits.to_rows()
        };

        let mut routed = vec![vec![]; op.router.experts];
        for (row, logits) in logits(&op.logits).chunks(op.router.experts).enumerate() {
            for (expert, weight) in route_row(op, logits) {
                routed[expert].push((row, weight));
                self.selected.push(expert as i64);
            }
        }

        self.out.widen(sum.features());
        let local_experts = routed[op.local.clone()].iter().enumerate();
        for (expert, routed) in local_experts.filter(|(_, routed)| !routed.is_empty()) {
            let rows: Vec<usize> = routed.iter().map(|(row, _)| *row).collect();
            self.activate(&op.experts, params, expert, &x.gather(&rows));
            let down = params.features(&op.experts.down, expert, 0..sum.features());
            project(&self.activated, &down, &mut self.out);
            for (i, &(row, weight)) in routed.iter().enumerate() {
                sum.add_row(row, &self.out, i, weight);
            }
        }

        match &op.shared {
            None => {}
            Some((shared, None)) => self.add(shared, params, x, sum),
            Some((shared, Some(gate))) => {
                self.activate(shared, params, 0, x);
                project(&self.activated, &params.linear(&shared.down), &mut self.out);
                for (row, logit) in logits(gate).into_iter().enumerate() {
                    sum.add_row(row, &self.out, row, sigmoid(logit));
                }
            }
        }
    }

    /// The up projection of one expert with its activation, fused where the kernels have that activation.
    fn activate(&mut self, op: &MlpOp, params: &CpuParams, expert: usize, x: &Panels) {
        let up = params.features(&op.up, expert, 0..op.up.outputs);
        let out = &mut self.activated;
        out.widen(op.width);
        match op.activation {
            ActivationOp::Fused(Gate::Gated(f)) => gated(x, f, &up, out),
            ActivationOp::Fused(Gate::Plain(f)) => activated(x, f, &up, out),
            ActivationOp::Function(function) => {
                let mut projected = Panels::new(op.up.outputs);
                project(x, &up, &mut projected);
                row_by_row(function, &[&projected], &[], out);
            }
        }
    }
}
