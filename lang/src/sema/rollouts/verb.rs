//! Forward passes over rollouts: `logp`, `entropy`, `value` and `score`.
//!
//! A *verb* is the name of such a call. Verbs on the same model, rollout and temperature are outputs of one shared
//! pass. Inside `train`, a pass of the trained model is differentiable and belongs to the block. Any other pass is a
//! node.

use crate::ast::{Arg, Expr, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{
    Elem, ExprRef, Forward, ForwardOutput, ModelId, ModelKind, Node, NodeKind, Op, Per, RolloutId, Scope, Type, ValueId,
};
use crate::sema::exprs::args::{label, required};
use crate::sema::{Env, Sema, UsedItem, Val};
use crate::source::Span;

use super::served::ServedCall;

/// The model of a call.
#[derive(Clone, Copy)]
enum Scorer {
    Loaded(ModelId),
    /// The index of a model behind a server.
    Served(usize),
}

impl Sema<'_> {
    /// The current step or evaluation. Reports the use of `verb` outside both.
    pub(crate) fn require_body(&mut self, span: Span, verb: &str) -> Option<Scope> {
        match &self.body {
            Some(body) => Some(body.scope),
            None => self.fail(
                Diagnostic::error(Code::Misplaced, span, format!("`{verb}` cannot appear here"))
                    .help("model calls belong in `step` and `eval`"),
            ),
        }
    }

    pub(crate) fn model_argument(&mut self, expr: &Expr, verb: &str, env: &mut Env) -> Option<ModelId> {
        let val = self.val(expr, env)?;
        self.loaded_model(val, expr, verb)
    }

    /// The model that the argument `expr` has as its value, which must have weights on the ranks.
    fn loaded_model(&mut self, val: Val, expr: &Expr, verb: &str) -> Option<ModelId> {
        match self.unless_served(val, expr.span)? {
            Val::Model(model) => {
                self.used.insert(UsedItem::Model(model.0 as usize));
                self.check_not_after_training(model, expr.span)?;
                Some(model)
            }
            Val::Poison => None,
            _ => {
                let text = self.quote(expr.span);
                self.fail(Diagnostic::error(
                    Code::WrongModel,
                    expr.span,
                    format!("`{verb}` takes a model first, and {text} is not one"),
                ))
            }
        }
    }

    /// E023: a model cannot be read after its `train` in the same step.
    fn check_not_after_training(&mut self, model: ModelId, span: Span) -> Option<()> {
        let in_step = self.body.as_ref().is_some_and(|b| b.scope == Scope::Step);
        let Some((_, first)) = self.effects.trained.iter().find(|(trained, _)| *trained == model) else {
            return Some(());
        };
        if !in_step {
            return Some(());
        }

        let first = *first;
        let name = self.graph.model(model).name.clone();
        let line = self.line(first);
        self.fail(
            Diagnostic::error(
                Code::ReadAfterTraining,
                span,
                format!("`{name}` is read after its training on line {line}: before or after the update?"),
            )
            .label(first, "trained here")
            .help("move it above `train` to read the weights before the update; the next iteration reads the new ones"),
        )
    }

    /// E033 unless a model has the head that an output needs.
    fn check_head(&mut self, model: ModelId, output: ForwardOutput, verb: &str, at: Span) -> Option<()> {
        let per = match output {
            ForwardOutput::Logp | ForwardOutput::Entropy | ForwardOutput::Distribution => {
                return self.check_lm_head(model, verb, at);
            }
            ForwardOutput::Value | ForwardOutput::End => Per::Token,
            ForwardOutput::Score => Per::Response,
        };
        let actual = match self.graph.head(model) {
            ModelKind::Scalar { per: has, .. } if *has == per => return Some(()),
            ModelKind::Scalar { per, .. } => format!("`scalar(per: {})`", per.name()),
            _ => "a language model".to_string(),
        };

        let is_first_report = self.wrong_head.insert(model);
        if !is_first_report {
            return None;
        }
        let name = self.graph.model(model).name.clone();
        let declared = self.graph.model(model).span;
        let expected = match per {
            Per::Token => "a per-token scalar head",
            Per::Response => "a per-response scalar head",
        };
        self.fail(
            Diagnostic::error(Code::WrongModel, at, format!("`{verb}` reads {expected}, but `{name}` is {actual}"))
                .label(declared, "declared here")
                .help(format!("as in `model {name} = scalar(checkpoint, per: {})`", per.name())),
        )
    }

    /// E033 unless a model gives distributions over tokens.
    pub(crate) fn check_lm_head(&mut self, model: ModelId, verb: &str, at: Span) -> Option<()> {
        let ModelKind::Scalar { per, .. } = self.graph.head(model) else {
            return Some(());
        };
        let suitable_verb = match per {
            Per::Token => "value",
            Per::Response => "score",
        };
        let is_first_report = self.wrong_head.insert(model);
        if !is_first_report {
            return None;
        }

        let per = per.name();
        let name = self.graph.model(model).name.clone();
        let declared = self.graph.model(model).span;
        self.fail(
            Diagnostic::error(
                Code::WrongModel,
                at,
                format!("`{verb}` reads a language model, but `{name}` is `scalar(per: {per})`"),
            )
            .label(declared, "declared here")
            .help(format!("`{suitable_verb}({name}, …)` reads it; a language model is `causal(…)`")),
        )
    }

    /// The type of an output of a forward pass over a rollout.
    pub(super) fn output_type(&self, rollout: RolloutId, output: ForwardOutput) -> Type {
        let r = self.graph.rollout(rollout);
        let mut axes = r.axes();
        if !matches!(output, ForwardOutput::End | ForwardOutput::Score) {
            axes.push(r.tokens);
        }
        Type { elem: Elem::Float, axes }
    }

    /// `v.end` on a result of `value`: the value of the state after the last token.
    pub(crate) fn value_end(&mut self, values: ValueId, span: Span) -> Option<ExprRef> {
        let pass = self.critic_pass(values)?;
        let rollout = pass.rollout;
        let existing = output_of(pass, ForwardOutput::End);

        let ty = self.output_type(rollout, ForwardOutput::End);
        let end = match existing {
            Some(end) => end,
            None => {
                let declared = self.graph.value(values).clone();
                let end = self.value(&format!("{}.end", declared.name), ty.clone(), declared.span);
                self.critic_pass(values)?.outputs.push((ForwardOutput::End, end));
                end
            }
        };
        Some(self.emit(Op::Value(end), vec![], ty, span))
    }

    /// The forward pass whose `value(…)` output is `values`, in the current `train` block or among the nodes.
    fn critic_pass(&mut self, values: ValueId) -> Option<&mut Forward> {
        let in_block = self.train_block.iter_mut().flat_map(|block| &mut block.forwards);
        let in_nodes = self.draft.nodes.iter_mut().filter_map(|node| match &mut node.kind {
            NodeKind::Forward(forward) => Some(forward),
            _ => None,
        });
        in_block.chain(in_nodes).find(|forward| forward.outputs.contains(&(ForwardOutput::Value, values)))
    }

    /// `logp(m, roll)`, `entropy(m, roll)`, `value(m, roll)`, `score(m, roll)`: outputs of one pass.
    pub(crate) fn forward_call(
        &mut self,
        output: ForwardOutput,
        span: Span,
        callee: &Name,
        args: &[Arg],
        env: &mut Env,
        name: Option<&Name>,
    ) -> Option<Val> {
        let uses_lm_head = matches!(output, ForwardOutput::Logp | ForwardOutput::Entropy | ForwardOutput::Distribution);
        let mut slots = vec![required("model"), required("rollout")];
        if uses_lm_head {
            slots.push(label("temperature"));
        }
        slots.push(label("prompt"));
        let mut matched = self.arguments(callee, args, &slots)?;
        let prompt = matched.pop()?;
        let [model_arg, rollout_arg] = *matched.first_chunk()?;
        let temperature_arg = matched.get(2).copied().flatten();

        let scope = self.require_body(span, &callee.text)?;
        let scorer = match self.val(model_arg?, env)? {
            Val::Served(index) => Scorer::Served(index),
            other => {
                let model = self.loaded_model(other, model_arg?, &callee.text)?;
                self.check_head(model, output, &callee.text, model_arg?.span)?;
                Scorer::Loaded(model)
            }
        };
        let rollout = match self.val(rollout_arg?, env)? {
            Val::Rollout(r) => r,
            Val::Poison => return None,
            _ => {
                let text = self.quote(rollout_arg?.span);
                return self.fail(
                    Diagnostic::error(
                        Code::WrongType,
                        rollout_arg?.span,
                        format!("`{}` takes a rollout, and {text} is not one", callee.text),
                    )
                    .help("`generate` and `answer` return rollouts"),
                );
            }
        };
        let rollout = match (prompt, scorer) {
            (Some(expr), Scorer::Loaded(model)) => self.with_prompt(rollout, model, expr, env)?,
            (Some(expr), Scorer::Served(_)) => self.with_prompt(rollout, self.writer_of(rollout)?, expr, env)?,
            (None, _) => rollout,
        };

        let sampling_temperature = self.draft.origins[rollout.0 as usize].temperature;
        let temperature = match temperature_arg {
            Some(expr) => self.real(expr, env, "temperature", (1e-6, 100.0))?,
            None if !uses_lm_head => 1.0,
            // A greedy rollout is scored at temperature 1.
            None => sampling_temperature.filter(|t| *t > 0.0).unwrap_or(1.0),
        };
        let model = match (scorer, name) {
            (Scorer::Loaded(model), _) => model,
            (Scorer::Served(model), Some(name)) => {
                let call = ServedCall { model, rollout, output, temperature, name: name.text.clone(), span };
                return self.served_call(call).map(Val::Expr);
            }
            (Scorer::Served(_), None) => return self.unnamed_call(span, &callee.text),
        };
        let output_name = match name {
            Some(n) => n.text.clone(),
            None => format!("{}({}, {})", callee.text, self.graph.model(model).name, self.graph.rollout(rollout).name),
        };
        let at = name.map_or(span, |n| n.span);
        let pass = Forward {
            model,
            rollout,
            outputs: vec![],
            temperature,
            truncation: if uses_lm_head { self.draft.origins[rollout.0 as usize].truncation } else { None },
            span,
        };

        let is_differentiable = self.train_block.as_ref().is_some_and(|block| block.model == model);
        if !is_differentiable && name.is_none() {
            let text = self.quote(span);
            let other = self.graph.model(model).name.clone();
            let help = match output {
                ForwardOutput::Value | ForwardOutput::End => format!(
                    "train `{other}` in its own block, `train {other} {{ minimize … }}`, or bind this above `train` to use it as a constant"
                ),
                _ => "bind it above `train`: `name = …`".to_string(),
            };
            return self.fail(
                Diagnostic::error(
                    Code::UnnamedCall,
                    span,
                    format!("{text} is a model call and needs a name of its own"),
                )
                .help(help),
            );
        }

        // Calls with the same model, rollout and temperature share one pass.
        let existing = self.find_pass(&pass, is_differentiable, scope);
        if let Some(v) = existing.and_then(|forward| output_of(forward, output)) {
            let ty = self.graph.value(v).ty.clone();
            return Some(Val::Expr(self.emit(Op::Value(v), vec![], ty, span)));
        }

        let ty = self.output_type(rollout, output);
        let value = self.value(&output_name, ty.clone(), at);
        match self.find_pass(&pass, is_differentiable, scope) {
            Some(forward) => forward.outputs.push((output, value)),
            None => {
                let pass = Forward { outputs: vec![(output, value)], ..pass };
                match &mut self.train_block {
                    Some(block) if is_differentiable => block.forwards.push(pass),
                    _ => self.draft.nodes.push(Node { name: output_name, scope, kind: NodeKind::Forward(pass), span }),
                }
            }
        }
        Some(Val::Expr(self.emit(Op::Value(value), vec![], ty, span)))
    }

    /// The model whose tokenizer has made the tokens of a rollout.
    fn writer_of(&self, rollout: RolloutId) -> Option<ModelId> {
        match self.draft.nodes[self.maker_of(rollout)].kind {
            NodeKind::Generate { model, .. } | NodeKind::Answer { model, .. } => Some(model),
            _ => self.graph.models.iter().position(|model| model.optim.is_some()).map(|index| ModelId(index as u32)),
        }
    }

    /// The pass of the same model, rollout and temperature, if there is one.
    fn find_pass(&mut self, wanted: &Forward, is_differentiable: bool, scope: Scope) -> Option<&mut Forward> {
        let is_same = |forward: &Forward| {
            forward.model == wanted.model
                && forward.rollout == wanted.rollout
                && forward.temperature == wanted.temperature
        };
        if is_differentiable {
            return self.train_block.as_mut()?.forwards.iter_mut().find(|forward| is_same(forward));
        }
        self.draft.nodes.iter_mut().find_map(|node| match &mut node.kind {
            NodeKind::Forward(forward) if node.scope == scope && is_same(forward) => Some(forward),
            _ => None,
        })
    }
}

fn output_of(forward: &Forward, output: ForwardOutput) -> Option<ValueId> {
    forward.outputs.iter().find(|(o, _)| *o == output).map(|(_, v)| *v)
}
