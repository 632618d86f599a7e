//! L001 for bindings that are never read.

use crate::diag::{Code, Diagnostic};
use crate::graph::{AxisSize, ForwardOutput, ModelKind, Op};
use crate::sema::{Env, LocalKind, Sema, Val};

impl Sema<'_> {
    /// L001 for the bindings from `start` on.
    pub(crate) fn warn_unused(&mut self, env: &Env, start: usize) {
        for local in &env.locals[start..] {
            let is_row_subset = match local.val {
                Val::Axis(a) => matches!(self.graph.axis(a).size, AxisSize::Subset(_)),
                _ => false,
            };
            let should_be_used = local.kind == LocalKind::Binding || is_row_subset;
            if should_be_used && !local.used && !local.name.starts_with('_') {
                let warning = Diagnostic::warning(
                    Code::UnusedBinding,
                    local.span,
                    format!("`{}` is never used", local.name),
                )
                .help(match self.reference_logp_source(&local.val) {
                    Some((model, rollout)) => format!(
                        "subtract it from the trained log-probabilities in the loss, as in `logp({model}, {rollout}) - {}`, or remove it",
                        local.name
                    ),
                    None => "remove it, or begin its name with `_` to keep it".into(),
                });
                self.report(warning);
            }
        }
    }

    /// If `val` is `logp(anchor, roll)` with `anchor = frozen(policy)`, returns the names `policy` and `roll`.
    fn reference_logp_source(&self, val: &Val) -> Option<(&str, &str)> {
        let Val::Expr(e) = val else { return None };
        let Op::Value(value) = self.graph.expr(*e).op else {
            return None;
        };
        let mut passes = self.draft.nodes.iter().flat_map(|n| n.kind.forwards());
        let pass = passes.find(|f| f.outputs.contains(&(ForwardOutput::Logp, value)))?;

        // After an error elsewhere, the model or the rollout may be missing.
        let models = &self.graph.models;
        let ModelKind::Frozen(origin) = models.get(pass.model.0 as usize)?.kind else {
            return None;
        };
        let rollout = self.graph.rollouts.get(pass.rollout.0 as usize)?;
        Some((&models.get(origin.0 as usize)?.name, &rollout.name))
    }
}
