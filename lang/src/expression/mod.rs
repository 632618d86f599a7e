//! Pure expressions over given inputs, outside a run: those of `rlhf eval`, and the examples in comments.
//!
//! Inputs are nested lists, with one axis per level of nesting. An axis is of one of two kinds:
//!
//! * a *sequence* axis ([`AxisSize::Ragged`]), whose lists may differ in length, like the tokens of responses;
//! * a *fixed* axis ([`AxisSize::Fixed`]), whose lists all have one length, like the responses of a group.
//!
//! The inner axis of `[[1, 2], [3]]` must be a sequence. That of `[[1, 2], [3, 4]]` could be either kind, and the
//! expression's use of it decides.

pub mod example;
mod input;

use std::collections::BTreeSet;

use crate::compile::Request;
use crate::diag::{Code, Diagnostic, Level};
use crate::graph::{AxisId, AxisSize, Elem, ExprRef, Graph, Op, Type, ValueId};
use crate::sema::{Env, LocalKind, Sema, Val};
use crate::source::{FileId, Source, Sources, Span};
use crate::syntax::ast::{self, ItemKind};

pub use input::InputValue;

/// The length limit of a sequence axis whose lengths are not known at compile time.
const UNLIMITED_LENGTH: usize = usize::MAX >> 1;

/// A value given to an expression on the command line.
#[derive(Clone, Debug)]
pub struct Input {
    /// The name.
    pub name: String,
    /// Axes, outermost first: `Some(n)` when every entry has length n, `None` when lengths differ.
    pub axes: Vec<(String, Option<usize>)>,
    /// Element type.
    pub elem: Elem,
}

/// A compiled expression: its graph holds the inputs as values 0, 1, … in the order given.
pub struct Expression {
    /// Axes, values and expressions; no nodes.
    pub graph: Graph,
    /// The result.
    pub value: ExprRef,
    /// Every text that spans refer to.
    pub sources: Sources,
}

impl Expression {
    /// A copy of the graph in which `iteration` and `iterations` are replaced by the given numbers.
    pub fn in_iteration(&self, iteration: f64, iterations: f64) -> Graph {
        let mut graph = self.graph.clone();
        for expr in &mut graph.exprs {
            match expr.op {
                Op::Iteration => expr.op = Op::Number(iteration),
                Op::Iterations => expr.op = Op::Number(iterations),
                _ => {}
            }
        }
        graph
    }

    /// Rewrites the expression to leave out unscored responses, as a run does: reductions skip them, and operations
    /// with a gradient give 0 for them.
    ///
    /// `scores` lists the inputs in which `none` marks an unscored response. `trained` lists those with a gradient.
    pub fn mask_unscored(&mut self, scores: BTreeSet<ValueId>, trained: BTreeSet<ValueId>) {
        self.value = crate::sema::unscored::with_masks(&mut self.graph, self.value, scores, trained);
    }
}

/// The errors of an expression, with the texts that they point into.
pub type Errors = (Sources, Vec<Diagnostic>);

/// Compiles one pure expression over inputs.
///
/// `uses` are modules (`std.ppo`) or files, all of whose functions are in scope. A sequence operator
/// over an axis of uniform length makes that axis a sequence axis.
pub fn compile_expression(
    text: &str,
    uses: &[String],
    inputs: &[Input],
    load: &dyn Fn(&str) -> Option<String>,
) -> Result<Expression, Errors> {
    Context { program: None, uses, inputs, param_inputs: &[], load }.compile(text)
}

/// Compiles an expression that also sees a program's functions, imports and params.
///
/// An input with the name of a param sets that param. Inputs also stand for the states and columns that functions read.
/// The graph lists the program's params.
pub fn compile_in_program(
    text: &str,
    program: &Request,
    uses: &[String],
    values: &[InputValue],
) -> Result<Expression, Errors> {
    let inputs = Vec::from_iter(values.iter().map(|given| given.input.clone()));
    let param_inputs = Vec::from_iter(values.iter().filter_map(InputValue::as_override));
    Context { program: Some(program), uses, inputs: &inputs, param_inputs: &param_inputs, load: program.load }
        .compile(text)
}

/// Whether a text is a program or a task, whose functions may read its other items.
pub fn is_program(text: &str) -> bool {
    let (file, _) = crate::syntax::parse(FileId(0), text);
    file.items.iter().any(|item| matches!(item.kind, ItemKind::Step(_) | ItemKind::Param(_) | ItemKind::Data(_)))
}

/// Everything that an expression can name.
struct Context<'a> {
    program: Option<&'a Request<'a>>,
    uses: &'a [String],
    inputs: &'a [Input],
    /// The inputs that could set a param, as `name=value`.
    param_inputs: &'a [(String, String)],
    load: &'a dyn Fn(&str) -> Option<String>,
}

/// The kind of axis that the built-in `index(A)` takes `A` for, if all of the input's lists along `A` have one length.
/// `index` accepts both kinds, so its use does not decide between them.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum IndexedAxis {
    Sequence,
    #[default]
    Fixed,
}

impl Context<'_> {
    /// Compiles with the axis of `index` as a sequence, and if that fails, as a fixed axis. If both attempts fail,
    /// returns the errors of the first.
    fn compile(&self, text: &str) -> Result<Expression, Errors> {
        let as_sequence = self.compile_with(text, IndexedAxis::Sequence);
        as_sequence.or_else(|errors| self.compile_with(text, IndexedAxis::Fixed).map_err(|_| errors))
    }

    /// Compiles repeatedly, to find out which axes are sequences. An axis of uniform length starts as fixed.
    /// Lowering lists in `sema.sequences` those that have to be sequences, and the next attempt declares them so.
    fn compile_with(&self, text: &str, indexed_axis: IndexedAxis) -> Result<Expression, Errors> {
        let mut sequence_axes: Vec<String> = vec![];
        // Each retry turns at least one more axis into a sequence, so the number of axes bounds the retries.
        for _ in 0..=self.inputs.iter().map(|input| input.axes.len()).sum::<usize>() {
            let mut sema = Sema::new("expression", self.load);
            sema.is_standalone = true;
            sema.indexed_axis = indexed_axis;
            let value = self.lower(&mut sema, text, &sequence_axes);

            if sema.sequences.is_empty() {
                return match value {
                    Some(value) if !sema.failed() => Ok(Expression { graph: sema.graph, value, sources: sema.sources }),
                    _ => Err((sema.sources, sema.diagnostics)),
                };
            }
            sequence_axes.extend(sema.sequences.iter().map(|axis| sema.graph.axis(*axis).name.clone()));
        }
        Err((Sources::default(), vec![]))
    }

    /// Brings the program, the imports and the inputs into scope, then parses and lowers the expression.
    fn lower(&self, sema: &mut Sema, text: &str, sequence_axes: &[String]) -> Option<ExprRef> {
        // The expression is file 0, so that errors in functions are reported at its calls. The program is module 0.
        let id = sema.sources.add(Source::new("expression", text));
        let text_span = Span::new(id, 0, text.len());
        let missing_params = self.program.map(|program| sema.open_program(program, self.param_inputs));
        let module = sema.adopt("expression", empty_file(id));
        if self.program.is_none() {
            sema.add_prelude();
        }

        sema.modules[module].names = sema.modules[0].names.clone();
        for path in self.uses {
            sema.use_all(module, path, text_span);
        }
        sema.diagnostics.retain(|diagnostic| diagnostic.level == Level::Error);

        let (parsed, diagnostics) = crate::syntax::parse_expression(id, text);
        sema.diagnostics.extend(diagnostics);
        let mut env = Env::of(module);
        declare_inputs(sema, &mut env, self.inputs, sequence_axes, text_span)?;
        let value = sema.val(&parsed, &mut env).and_then(|val| match val {
            Val::Prompt(prompt) => Some(prompt.content),
            val => sema.as_expr(val, &parsed),
        });
        if value.is_none() {
            sema.report_read_params(missing_params.unwrap_or_default());
        }
        value
    }
}

/// Declares each input as a value, and each of its axes as a name.
fn declare_inputs(
    sema: &mut Sema,
    env: &mut Env,
    inputs: &[Input],
    sequence_axes: &[String],
    text_span: Span,
) -> Option<()> {
    for input in inputs {
        let name = ast::Name { text: input.name.clone(), span: text_span };
        let mut axes: Vec<AxisId> = vec![];
        for (index, (axis, length)) in input.axes.iter().enumerate() {
            let is_last = index + 1 == input.axes.len();
            let is_sequence = length.is_none() || sequence_axes.contains(axis);
            let size = match length {
                Some(n) if !is_sequence => AxisSize::Fixed(*n),
                Some(n) => AxisSize::Ragged(*n),
                None => AxisSize::Ragged(UNLIMITED_LENGTH),
            };

            if is_sequence && !is_last {
                return sema.fail(Diagnostic::bare(
                    Code::WrongKindOfAxis,
                    format!("`{axis}` of `{}` is a sequence, so it must be the innermost axis", input.name),
                ));
            }
            axes.push(input_axis(sema, env, &input.name, axis, size, &axes, text_span)?);
        }

        if env.find(&name.text).is_some() {
            return sema.fail(Diagnostic::bare(Code::DuplicateName, format!("`{}` is given twice", input.name)));
        }

        let ty = Type { elem: input.elem, axes };
        let value = sema.value(&input.name, ty.clone(), text_span);
        let expr = sema.emit(Op::Value(value), vec![], ty, text_span);
        env.push(&name, Val::Expr(expr), LocalKind::Argument);
    }
    Some(())
}

/// Declares an axis on its first use, and checks later inputs against that declaration. `outer` holds the input's axes
/// before this one.
fn input_axis(
    sema: &mut Sema,
    env: &mut Env,
    input: &str,
    axis: &str,
    size: AxisSize,
    outer: &[AxisId],
    text_span: Span,
) -> Option<AxisId> {
    let existing = env.find(axis).map(|l| l.val.clone());
    let id = match existing {
        None => {
            let parents = match size {
                AxisSize::Ragged(_) => outer.to_vec(),
                _ => vec![],
            };
            let id = sema.new_axis(axis, size, parents, text_span);
            let name = ast::Name { text: axis.into(), span: text_span };
            env.push(&name, Val::Axis(id), LocalKind::Axis);
            return Some(id);
        }
        Some(Val::Axis(id)) => id,
        Some(_) => {
            return sema
                .fail(Diagnostic::bare(Code::DuplicateName, format!("`{axis}` is an input and an axis of `{input}`")));
        }
    };

    let declared = sema.graph.axis(id).clone();
    if outer.contains(&id) {
        return sema.fail(Diagnostic::bare(Code::DuplicateName, format!("`{input}` has the axis `{axis}` twice")));
    }

    match (declared.size, size) {
        (AxisSize::Fixed(m), AxisSize::Fixed(n)) if m != n => sema.fail(Diagnostic::bare(
            Code::NoSuchAxis,
            format!("`{axis}` has length {n} in `{input}` but length {m} in an earlier input"),
        )),
        (AxisSize::Ragged(_), _) if declared.parents != outer => sema.fail(Diagnostic::bare(
            Code::NoSuchAxis,
            format!(
                "`{axis}` is a sequence over `{}`, and `{input}` has it over `{}`",
                sema.show_axes(&declared.parents),
                sema.show_axes(outer),
            ),
        )),
        (AxisSize::Ragged(m), AxisSize::Fixed(n) | AxisSize::Ragged(n)) => {
            // Lengths are compared at evaluation, when the values are known.
            sema.graph.axes[id.0 as usize].size = AxisSize::Ragged(m.max(n));
            Some(id)
        }
        (AxisSize::Fixed(_), AxisSize::Ragged(_)) => {
            // An earlier input happened to have uniform lengths. Ask for a retry with this axis as a sequence.
            sema.sequences.insert(id);
            Some(id)
        }
        _ => Some(id),
    }
}

fn empty_file(id: FileId) -> ast::File {
    ast::File { id, doc: String::new(), items: vec![], comments: vec![], exprs: 0 }
}
