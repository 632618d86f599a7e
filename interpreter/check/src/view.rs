//! A summary of the graph for the rules: the calls that tokenise texts, the other models that read those tokens, and
//! the calls of rewards.
//!
//! These parts are serialized into cache keys. Spans are skipped there, so that moving a line does not change a key.

use std::collections::BTreeSet;
use std::path::Path;

use rlhf_lang::graph::{
    AxisSize, Data, Elem, ExprRef, ForwardOutput, Graph, LongResponses, Member, ModelId, Node, NodeKind, Op, RewardId,
    RewardOrigin, RolloutId, Scope, Selection,
};
use rlhf_lang::source::Span;
use rlhf_text::row::{RowCompiler, RowExpr};
use rlhf_text::scoring::reads_text;
use serde::Serialize;

use super::finding::Subject;
use super::reading_condition;
use super::rule::turns::TemplateNeeds;
use super::tokenizer_source::TokenizerSource;

/// A call that tokenises a prompt: `generate`, `answer`, or a forward pass with `prompt:`.
#[derive(Clone, Debug, Serialize)]
pub struct Call {
    /// The name it is bound to.
    pub name: String,
    /// The model's name.
    pub model: String,
    /// The model's tokenizer, where it is on this machine.
    pub tokenizer: Option<TokenizerSource>,
    /// The indices of all models with that tokenizer.
    pub tokenizer_users: Vec<usize>,
    /// The prompt, where it depends on data alone.
    pub prompt: Option<RowExpr>,
    /// Whether the prompt goes through the chat template.
    pub chat: bool,
    /// Whether each row decides if the template applies, as with `trl:`.
    pub has_trl_forms: bool,
    /// Whether the prompt has `images:`.
    pub has_images: bool,
    /// Whether inference servers sample it.
    pub has_engine: bool,
    /// The text of the data that `answer` takes as the response.
    pub response: Option<RowExpr>,
    /// Whether `answer` has `end: false`.
    pub is_open_ended: bool,
    /// Whether `answer` keeps blank answers.
    pub allows_blanks: bool,
    /// The dataset of its rows.
    pub data: Option<usize>,
    /// The response axis.
    pub axis: String,
    /// The most tokens of a response.
    pub limit: usize,
    /// The treatment of written responses beyond `limit`.
    pub long: LongResponses,
    /// Whether the call gets every row of the batch, and not a selection. Only then does a run leave out its unusable rows.
    pub has_all_rows: bool,
    /// The param that sets `limit`, if any.
    pub limit_param: Option<String>,
    /// Whether the program has the settings `skip_long` and `prompt_limit`.
    pub has_length_settings: bool,
    /// The message that the setting `system` adds, if any.
    pub system_setting: Option<String>,
    /// Template features that it needs: tools, replies, options.
    pub needs: TemplateNeeds,
    /// Whether its tokens reach a loss.
    pub trained: bool,
    /// The rollout that it makes.
    #[serde(skip)]
    pub rollout: RolloutId,
    /// The step, or which evaluation.
    #[serde(skip)]
    pub scope: Scope,
    /// The first operand of the prompt, and of the response, that only a run has.
    #[serde(skip)]
    pub unknown: [Option<ExprRef>; 2],
    #[serde(skip)]
    spans: CallSpans,
}

/// The parts of a call that a diagnostic can point at.
#[derive(Clone, Debug)]
struct CallSpans {
    call: Span,
    prompt: Span,
    response: Span,
    limit: Span,
}

impl Call {
    /// A limit of the response as the user sets it: `limit=64`, or `[W: ..64]`.
    pub fn limit_of(&self, tokens: impl std::fmt::Display) -> String {
        match &self.limit_param {
            Some(param) => format!("`{param}={tokens}`"),
            None => format!("`[{}: ..{tokens}]`", self.axis),
        }
    }
}

/// A model that scores tokens from another checkpoint's tokenizer, or with another `image_tokens:`.
#[derive(Clone, Debug, Serialize)]
pub struct TokenReader {
    /// The model's name.
    pub model: String,
    /// The model's tokenizer.
    pub tokenizer: TokenizerSource,
    /// Index of the call whose tokens it reads.
    pub call: usize,
    /// Whether it is a reward model that tokenizes the text again.
    pub reads_text: bool,
    /// Whether it gives log-probabilities, and is never trained.
    pub is_teacher: bool,
    /// The condition under which it reads a row, if it may skip some.
    pub condition: Option<RowExpr>,
    #[serde(skip)]
    span: Span,
}

/// A reward called on responses and columns.
#[derive(Clone, Debug, Serialize)]
pub struct RewardCall {
    #[serde(skip)]
    pub reward: RewardId,
    pub args: Vec<Argument>,
    /// The condition under which the call is made, if the row alone decides it.
    pub condition: Option<RowExpr>,
    /// The dataset of this call, then those of the evaluations that call the reward.
    pub data: Vec<usize>,
}

/// A reward that is an expression over a response and its row.
#[derive(Clone, Debug, Serialize)]
pub struct RewardFormula {
    /// The name it is bound to, if any.
    pub name: String,
    /// Index of the call whose responses it scores.
    pub call: usize,
    pub expr: RowExpr,
    #[serde(skip)]
    span: Span,
}

/// An argument of a reward.
#[derive(Clone, Debug, Serialize)]
pub enum Argument {
    /// The sampled text of a call.
    Response {
        /// The call's index.
        call: usize,
    },
    /// An expression over the row's columns.
    Row(RowExpr),
}

/// The parts of one graph that the rules read, each list in the graph's order.
#[derive(Debug)]
pub struct View {
    pub calls: Vec<Call>,
    pub readers: Vec<TokenReader>,
    /// The rewards of the step, and those of `score=` and `measure=` that only an evaluation calls.
    pub scorings: Vec<RewardCall>,
    pub formulas: Vec<RewardFormula>,

    pub data: Vec<Data>,
    /// The step's `where` of each dataset.
    pub filters: Vec<Option<RowExpr>>,
    rewards: Vec<Span>,
}

impl View {
    /// Reads the graph; `folder` is the program's.
    pub fn of(graph: &Graph, folder: &Path) -> View {
        let compiler = RowCompiler::new(graph);
        let tokenizers: Vec<Option<TokenizerSource>> =
            (0..graph.models.len()).map(|m| TokenizerSource::of(graph, ModelId(m as u32), folder)).collect();
        let mut view = View {
            calls: vec![],
            readers: vec![],
            scorings: vec![],
            formulas: vec![],

            data: graph.data.clone(),
            filters: vec![None; graph.data.len()],
            rewards: graph.rewards.iter().map(|r| r.span).collect(),
        };

        for (data, _, filter) in graph.loads(Scope::Step) {
            view.filters[data.0 as usize] = filter.map(|filter| compiler.compile(filter));
        }
        for id in graph.dag.order() {
            view.add_call(graph, &compiler, (folder, &tokenizers), graph.dag.node(id));
        }
        view.add_readers(graph, &tokenizers);
        view.add_reward_calls(graph, &compiler);
        view.formulas = (0..view.calls.len()).filter_map(|call| view.reward_formula(graph, call)).collect();
        view
    }

    /// The span of a subject in this version of the program.
    pub fn span(&self, place: Subject) -> Span {
        let span = match place {
            Subject::Call(i) => self.calls.get(i).map(|call| call.spans.call),
            Subject::Prompt(i) => self.calls.get(i).map(|call| call.spans.prompt),
            Subject::Response(i) => self.calls.get(i).map(|call| call.spans.response),
            Subject::Limit(i) => self.calls.get(i).map(|call| call.spans.limit),
            Subject::TokenReader(i) => self.readers.get(i).map(|r| r.span),
            Subject::Reward(i) => self.rewards.get(i).copied(),
            Subject::RewardFormula(i) => self.formulas.get(i).map(|formula| formula.span),
        };
        span.unwrap_or_default()
    }

    /// Adds `node` to the calls if it tokenises a prompt.
    fn add_call(
        &mut self,
        graph: &Graph,
        compiler: &RowCompiler,
        (folder, tokenizers): (&Path, &[Option<TokenizerSource>]),
        node: &Node,
    ) {
        let (model, prompt, chat, text, rollout) = match &node.kind {
            NodeKind::Generate { model, prompt, chat, rollout, .. }
            | NodeKind::Select { by: Selection::Prompt { prompt, chat, model }, rollout, .. } => {
                (*model, *prompt, *chat, None, *rollout)
            }
            NodeKind::Answer { model, prompt, chat, text, rollout, .. } => {
                (*model, *prompt, *chat, Some(*text), *rollout)
            }
            _ => return,
        };
        let axis = graph.axis(graph.rollout(rollout).tokens);
        let AxisSize::Ragged(limit) = axis.size else {
            return;
        };

        // Point at an argument only if it is written inside the call. The span of a column, for example, is its
        // declaration, which is not the text to change.
        let span = |e: ExprRef| {
            let expr_span = graph.expr(e).span;
            let is_inside =
                expr_span.file == node.span.file && expr_span.lo >= node.span.lo && expr_span.hi <= node.span.hi;
            if is_inside { expr_span } else { node.span }
        };
        let compiled = compiler.compile(prompt);
        let response = text.map(|e| compiler.compile(e));
        let rows = graph.origin(graph.rollout(rollout).rows);
        let load = graph.loads(node.scope).find(|(_, axis, _)| *axis == rows);

        self.calls.push(Call {
            unknown: [compiled.unknown(), response.as_ref().and_then(RowExpr::unknown)],
            name: node.name.clone(),
            model: graph.model(model).name.clone(),
            tokenizer: tokenizers[model.0 as usize].clone(),
            tokenizer_users: (0..tokenizers.len())
                .filter(|other| tokenizers[*other] == tokenizers[model.0 as usize])
                .collect(),
            prompt: compiled.known(),
            chat,
            response: response.and_then(RowExpr::known),
            is_open_ended: matches!(node.kind, NodeKind::Answer { end: Some(end), .. } if graph.expr(end).op == Op::Bool(false)),
            allows_blanks: matches!(node.kind, NodeKind::Answer { allows_blanks: true, .. }),
            data: load.map(|(data, ..)| data.0 as usize),
            has_trl_forms: load.is_some_and(|(data, ..)| graph.data[data.0 as usize].options.trl.is_some()),
            has_images: super::rule::images::has_images(graph, prompt),
            has_engine: matches!(node.kind, NodeKind::Generate { engine: Some(_), .. }),
            axis: axis.name.clone(),
            limit,
            long: match graph.maker(rollout) {
                Some(NodeKind::Answer { long, .. }) => *long,
                _ => LongResponses::Truncated,
            },
            has_all_rows: graph.rollout(rollout).rows == rows,
            limit_param: None,
            has_length_settings: false,
            system_setting: None,
            needs: TemplateNeeds::of(graph, prompt, rollout, folder),
            trained: trained(graph, rollout),
            rollout,
            scope: node.scope,
            spans: CallSpans { call: node.span, prompt: span(prompt), response: span(text.unwrap_or(prompt)), limit: axis.span },
        });
    }

    /// Finds the models that read a call's tokens, but have another tokenizer or image limit than the call's model. A
    /// model reads tokens in a forward pass, when it continues a rollout, or when it takes part in sampling one.
    fn add_readers(&mut self, graph: &Graph, tokenizers: &[Option<TokenizerSource>]) {
        for id in graph.dag.order() {
            let node = graph.dag.node(id);
            let continued = match node.kind {
                NodeKind::Generate { model, prompt, start, rollout, .. } => {
                    let sources = graph.continued(prompt).into_iter().chain(start.source());
                    let roles = node.kind.other_models().into_iter().map(|other| (other, rollout, node.span));
                    sources.map(|source| (model, source, node.span)).chain(roles).collect()
                }
                _ => vec![],
            };
            let forwards = node.kind.forwards().iter().map(|f| (f.model, f.rollout, f.span, Some(f)));
            let continued = continued.into_iter().map(|(model, rollout, span)| (model, rollout, span, None));

            for (model, rollout, span, forward) in forwards.chain(continued) {
                if let Some(call) = self.call_of(rollout)
                    && let Some(tokenizer) = &tokenizers[model.0 as usize]
                    && self.calls[call]
                        .tokenizer
                        .iter()
                        .any(|writer| writer.folder != tokenizer.folder || tokenizer.limits_images_unlike(writer))
                {
                    let (kinds, outputs): (Vec<_>, Vec<_>) = forward.iter().flat_map(|f| &f.outputs).copied().unzip();
                    let gives_logp =
                        [ForwardOutput::Logp, ForwardOutput::Distribution].iter().any(|kind| kinds.contains(kind));
                    let may_skip = matches!(node.kind, NodeKind::Forward(_));
                    self.readers.push(TokenReader {
                        model: graph.model(model).name.clone(),
                        tokenizer: tokenizer.clone(),
                        call,
                        reads_text: forward.is_some_and(|forward| reads_text(graph, forward)),
                        is_teacher: gives_logp && !graph.changes(model),
                        condition: may_skip.then(|| reading_condition::of(graph, &outputs)),
                        span,
                    });
                }
            }
        }
    }

    /// Lists the reward calls that a check can make: every argument is a sampled text, or is computed from a
    /// row.
    fn add_reward_calls(&mut self, graph: &Graph, compiler: &RowCompiler) {
        let evaluations = (0..graph.evals.len() as u32).map(Scope::Eval);
        let mut called = BTreeSet::new();
        for id in [Scope::Step].into_iter().chain(evaluations).flat_map(|scope| graph.order(scope)) {
            let Node { kind: NodeKind::Reward { reward, args, condition, .. }, scope, .. } = graph.dag.node(id) else {
                continue;
            };
            let is_new_score = called.insert(reward.0) && graph.rewards[reward.0 as usize].options.is_score;
            if *scope != Scope::Step && !is_new_score {
                continue;
            }
            // A reward that returns text has no score to test on gold answers.
            if graph.rewards[reward.0 as usize].result == Elem::Text {
                continue;
            }

            let args = args.iter().map(|arg| {
                self.response(graph, *arg)
                    .map(|call| Argument::Response { call })
                    .or_else(|| compiler.compile(*arg).known().map(Argument::Row))
            });
            if let Some(args) = args.collect() {
                let nodes =
                    graph.dag.order().map(|other| graph.dag.node(other)).filter(|node| node.scope != Scope::Step);
                let data =
                    [graph.dag.node(id)].into_iter().chain(nodes).filter_map(|node| scored_data(graph, node, *reward));
                let condition = condition.and_then(|condition| compiler.compile(condition).known());
                self.scorings.push(RewardCall { reward: *reward, args, condition, data: data.collect() });
            }
        }
    }

    /// The reward of a call in the step, if the response and its row determine it.
    fn reward_formula(&self, graph: &Graph, call: usize) -> Option<RewardFormula> {
        let Call { rollout, scope: Scope::Step, .. } = self.calls[call] else { return None };
        let generate = graph.kinds().find(|kind| kind.rollout() == Some(rollout))?;
        let reward = graph.reward_of(rollout)?;
        // A judgement that is only logged cannot be cheated, and may be a penalty.
        if reward.origin == RewardOrigin::OnlyJudgement {
            return None;
        }

        let formula = graph.definition(reward.expr).unwrap_or(reward.expr);
        let expr = RowCompiler::new(graph).with_response(generate).compile(formula).known()?;
        let name = graph.reward_name(reward).unwrap_or("the reward").into();
        Some(RewardFormula { name, call, expr, span: graph.expr(formula).span })
    }

    /// The index of the `generate` call whose `.text` or `.answer` the expression `e` is.
    fn response(&self, graph: &Graph, e: ExprRef) -> Option<usize> {
        let Op::Value(value) = graph.expr(e).op else {
            return None;
        };
        let mut samplers = graph.kinds().filter(|kind| matches!(kind, NodeKind::Generate { .. }));
        let generate = samplers.find(|kind| {
            [Member::Text, Member::Answer].iter().any(|member| kind.members().contains(&(*member, value)))
        })?;
        self.call_of(generate.rollout()?)
    }

    /// The index of the call that makes a rollout.
    fn call_of(&self, rollout: RolloutId) -> Option<usize> {
        self.calls.iter().position(|call| call.rollout == rollout)
    }
}

/// The dataset on whose rows a node calls `reward`, if it does.
fn scored_data(graph: &Graph, node: &Node, reward: RewardId) -> Option<usize> {
    let NodeKind::Reward { reward: called, value, .. } = node.kind else { return None };
    if called != reward {
        return None;
    }
    let rows = graph.origin(*graph.value(value).ty.axes.first()?);
    graph.loads(node.scope).find(|(_, axis, _)| *axis == rows).map(|(data, ..)| data.0 as usize)
}

fn trained(graph: &Graph, rollout: RolloutId) -> bool {
    graph.kinds().any(|kind| match kind {
        NodeKind::Train(train) => train.forwards.iter().any(|f| f.rollout == rollout),
        _ => false,
    })
}
