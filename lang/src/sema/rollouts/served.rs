//! Models behind an inference server, as in `model teacher = causal(name, engine: vllm(url))`.
//!
//! Such a model is not among the models of the graph, since no rank loads it. Each call of it has its description.

use crate::ast::{self, Expr, ExprKind};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Engine, ExprRef, ForwardOutput, Node, NodeKind, Op, RolloutId, Served, ServedModel, ValueId};
use crate::sema::exprs::args::{label, required};
use crate::sema::{Env, Sema, Val};
use crate::source::Span;

/// A request for one output of a served model.
pub(super) struct ServedCall {
    /// The index among the served models.
    pub model: usize,
    pub rollout: RolloutId,
    pub output: ForwardOutput,
    pub temperature: f64,
    pub name: String,
    pub span: Span,
}

impl Sema<'_> {
    /// Whether a declaration has an `engine:`. An engine with an empty URL does not count, so that a param can choose.
    pub(crate) fn is_served(&mut self, item: &ast::Model) -> bool {
        let ExprKind::Call { args, .. } = self.model_call(item).kind else { return false };
        let engine = args.iter().find(|arg| arg.label.as_ref().is_some_and(|label| label.text == "engine"));
        engine.is_some_and(|engine| !self.has_empty_url(&engine.value))
    }

    /// Lowers the declaration of a served model, and returns its index.
    pub(crate) fn served_model(&mut self, item: &ast::Model) -> Option<usize> {
        let call = self.model_call(item);
        let (callee, args) = self.call_parts(&call)?;
        if callee.text != "causal" {
            let error =
                Diagnostic::error(Code::WrongModel, callee.span, "only a `causal` model can be behind a server");
            return self
                .fail(error.help("remove `engine:`; a reward model behind a server is a `reward` with `http(…)`"));
        }
        if let Some(option) = args.iter().filter_map(|arg| arg.label.as_ref()).find(|label| label.text == "optim") {
            let error = Diagnostic::error(Code::WrongModel, option.span, "a model behind a server cannot be trained");
            return self
                .fail(error.help("to sample from a trained model through a server, move `engine:` to `generate`"));
        }

        let slots = [required("checkpoint"), label("engine"), label("dtype")];
        let [checkpoint, engine, dtype] = self.fixed_arguments(callee, args, &slots)?;
        let env = &mut Env::of_program();
        let model = ServedModel {
            name: item.name.text.clone(),
            checkpoint: self.text_of(checkpoint?, env, "checkpoint")?,
            engine: self.engine(engine?, env)?,
            dtype: dtype.and_then(|dtype| self.dtype(dtype)),
        };
        self.draft.served.push(model);
        Some(self.draft.served.len() - 1)
    }

    /// Lowers `logp(teacher, roll)` for a served model. All outputs for one rollout come from the same requests.
    pub(super) fn served_call(&mut self, call: ServedCall) -> Option<ExprRef> {
        let ServedCall { rollout, output, name, span, .. } = &call;
        self.check_served_call(&call)?;
        let scope = self.body.as_ref()?.scope;
        let model = self.draft.served[call.model].clone();
        let ty = self.output_type(*rollout, *output);

        let is_same = |node: &Node| {
            node.scope == scope
                && node.kind.served().is_some_and(|call| call.model == model && call.rollout == *rollout)
        };
        let index = self.draft.nodes.iter().position(is_same).unwrap_or_else(|| {
            let served = Served { model: model.clone(), rollout: *rollout, outputs: vec![], top_k: 0 };
            let kind = NodeKind::Served(Box::new(served));
            self.draft.nodes.push(Node { name: name.clone(), scope, kind, span: *span });
            self.draft.nodes.len() - 1
        });

        let known = self.draft.nodes[index].kind.served()?.outputs.iter().find(|(kind, _)| kind == output).copied();
        let value = known.map_or_else(|| self.value(name, ty.clone(), *span), |(_, value)| value);
        if let NodeKind::Served(served) = &mut self.draft.nodes[index].kind
            && known.is_none()
        {
            served.outputs.push((*output, value));
        }
        Some(self.emit(Op::Value(value), vec![], ty, *span))
    }

    /// The served call that gives a value, if there is one.
    pub(crate) fn served_call_of(&mut self, value: ValueId) -> Option<&mut Served> {
        self.draft.nodes.iter_mut().find_map(|node| match &mut node.kind {
            NodeKind::Served(served) if served.outputs.iter().any(|(_, own)| *own == value) => Some(&mut **served),
            _ => None,
        })
    }

    /// Refuses a served model where the weights are needed.
    pub(crate) fn unless_served(&mut self, val: Val, span: Span) -> Option<Val> {
        let Val::Served(index) = val else { return Some(val) };
        let message = format!("`{}` is behind a server, so only `logp` can call it", self.draft.served[index].name);
        let help = "remove `engine:` from its declaration to load it; `generate` has an option `engine:` of its own";
        self.fail(Diagnostic::error(Code::WrongModel, span, message).help(help))
    }

    /// Refuses a server that both samples and scores. It would score with the weights that the run has sent to it.
    pub(crate) fn check_separate_servers(&mut self, sampling: &Engine) -> Option<()> {
        let shares_url = |model: &&ServedModel| model.engine.urls().iter().any(|url| sampling.urls().contains(url));
        let Some(model) = self.draft.served.iter().find(shares_url) else { return Some(()) };

        let message = format!("this is the server of `{}`, whose weights sampling would replace", model.name);
        let error = Diagnostic::error(Code::BadOption, sampling.span, message).label(model.engine.span, "also here");
        self.fail(error.help("start a server for each, on different ports"))
    }

    /// Refuses what vLLM and SGLang do not compute for the tokens of a prompt.
    fn check_served_call(&mut self, call: &ServedCall) -> Option<()> {
        let model = &self.draft.served[call.model].name;
        let (problem, help) = if !matches!(call.output, ForwardOutput::Logp | ForwardOutput::Distribution) {
            (format!("has no `{}`", call.output.name()), "use `logp`, or load the model by removing its `engine:`")
        } else if call.temperature != 1.0 {
            let problem = format!("cannot score at temperature {}", call.temperature);
            (problem, "servers score at temperature 1; sample at that, or write `temperature: 1` in this call")
        } else if self.draft.origins[call.rollout.0 as usize].truncation.is_some() {
            ("cannot renormalize over the tokens that sampling keeps".into(), "sample without `renormalize`")
        } else {
            return Some(());
        };
        let message = format!("`{model}` is behind a server, which {problem}");
        self.fail(Diagnostic::error(Code::WrongModel, call.span, message).help(help))
    }

    fn has_empty_url(&mut self, engine: &Expr) -> bool {
        let env = &mut Env::of_program();
        let Some(ExprKind::Call { args, .. }) = self.chosen_engine(engine, env).map(|engine| &engine.kind) else {
            return false;
        };
        let urls = args.first().and_then(|url| self.texts_of(&url.value, env, "url"));
        urls.is_some_and(|urls| urls.concat().trim().is_empty())
    }
}
