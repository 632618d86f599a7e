//! Lowering from tree to graph: names, params, axes, types, gradient scope and versions, in one walk.
//!
//! Functions are inlined with the axes of their arguments, so an expression has exactly one type and nothing is ever
//! inferred backwards. `None` from a method means that the error is already reported: one cause, one message. Checks
//! that need the whole graph (linearity, provenance) are rules in [`crate::lint`].
//!
//! The walk begins in `items`, which lowers the `statements` of the step and the evaluations, and those their `exprs` and
//! `rollouts`. `names`, `params` and `task` say what a name means, and `draft` collects the result.

mod draft;
mod exprs;
mod items;
mod names;
mod params;
mod rollouts;
mod statements;
pub(crate) mod task;

use std::collections::BTreeSet;

use crate::compile::Purpose;
use crate::diag::{Code, Diagnostic, Level};
use crate::expression::IndexedAxis;
use crate::facts::Facts;
use crate::graph::{
    AxisId, Dag, DataId, Elem, ExprRef, Forward, Graph, ModelId, RolloutId, RowOrder, Schedule, Scope, Type, ValueId,
};
use crate::overrides::Override;
use crate::source::{FileId, Sources, Span};

pub(crate) use draft::{Draft, finish, loss_terms, remove_step, unscored};
pub(crate) use names::imports::Def;
pub(crate) use names::modules::Modules;
pub(crate) use names::scope::{Env, LocalKind};
pub(crate) use params::replacement;
pub(crate) use rollouts::prompt::{Prompt, PromptOrigin};

/// Maximum number of tree nodes that one compilation may visit, inlined functions included. Ordinary programs are
/// thousands of times smaller; the limit stops exponential inlining.
const MAX_VISITS: usize = 200_000;

/// Maximum nesting depth of expressions and function calls.
const MAX_DEPTH: usize = 160;

/// The index of the program in [`Sema::modules`].
const PROGRAM: usize = 0;

/// The index of the prelude in [`Sema::modules`].
const PRELUDE: usize = 1;

/// An item that the program uses, by its index in the graph.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum UsedItem {
    Param(usize),
    Model(usize),
    State(usize),
    Reward(usize),
}

/// The result of resolving a name or lowering an expression.
#[derive(Clone, Debug)]
pub(crate) enum Val {
    /// A value of the graph.
    Expr(ExprRef),
    /// One axis.
    Axis(AxisId),
    /// `[B, G]`
    Axes(Vec<AxisId>),
    /// A model.
    Model(ModelId),
    /// A model behind a server, by its index among those of the draft.
    Served(usize),
    /// The result of `generate` or `answer`.
    Rollout(RolloutId),
    /// The result of `chat(…)`, or a prompt of the task.
    Prompt(Prompt),
    /// A binding whose value has an error.
    Poison,
}

/// The step or evaluation being lowered.
pub(crate) struct Body {
    /// The step, or the index of the evaluation.
    pub scope: Scope,
    /// Input batches; at least one.
    pub batches: Vec<Batch>,
}

/// Rows of one dataset.
#[derive(Clone, Copy)]
pub(crate) struct Batch {
    /// The dataset.
    pub data: DataId,
    /// The row axis.
    pub rows: AxisId,
    /// The index of its `Load` node.
    pub load: usize,
}

/// The `train` block being lowered.
pub(crate) struct TrainBlock {
    /// The trained model.
    pub model: ModelId,
    /// The whole statement.
    pub block: Span,
    /// Differentiable forward passes so far.
    pub forwards: Vec<Forward>,
}

/// The effects of the statements lowered so far, for the checks of their order and of duplicates.
#[derive(Default)]
pub(crate) struct Effects {
    /// Metrics logged so far: whether in an evaluation, the name, and its span.
    pub logged: Vec<(bool, String, Span)>,
    /// Models trained so far in the step, and where.
    pub trained: Vec<(ModelId, Span)>,
    /// The states, models and pools whose `next` statement has been lowered, each with the span of its name there.
    pub nexts: Vec<(String, Span)>,
}

/// The state of function inlining.
#[derive(Default)]
pub(crate) struct Inlining {
    /// Functions being inlined, as (module, item) indices.
    pub stack: Vec<(usize, usize)>,
    /// The calls being inlined, outermost first.
    pub call_sites: Vec<CallSite>,
    /// Functions that were inlined at least once.
    pub seen: BTreeSet<(usize, usize)>,
}

/// A call that is being inlined.
#[derive(Clone, Debug)]
pub(crate) struct CallSite {
    /// The call.
    pub span: Span,
    /// Parameter names, with the spans of their arguments.
    pub args: Vec<(String, Span)>,
}

/// The provenance of a rollout.
#[derive(Clone, Debug)]
pub(crate) struct Origin {
    /// Index of the node that produces the rollout.
    pub node: usize,
    /// The sampling temperature; `None` for responses from a dataset.
    pub temperature: Option<f64>,
    /// The truncation of the distribution, such as top-p, that forward passes over the rollout apply.
    pub truncation: Option<crate::graph::Truncation>,
}

/// The state of lowering.
pub(crate) struct Sema<'a> {
    /// All texts.
    pub sources: Sources,
    /// Messages so far.
    pub diagnostics: Vec<Diagnostic>,
    /// Gives the text of an imported file.
    pub load: &'a dyn Fn(&str) -> Option<String>,
    /// The program, the prelude and the imports, with their names.
    pub modules: Modules,
    /// The graph so far; its dag is filled at the end.
    pub graph: Graph,
    /// The nodes so far, and the tables that describe `graph` until it is finished.
    pub draft: Draft,
    /// The step or evaluation being lowered.
    pub body: Option<Body>,
    /// The `train` block being lowered.
    pub train_block: Option<TrainBlock>,
    /// The logged metrics, trained models and `next` statements so far.
    pub effects: Effects,
    /// The functions being inlined, and their calls.
    pub inlining: Inlining,
    /// Models already reported as having the wrong head for a verb.
    pub wrong_head: BTreeSet<ModelId>,
    /// The reads of `eval_every=0` by formulas.
    pub open_interval_reads: usize,
    /// Counters for the limits on the program's size.
    pub size: draft::size::Size,
    /// Params, models, states and rewards in use, for the warnings about unused ones.
    pub used: BTreeSet<UsedItem>,
    /// Params without a usable value.
    pub unset_params: BTreeSet<usize>,
    /// Fixed axes that a sequence operator was applied to, in a command-line expression.
    pub sequences: BTreeSet<AxisId>,
    /// Whether the input is a command-line expression rather than a program.
    pub is_standalone: bool,
    /// The meaning of `index` along a fixed axis.
    pub indexed_axis: IndexedAxis,
    /// Name resolutions and types, for editors.
    pub facts: Facts,
    /// Paths of imported files, in the order met.
    pub imported: Vec<String>,
    /// `name=value` as given for this run.
    pub overrides: Vec<Override>,
    /// The settings whose defaults are being evaluated, outermost first.
    pub pending_settings: Vec<String>,
    /// The program's task, if it imports one.
    pub task: Option<task::Task>,
    /// Present if the run has several tasks. `task` is then the one that is being lowered.
    pub mixing: Option<task::mixture::Mixing>,
    /// Whether the task could not be loaded, so that an unknown override may be one of its params.
    pub task_failed_to_load: bool,
    pub purpose: Purpose,
}

impl<'a> Sema<'a> {
    pub(crate) fn new(name: &str, load: &'a dyn Fn(&str) -> Option<String>) -> Self {
        Sema {
            sources: Sources::default(),
            diagnostics: vec![],
            load,
            modules: Modules::default(),
            graph: empty_graph(name),
            draft: Draft::default(),
            body: None,
            train_block: None,
            effects: Effects::default(),
            inlining: Inlining::default(),
            wrong_head: BTreeSet::new(),
            open_interval_reads: 0,
            size: draft::size::Size::default(),
            used: BTreeSet::new(),
            unset_params: BTreeSet::new(),
            sequences: BTreeSet::new(),
            is_standalone: false,
            indexed_axis: IndexedAxis::default(),
            facts: Facts::default(),
            imported: vec![],
            overrides: vec![],
            pending_settings: vec![],
            task: None,
            mixing: None,
            task_failed_to_load: false,
            purpose: Purpose::Training,
        }
    }

    /// Reports a diagnostic and returns `None`, for use as `return self.fail(…)`.
    pub(crate) fn fail<T>(&mut self, diagnostic: Diagnostic) -> Option<T> {
        self.report(diagnostic);
        None
    }

    /// Records a diagnostic unless an identical one exists, as when a function is inlined twice.
    pub(crate) fn report(&mut self, diagnostic: Diagnostic) {
        let diagnostic = self.relocate_to_caller(diagnostic);
        let Some(diagnostic) = diagnostic else {
            return;
        };
        if !self.diagnostics.contains(&diagnostic) {
            self.diagnostics.push(diagnostic);
        }
    }

    /// The user's file in which to report a problem at `span`: the task, if the span or a call that leads to it is in the
    /// task, and otherwise the program.
    pub(crate) fn responsible_file(&self, span: Span) -> FileId {
        let is_involved =
            |task: &FileId| span.file == *task || self.inlining.call_sites.iter().any(|site| site.span.file == *task);
        self.task_file().filter(is_involved).unwrap_or(FileId(0))
    }

    /// Moves an error inside an imported function to the argument that caused it, or else to the call. At most one is
    /// kept per call.
    fn relocate_to_caller(&mut self, mut diagnostic: Diagnostic) -> Option<Diagnostic> {
        let user_file = self.responsible_file(diagnostic.span().unwrap_or_default());
        // These are mistakes in the library's own text, whatever the arguments, so they stay where they are.
        let library_errors = [
            Code::Syntax,
            Code::UnknownName,
            Code::DuplicateName,
            Code::Cycle,
            Code::TooLarge,
            Code::Import,
            Code::BadRegex,
        ];
        if diagnostic.has_code_in(&library_errors) {
            return Some(diagnostic);
        }
        let is_override = |span: Span| self.overrides.iter().any(|given| given.span.contains(span));
        let library_span = diagnostic.span().filter(|s| s.file != user_file && !is_override(*s));
        let Some(at) = library_span else {
            return Some(diagnostic);
        };
        let Some(call) = self.inlining.call_sites.iter().find(|s| s.span.file == user_file).map(|s| s.span) else {
            return Some(diagnostic);
        };

        // While the text at fault is a parameter's name, follow it to the caller's argument.
        let mut target = at;
        for site in self.inlining.call_sites.iter().rev() {
            let word = self.sources.get(target.file).slice(target).to_string();
            match site.args.iter().find(|(name, _)| *name == word) {
                Some((_, given)) => target = *given,
                None => break,
            }
            if target.file == user_file {
                break;
            }
        }
        if target.file != user_file {
            target = call;
        }

        let is_inside_call = |diagnostic: &Diagnostic| {
            let first = diagnostic.span();
            first.is_some_and(|s| s.file == user_file && call.lo <= s.lo && s.hi <= call.hi)
        };
        if self.diagnostics.iter().any(|reported| reported.level == diagnostic.level && is_inside_call(reported)) {
            return None;
        }

        let library = self.sources.get(at.file).name.clone();
        diagnostic.labels[0].span = target;
        diagnostic.labels.retain(|l| l.span.file == user_file);
        diagnostic.labels.push(crate::diag::Label { span: at, text: format!("used here in {library}") });
        Some(diagnostic)
    }

    pub(crate) fn failed(&self) -> bool {
        self.diagnostics.iter().any(|d| d.level == Level::Error)
    }

    pub(crate) fn ty(&self, e: ExprRef) -> &Type {
        &self.graph.expr(e).ty
    }

    pub(crate) fn elem(&self, e: ExprRef) -> Elem {
        self.ty(e).elem
    }

    /// The text of a span in backticks if it is short enough to quote; `this` otherwise.
    pub(crate) fn quote(&self, span: Span) -> String {
        let text = self.sources.get(span.file).slice(span);
        if text.is_empty() || text.len() > 48 || text.contains('\n') {
            return "this".into();
        }
        format!("`{text}`")
    }

    pub(crate) fn line(&self, span: Span) -> usize {
        self.sources.get(span.file).line_column(span.lo).0
    }

    /// `[B, G]`
    pub(crate) fn show_axes(&self, axes: &[AxisId]) -> String {
        let names: Vec<&str> = axes.iter().map(|a| self.axis_name(*a)).collect();
        format!("[{}]", names.join(", "))
    }

    pub(crate) fn axis_name(&self, a: AxisId) -> &str {
        match self.graph.axis(a).name.as_str() {
            "" => "rows",
            name => name,
        }
    }

    /// Adds a named output of a node to the graph.
    pub(crate) fn value(&mut self, name: &str, ty: Type, span: Span) -> ValueId {
        self.graph.values.push(crate::graph::Value { name: name.into(), ty, span });
        ValueId(self.graph.values.len() as u32 - 1)
    }
}

fn empty_graph(name: &str) -> Graph {
    Graph {
        name: name.into(),
        doc: String::new(),
        params: vec![],
        axes: vec![],
        data: vec![],
        models: vec![],
        rewards: vec![],
        states: vec![],
        place: None,
        rollouts: vec![],
        values: vec![],
        exprs: vec![],
        schedule: Schedule::Iterations(0),
        order: RowOrder::Shuffled,
        refill: None,
        dag: Dag::default(),
        metrics: vec![],
        evals: vec![],
        standard_errors: vec![],
        assertions: vec![],
        inspection: Default::default(),
        reward_record: Default::default(),
        imports: vec![],
        mixture: None,
        removed_step: None,
    }
}

/// An element type as messages name it, with an article.
pub(crate) fn describe(elem: Elem) -> &'static str {
    match elem {
        Elem::Float | Elem::Int => "a number",
        Elem::Bool => "a boolean",
        Elem::Text => "text",
        Elem::Chat => "a chat",
        Elem::TextList => "a list of texts",
        Elem::IntList => "a list of whole numbers",
        Elem::FloatList => "a list of numbers",
        Elem::Json => "a `json` value",
        Elem::Image => "an image",
        Elem::ImageList => "a list of images",
    }
}
