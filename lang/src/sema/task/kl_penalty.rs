//! `with_kl(loss, roll)`: the setting `beta` for algorithms that have no KL penalty of their own.
//!
//! It cannot be a library function, because the reference model must not exist when `beta` is 0.

use crate::ast::{Arg, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{ForwardOutput, ModelId, ModelKind};
use crate::sema::exprs::args::required;
use crate::sema::{Env, Sema, Val};
use crate::source::Span;

impl Sema<'_> {
    /// Lowers `with_kl(loss, roll)` to `plus_kl(loss, logp(policy, roll), logp(anchor, roll))` of `std.settings`, where
    /// `anchor` is a frozen copy of the trained model. If `beta` is 0, the result is `loss` itself.
    pub(crate) fn with_kl(&mut self, span: Span, callee: &Name, args: &[Arg], env: &mut Env) -> Option<Val> {
        let [loss_arg, rollout_arg] = self.fixed_arguments(callee, args, &[required("loss"), required("rollout")])?;
        let loss = self.val(loss_arg?, env)?;
        let rollout = self.val(rollout_arg?, env)?;
        let Some(policy) = self.train_block.as_ref().map(|block| block.model) else {
            let diagnostic = Diagnostic::error(Code::Misplaced, span, "`with_kl` is outside `train`");
            return self.fail(diagnostic.help("as in `minimize with_kl(mean(loss), roll)`"));
        };
        if self.setting_value("beta")?.number() == Some(0.0) {
            return Some(loss);
        }

        let anchor = self.reference_model(policy, span);
        let reference = Name { text: format!("{}_logp", self.graph.model(anchor).name), span };
        let mut values = vec![loss];
        // The policy's pass is part of the `train` block. The anchor's is a node of its own, so it needs a name.
        for (model, name) in [(policy, None), (anchor, Some(&reference))] {
            let (args, mut env) = self.as_arguments(&[Val::Model(model), rollout.clone()], span);
            let logp = Name { text: "logp".into(), span };
            values.push(self.forward_call(ForwardOutput::Logp, span, &logp, &args, &mut env, name)?);
        }
        self.inline_with(self.modules.function_of(self.modules.settings?, "plus_kl")?, callee, &values)
    }

    /// The frozen copy of a model, which is added if the program has none.
    fn reference_model(&mut self, policy: ModelId, span: Span) -> ModelId {
        match self.graph.models.iter().position(|model| model.kind == ModelKind::Frozen(policy)) {
            Some(index) => ModelId(index as u32),
            None => self.add_model(&Name { text: self.unused_item_name("anchor"), span }, ModelKind::Frozen(policy)),
        }
    }
}
