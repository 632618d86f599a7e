//! `score(roll)`: the task's reward, or the functions, judges and reward models that `score=` puts in its place.
//!
//! The score is a weighted sum with one *term* per entry of `score=a,b`, and the weights of `weights=`. A reward may
//! leave a response unscored; its value is then *none*, which behaves like NaN.

use std::collections::{BTreeMap, BTreeSet};

use crate::ast::{self, Arg, BinaryOp, ItemKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{
    AxisId, Builtin, Const, Elem, ExprRef, ForwardOutput, Metric, ModelId, ModelKind, NodeKind, Op, Per, Reduce,
    RewardId, RewardOrigin, RolloutId, RolloutReward, Scope, Type,
};
use crate::sema::exprs::args::{label, required};
use crate::sema::{Def, Env, PROGRAM, Sema, Val};
use crate::source::Span;

use super::score_group::GroupOfOne;
use super::score_list::ScoreEntry;

/// The state of a task's `score`.
#[derive(Clone, Default)]
pub(crate) struct Scoring {
    /// The terms of the sum. They are declared at the first call, so a program that never calls `score` loads no reward.
    /// Empty after an error.
    terms: Option<Vec<Term>>,
    /// The mean of each term in the body that is being lowered, if there are several, with the rollout of a step's call.
    metrics: Vec<(Metric, Option<RolloutId>)>,
    /// During `score(more, before: text)`: the rollout, and the text that its responses continue.
    continued: Option<(RolloutId, ExprRef)>,
    /// The unweighted terms of each sum so far.
    pub(super) parts: BTreeMap<ExprRef, Vec<ExprRef>>,
    /// The axes that `reward_parts` has introduced.
    pub(super) reward_axes: Vec<AxisId>,
    pub(super) group_of_one: Option<GroupOfOne>,
}

impl Scoring {
    pub(super) fn weights(&self) -> Vec<f64> {
        self.terms.iter().flatten().map(|term| term.weight).collect()
    }
}

#[derive(Clone)]
struct Term {
    name: String,
    weight: f64,
    scorer: Scorer,
}

/// A term's weighted scores of one rollout.
struct TermValue {
    value: ExprRef,
    may_be_none: bool,
}

#[derive(Clone, Copy)]
pub(super) enum Scorer {
    /// The task's `fn score`.
    Function((usize, usize)),
    /// The task's environment.
    Environment,
    Reward(RewardId),
    Model(ModelId),
}

impl Sema<'_> {
    /// The item that a call names. With a task, `score(roll)` is the task's, and `score(model, roll)` stays the built-in.
    pub(crate) fn callee_item(&self, callee: &Name, args: &[Arg], module: usize) -> Option<Def> {
        let item = self.modules.item(&callee.text, module);
        let is_imported = matches!(item, Some(Def::FromTask));
        if callee.text == "score" && (is_imported || self.is_task_module(module)) {
            let has_model = args.iter().filter(|arg| arg.label.is_none()).count() > 1;
            return (!has_model).then_some(Def::Score);
        }
        match &self.task {
            // An imported column such as `answer` hides no built-in.
            Some(task) if is_imported => self.modules.item(&callee.text, task.module),
            // Nor does the setting `stop`.
            _ if matches!(item, Some(Def::Setting)) && Builtin::named(&callee.text).is_some() => None,
            _ => item,
        }
    }

    /// Lowers `score(roll)`. `bound` is the name that its line gives it.
    pub(crate) fn task_score(
        &mut self,
        span: Span,
        callee: &Name,
        args: &[Arg],
        env: &mut Env,
        bound: Option<&Name>,
    ) -> Option<Val> {
        let [rollout_arg, before_arg] = self.fixed_arguments(callee, args, &[required("rollout"), label("before")])?;
        let Val::Rollout(rollout) = self.val(rollout_arg?, env)? else {
            let message = format!("`score` takes a rollout, and {} is not one", self.quote(rollout_arg?.span));
            return self
                .fail(Diagnostic::error(Code::WrongType, rollout_arg?.span, message).help("as in `score(roll)`"));
        };
        let continued = match before_arg {
            Some(before) => Some((rollout, self.expr(before, env)?)),
            None => None,
        };

        let own_score = |sema: &mut Self| {
            sema.task.as_mut()?.scoring.continued = continued;
            let total = sema.weighted_sum(rollout, &Name { text: "score".into(), span }, bound);
            sema.task.as_mut()?.scoring.continued = None;
            total
        };
        let expr = if self.has_mixed_rows() { self.score_of_each_task(span, own_score) } else { own_score(self) }?;

        // Only here is it known that this expression is the task's score. `record_rewards` completes the entry.
        let score = RolloutReward { rollout, expr, origin: RewardOrigin::Score, is_trained_on: false, metrics: vec![] };
        self.graph.reward_record.rollouts.push(score);
        Some(Val::Expr(expr))
    }

    /// The score in a mixture. It has as many parts as the longest sum, and a task's parts beyond its own are 0.
    fn score_of_each_task(&mut self, span: Span, own_score: impl Fn(&mut Self) -> Option<ExprRef>) -> Option<ExprRef> {
        let scores = self.for_each_task(span, |sema| {
            let total = own_score(sema)?;
            let scoring = &mut sema.task.as_mut()?.scoring;
            Some((total, scoring.parts.get(&total)?.clone(), std::mem::take(&mut scoring.metrics)))
        })?;
        let total = self.choose(&Vec::from_iter(scores.iter().map(|(task, (total, ..))| (*task, *total))), span)?;

        let zero = self.number(0.0, true, span);
        let mut parts = vec![];
        for position in 0..scores.iter().map(|(_, (_, parts, _))| parts.len()).max()? {
            let of_tasks = scores.iter().map(|(task, (_, parts, _))| (*task, *parts.get(position).unwrap_or(&zero)));
            parts.push(self.choose(&Vec::from_iter(of_tasks), span)?);
        }

        let scoring = &mut self.task.as_mut()?.scoring;
        scoring.parts.insert(total, parts);
        scoring.metrics.extend(scores.into_iter().flat_map(|(_, (.., metrics))| metrics));
        Some(total)
    }

    /// Resolves a member of a rollout. Inside `score(more, before: text)`, both `more.text` and `more.answer` give
    /// `text + more.text`, so that the reward sees the whole response.
    pub(crate) fn scored_member(&mut self, rollout: RolloutId, name: &str, span: Span) -> Option<ExprRef> {
        match self.task.as_ref().and_then(|task| task.scoring.continued) {
            Some((continued, before)) if continued == rollout && matches!(name, "text" | "answer") => {
                let text = self.member(rollout, "text", span)?;
                self.binary(BinaryOp::Add, (before, span), (text, span), span)
            }
            _ => self.member(rollout, name, span),
        }
    }

    /// Takes the metrics that `log_term` has collected for the body that was just lowered. If `score` is called several times,
    /// each name goes to the first call whose responses are trained on, or else to the first call.
    pub(crate) fn take_score_metrics(&mut self) -> Vec<Metric> {
        let mut candidates = self.task.as_mut().map_or(vec![], |task| std::mem::take(&mut task.scoring.metrics));
        let updates = self.draft.nodes.iter().filter(|node| matches!(node.kind, NodeKind::Train(_)));
        let trained = Vec::from_iter(updates.flat_map(|node| node.kind.forwards()).map(|forward| forward.rollout));
        candidates.sort_by_key(|(_, rollout)| !rollout.is_some_and(|rollout| trained.contains(&rollout)));

        let mut names = BTreeSet::new();
        candidates.into_iter().map(|(metric, _)| metric).filter(|metric| names.insert(metric.name.clone())).collect()
    }

    /// Whether anything has called `score(roll)`.
    pub(crate) fn has_scored(&self) -> bool {
        self.task.as_ref().is_some_and(|task| task.scoring.terms.is_some())
    }

    /// Whether the run names a reward, by `score=` or by choosing a task that has one.
    pub(crate) fn is_score_replaced(&self) -> bool {
        let has_task_override = self.graph.params.iter().any(|param| param.ty == "task");
        self.replacement("score").is_some() || (has_task_override && self.has_own_reward())
    }

    /// Whether the task has a score or an environment.
    pub(super) fn has_own_reward(&self) -> bool {
        let is_environment =
            |item: &ast::Item| matches!(&item.kind, ItemKind::Reward(reward) if reward.result.is_none());
        self.task.as_ref().is_some_and(|task| self.modules[task.module].file.items.iter().any(is_environment))
            || ["score", "default_score"].iter().any(|name| self.task_definition(name).is_some())
    }

    fn weighted_sum(&mut self, rollout: RolloutId, call: &Name, bound: Option<&Name>) -> Option<ExprRef> {
        let span = call.span;
        if !self.has_scored() {
            let terms = self.declare_terms(span).unwrap_or_default();
            self.task.as_mut()?.scoring.terms = Some(terms);
        }
        let terms = self.task.as_ref()?.scoring.terms.clone()?;

        let mut parts = vec![];
        let mut values = vec![];
        for term in &terms {
            let node = match bound {
                Some(bound) if terms.len() == 1 => bound.clone(),
                Some(bound) => Name { text: format!("{}_{}", bound.text, term.name), span: bound.span },
                None => Name { text: format!("{}_{}", self.graph.rollout(rollout).name, term.name), span },
            };
            let mut value = self.term_value(term.scorer, rollout, call, &node)?;
            parts.push(value);
            if terms.len() > 1 {
                self.log_term(&term.name, rollout, value, span);
            }

            if term.weight != 1.0 {
                let weight = self.number(term.weight, false, span);
                value = self.binary(BinaryOp::Mul, (weight, span), (value, span), span)?;
            }
            let may_be_none =
                matches!(term.scorer, Scorer::Reward(id) if self.graph.rewards[id.0 as usize].may_leave_unscored());
            values.push(TermValue { value, may_be_none });
        }

        let total = self.sum_of_scored(&values, span)?;
        self.task.as_mut()?.scoring.parts.insert(total, parts);
        Some(total)
    }

    /// The sum of the terms that are not none, as in TRL. It is none if they all are.
    fn sum_of_scored(&mut self, terms: &[TermValue], span: Span) -> Option<ExprRef> {
        let first = terms.first()?.value;
        if terms.len() == 1 {
            return Some(first);
        }

        let zero = self.number(0.0, true, span);
        let mut summands = vec![];
        let mut masks = vec![];
        for &TermValue { mut value, may_be_none } in terms {
            if may_be_none {
                // Only none is unequal to itself.
                let is_scored = self.binary(BinaryOp::Eq, (value, span), (value, span), span)?;
                value = self.select((is_scored, span), (value, span), (zero, span), span)?;
                masks.push(is_scored);
            }
            summands.push(value);
        }

        let total = self.chain(BinaryOp::Add, &summands, span)?;
        let is_always_scored = masks.len() < terms.len();
        if is_always_scored {
            return Some(total);
        }
        // Where no term has a score, `first` is none, so it serves as the result.
        let is_scored = self.chain(BinaryOp::Or, &masks, span)?;
        self.select((is_scored, span), (total, span), (first, span), span)
    }

    /// `a op b op c`
    fn chain(&mut self, op: BinaryOp, operands: &[ExprRef], span: Span) -> Option<ExprRef> {
        let (first, rest) = operands.split_first()?;
        rest.iter().try_fold(*first, |left, right| self.binary(op, (left, span), (*right, span), span))
    }

    /// Lowers one term of the score to a number per response.
    pub(super) fn term_value(
        &mut self,
        scorer: Scorer,
        rollout: RolloutId,
        call: &Name,
        node: &Name,
    ) -> Option<ExprRef> {
        let span = call.span;
        let value = match scorer {
            Scorer::Function(function) => self.with_group(rollout, span, |sema| {
                let value = sema.inline_with(function, call, &[Val::Rollout(rollout)])?;
                sema.name_reward_call(&value, &node.text);
                Some(value)
            })?,
            // In a mixture, the rollout may have its environment from another task.
            Scorer::Environment
                if self.has_environment(rollout) && (self.mixing.is_none() || self.has_own_reward()) =>
            {
                Val::Expr(self.member(rollout, "reward", span)?)
            }
            Scorer::Environment => return self.missing_from_task(call),
            Scorer::Reward(reward) => {
                let values = self.reward_arguments(reward, rollout, span)?;
                let (args, mut env) = self.as_arguments(&values, span);
                Val::Expr(self.add_reward_node(reward, span, call, &args, &mut env, Some(node))?)
            }
            Scorer::Model(_) if self.task.as_ref()?.scoring.continued.is_some() => {
                let message = "a reward model cannot score the continuation of a step";
                return self.fail(
                    Diagnostic::error(Code::TaskMismatch, span, message).help("give `score=` a function or a judge"),
                );
            }
            Scorer::Model(model) => {
                let (args, mut env) = self.as_arguments(&[Val::Model(model), Val::Rollout(rollout)], span);
                self.forward_call(ForwardOutput::Score, span, call, &args, &mut env, Some(node))?
            }
        };

        match value {
            Val::Expr(number) if self.is_number(number) => Some(number),
            Val::Expr(is_right) if self.elem(is_right) == Elem::Bool => {
                let [one, zero] = [1.0, 0.0].map(|number| (self.number(number, true, span), span));
                self.select((is_right, span), one, zero, span)
            }
            other => {
                let message =
                    format!("a score is a number or a boolean, and this one is {}", self.describe_val(&other));
                self.fail(Diagnostic::error(Code::WrongType, self.task_definition("score").unwrap_or(span), message))
            }
        }
    }

    /// The arguments of a reward: the response, then the task's columns or functions named like its other parameters.
    fn reward_arguments(&mut self, reward: RewardId, rollout: RolloutId, span: Span) -> Option<Vec<Val>> {
        let mut values = vec![Val::Expr(self.scored_member(rollout, "text", span)?)];
        for (name, _) in self.graph.rewards[reward.0 as usize].params.clone().iter().skip(1) {
            values.push(match self.task_value(name, span)? {
                Val::Prompt(prompt) if !prompt.is_of_task() => Val::Expr(prompt.content),
                value => value,
            });
        }
        Some(values)
    }

    /// Logs a term's mean as `score.TERM`, or as `held_score.TERM` in an evaluation.
    fn log_term(&mut self, term: &str, rollout: RolloutId, value: ExprRef, span: Span) -> Option<()> {
        if self.body.as_ref()?.scope != Scope::Step {
            return self.log_mean(format!("held_score.{term}"), value, span);
        }
        let name = self.qualified(&format!("score.{term}"));
        if self.effects.logged.iter().all(|(_, logged, _)| *logged != name) {
            self.effects.logged.push((false, name.clone(), span));
        }
        let expr = self.mean_over_task(value, span)?;
        self.task.as_mut()?.scoring.metrics.push((Metric { name, expr, span }, Some(rollout)));
        Some(())
    }

    /// Logs the mean of a value, unless a metric has that name.
    pub(super) fn log_mean(&mut self, name: String, value: ExprRef, span: Span) -> Option<()> {
        let is_evaluation = self.body.as_ref()?.scope != Scope::Step;
        let name = self.qualified(&name);
        if self.effects.logged.iter().all(|(_, logged, _)| *logged != name) {
            let expr = self.mean_over_task(value, span)?;
            self.effects.logged.push((is_evaluation, name.clone(), span));
            self.task.as_mut()?.scoring.metrics.push((Metric { name, expr, span }, None));
        }
        Some(())
    }

    /// The mean of a value over the rows of the current task, which is none in a batch without any.
    fn mean_over_task(&mut self, value: ExprRef, span: Span) -> Option<ExprRef> {
        let mean = |sema: &mut Self, x: ExprRef| {
            let op = Op::Reduce { op: Reduce::Mean, axes: sema.ty(x).axes.clone(), biased: false };
            sema.in_task(None, |sema| sema.emit(op, vec![x], Type::scalar(Elem::Float), span))
        };
        let Some(is_own) = self.task_condition(span) else { return Some(mean(self, value)) };

        // Like the mean of the values, that of the weights leaves out the unscored responses.
        let [zero, one] = [0.0, 1.0].map(|number| (self.number(number, true, span), span));
        let is_scored = self.binary(BinaryOp::Eq, (value, span), (value, span), span)?;
        let weight = self.select((is_scored, span), one, (value, span), span)?;
        let [total, share] = [value, weight].map(|x| {
            let own = self.select((is_own, span), (x, span), zero, span)?;
            Some((mean(self, own), span))
        });
        self.binary(BinaryOp::Div, total?, share?, span)
    }

    fn declare_terms(&mut self, span: Span) -> Option<Vec<Term>> {
        let (list, written_at) = match self.replacement("score") {
            Some(given) => (given.to_string(), span),
            None => self.default_score(span)?,
        };
        let entries = ScoreEntry::list(&list);
        let weights = self.weights(entries.len())?;

        let mut terms: Vec<Term> = vec![];
        for (entry, weight) in entries.iter().zip(weights) {
            let keeps_name = entries.len() > 1 || matches!(entry, ScoreEntry::Model(_) | ScoreEntry::LlmJudge);
            let stem = if keeps_name { entry.name() } else { "score".into() };
            let name = Name { text: self.unused_item_name(&stem), span: written_at };
            let scorer = self.declare_scorer(entry, &name)?;
            if let Scorer::Reward(reward) = scorer {
                let options = &mut self.graph.rewards[reward.0 as usize].options;
                options.weight = (weight != 1.0).then_some(weight);
                options.is_summand = entries.len() > 1;
            }
            terms.push(Term { scorer, name: name.text, weight });
        }
        Some(terms)
    }

    /// The value of `score=` if the run gives none: the program's `default_score()`, the task's, or else `task`.
    fn default_score(&mut self, call: Span) -> Option<(String, Span)> {
        for module in [PROGRAM, self.task.as_ref()?.module] {
            let Some((module, item)) = self.modules.function_of(module, "default_score") else { continue };
            let value = &self.modules.function(module, item)?.value;
            let list = self.text_of(value, &mut Env::of(module), "default_score")?;
            if !list.is_empty() {
                return Some((list, value.span));
            }
        }
        Some(("task".into(), call))
    }

    fn weights(&mut self, rewards: usize) -> Option<Vec<f64>> {
        let list = match self.setting_value("weights")? {
            Const::Text(list) if list.is_empty() => return Some(vec![1.0; rewards]),
            Const::Text(list) => list,
            other => other.to_string(),
        };

        let parse = |weight: &str| weight.trim().parse().ok().filter(|weight: &f64| weight.is_finite());
        match list.split(',').map(parse).collect::<Option<Vec<f64>>>() {
            Some(weights) if weights.len() == rewards => Some(weights),
            _ => self.refuse_override(
                "weights",
                Diagnostic::bare(
                    Code::BadValue,
                    format!("`weights={list}` is not one number for each reward of `score=`"),
                )
                .help(format!("it has {rewards}, as in `weights={}`", vec!["1"; rewards].join(","))),
            ),
        }
    }

    /// Adds the reward or the model for one entry of `score=` to the graph. A Python function or a URL has no
    /// declaration of its own, so it takes the signature and options of the task's `reward score`, or else those of
    /// `std.task`.
    fn declare_scorer(&mut self, entry: &ScoreEntry, name: &Name) -> Option<Scorer> {
        let super::Task { module, defaults, .. } = *self.task.as_ref()?;
        let task_reward = self.reward_item(module, "score");
        let (declared, source) = match entry {
            ScoreEntry::Model(checkpoint) => {
                let kind = ModelKind::Scalar { checkpoint: checkpoint.clone(), per: Per::Response, span: name.span };
                // The tasks of a mixture share a reward model.
                let same = self.graph.models.iter().position(|model| self.mixing.is_some() && model.kind == kind);
                return Some(Scorer::Model(same.map_or_else(|| self.add_model(name, kind), |at| ModelId(at as u32))));
            }
            ScoreEntry::Task if task_reward.is_none() => {
                return Some(self.modules.function_of(module, "score").map_or(Scorer::Environment, Scorer::Function));
            }
            ScoreEntry::Task => (task_reward?, None),
            ScoreEntry::LlmJudge => (self.reward_item(defaults, "llm_judge")?, None),
            ScoreEntry::Python(source) | ScoreEntry::Service(source) => {
                (task_reward.or_else(|| self.reward_item(defaults, "score"))?, Some(source.clone()))
            }
        };
        self.declare_reward(declared, source, name, "score").map(Scorer::Reward)
    }

    /// Adds a reward that the `setting` names, with its `source` in place of the declared one.
    pub(super) fn declare_reward(
        &mut self,
        declared: ast::Reward,
        source: Option<String>,
        name: &Name,
        setting: &str,
    ) -> Option<RewardId> {
        // `score.timeout=…` sets the option of each reward in a list, and `right.timeout=…` that of one.
        let given = [self.option_overrides(setting), self.option_overrides(&name.text)].concat();
        let options = self.with_options(setting, &declared.source);
        let options = self.with_options(&name.text, &options);
        let name =
            Name { text: name.text.clone(), span: if source.is_some() { name.span } else { declared.name.span } };
        let mut reward = self.reward(&ast::Reward { name, source: options, ..declared })?;
        if let Some(source) = source {
            reward = self.with_source(reward, source)?;
        }

        reward.options.is_score = true;
        reward.options.replaces_none =
            !reward.options.unscored && given.iter().any(|option| option.ends_with(".otherwise"));
        self.graph.rewards.push(reward);
        Some(RewardId(self.graph.rewards.len() as u32 - 1))
    }

    pub(super) fn reward_item(&self, module: usize, name: &str) -> Option<ast::Reward> {
        self.modules[module].file.items.iter().find_map(|item| match &item.kind {
            ItemKind::Reward(reward) if reward.name.text == name => Some(reward.clone()),
            _ => None,
        })
    }

    /// A name that no model or reward has: `judge`, or else `judge_2`, `judge_3`, …
    pub(super) fn unused_item_name(&self, stem: &str) -> String {
        let models = self.graph.models.iter().map(|model| &model.name);
        let taken = Vec::from_iter(models.chain(self.graph.rewards.iter().map(|reward| &reward.name)));
        let mut names = std::iter::once(stem.to_string()).chain((2..).map(|number| format!("{stem}_{number}")));
        names.find(|name| !taken.contains(&name)).unwrap_or_default()
    }
}
