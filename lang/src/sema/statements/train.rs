//! Lowering of `train` blocks.

use crate::ast::{self, Expr, Name, Stmt, StmtKind};
use crate::diag::{Code, Diagnostic};
use crate::graph::{
    Assertion, AxisId, AxisSize, ExprRef, Forward, Metric, ModelId, ModelKind, Node, NodeKind, Scope, Train,
};
use crate::sema::exprs::args::{MAX_ROWS, label};
use crate::sema::names::tree::bound_names;
use crate::sema::{Env, Sema, TrainBlock, UsedItem, Val};
use crate::source::Span;

/// The loss, metrics and assertions collected from a `train` block.
#[derive(Default)]
pub(crate) struct TrainBody {
    /// The loss, or `None` if it has an error, with its span.
    pub loss: Option<(Option<ExprRef>, Span)>,
    pub metrics: Vec<Metric>,
    pub assertions: Vec<Assertion>,
}

impl Sema<'_> {
    pub(crate) fn minimize(&mut self, expr: &Expr, span: Span, env: &mut Env, train: &mut TrainBody) {
        if let Some((_, first)) = train.loss {
            self.report(
                Diagnostic::error(Code::NothingToMinimize, span, "this `train` block has two `minimize`")
                    .label(first, "the first one")
                    .help("add the two: `minimize a + b`"),
            );
            return;
        }
        train.loss = Some((self.scalar(expr, env, "`minimize`"), expr.span));
    }

    /// Lowers `train model over rows, options { body }` to one node.
    pub(crate) fn train(
        &mut self,
        (name, over): (&Name, Option<&Name>),
        options: &[ast::Arg],
        body: &[Stmt],
        span: Span,
        env: &mut Env,
    ) -> Option<()> {
        let val = self.resolve(&name.text, name.span, env)?;
        let Val::Model(model) = self.unless_served(val, name.span)? else {
            return self.fail(Diagnostic::error(
                Code::WrongModel,
                name.span,
                format!("`train` takes a model, and `{}` is not one", name.text),
            ));
        };
        self.used.insert(UsedItem::Model(model.0 as usize));
        self.check_trainable(name, model)?;

        let callee = Name { text: "train".into(), span: name.span };
        let slots = [label("minibatch"), label("epochs"), label("shuffle")];
        let [minibatch_arg, epochs_arg, shuffle_arg] = self.fixed_arguments(&callee, options, &slots)?;
        let minibatch = match minibatch_arg {
            Some(expr) => Some(self.integer(expr, env, "minibatch", (1, MAX_ROWS))?),
            None => None,
        };
        let over = match over {
            Some(over) => Some(self.row_axis(over, env)?),
            None => None,
        };
        let epochs = match epochs_arg {
            Some(expr) => self.integer(expr, env, "epochs", (1, MAX_ROWS))?,
            None => 1,
        };
        let shuffle = match shuffle_arg {
            Some(expr) => self.bool_of(expr, env, "shuffle")?,
            None => true,
        };

        // Lower the body in a nested scope, whose bindings are dropped afterwards.
        self.train_block = Some(TrainBlock { model, block: span, forwards: vec![] });
        let first_local = env.locals.len();
        let outer_later = std::mem::replace(&mut env.later, bound_names(body));
        let mut collected = TrainBody::default();
        self.statements(body, env, &mut vec![], Some(&mut collected));
        self.warn_unused(env, first_local);
        env.locals.truncate(first_local);
        env.later = outer_later;
        env.ended_with_train.extend(bound_names(body));
        let forwards = self.train_block.take().map_or(vec![], |l| l.forwards);
        self.effects.trained.push((model, name.span));

        let loss = match collected.loss {
            Some((loss, _)) => loss?,
            // The `minimize` may be a statement that failed to parse.
            None if body.iter().any(|s| matches!(s.kind, StmtKind::Bad)) => return None,
            None => {
                return self.fail(
                    Diagnostic::error(
                        Code::NothingToMinimize,
                        name.span,
                        format!("`train {}` has no `minimize`", name.text),
                    )
                    .help("as in `minimize mean(loss)`"),
                );
            }
        };

        let over = if over.is_none() && minibatch.is_some() { self.minibatch_axis(&forwards) } else { over };
        if let Some((size, expr)) = minibatch.zip(minibatch_arg) {
            self.check_minibatch_size(size, over.unwrap_or(self.batches().first()?.rows), expr)?;
        }

        let condition = over.and_then(|rows| self.subset_condition(rows));
        self.draft.nodes.push(Node {
            name: format!("train {}", name.text),
            scope: Scope::Step,
            kind: NodeKind::Train(Train {
                model,
                over,
                condition,
                minibatch,
                epochs,
                shuffle,
                forwards,
                loss,
                metrics: collected.metrics,
                assertions: collected.assertions,
            }),
            span,
        });
        Some(())
    }

    /// Checks that a model has an optimizer, is not frozen, and is not yet trained in this step.
    fn check_trainable(&mut self, name: &Name, model: ModelId) -> Option<()> {
        if let Some((_, first)) = self.effects.trained.iter().find(|(m, _)| *m == model) {
            let first = *first;
            return self.fail(
                Diagnostic::error(
                    Code::TrainedTwice,
                    name.span,
                    format!(
                        "`{}` is trained twice in one step; which version should the second start from?",
                        name.text
                    ),
                )
                .label(first, "trained here first")
                .help("put both losses into one `train`: `minimize a + b`"),
            );
        }

        let m = self.graph.model(model);
        let declared = m.span;
        match (&m.kind, &m.optim) {
            (ModelKind::Frozen(origin), _) => {
                let origin = self.graph.models.get(origin.0 as usize).map(|m| m.name.clone());
                let mut error = Diagnostic::error(
                    Code::FrozenTrained,
                    name.span,
                    format!("`{}` is frozen and cannot be trained", name.text),
                )
                .label(declared, "frozen here");
                if let Some(origin) = origin {
                    error = error.help(format!("`train {origin}` trains the model it is frozen from"));
                }
                self.fail(error)
            }
            // After an error, the optimizer may be missing only because its declaration was wrong.
            (_, None) if !self.failed() => self.fail(
                Diagnostic::error(Code::NoOptimizer, name.span, format!("`{}` has no optimizer", name.text))
                    .label(declared, "declared here")
                    .help("add one: `optim: adamw(lr: 1e-5)`"),
            ),
            _ => Some(()),
        }
    }

    /// The row axis that `minibatch:` divides if the block has no `over`.
    ///
    /// If all forward passes have the same row axis of fixed size, such as one that `top` selected, it is that axis.
    /// Otherwise it is the row axis of the earliest dataset that a pass reads. Returns `None` for the default, which is
    /// the row axis of the step's first dataset.
    fn minibatch_axis(&self, forwards: &[Forward]) -> Option<AxisId> {
        let rows: Vec<AxisId> = forwards.iter().map(|f| self.graph.rollout(f.rollout).rows).collect();
        let first = *rows.first()?;
        let counted = if self.fixed_size(first).is_some() && rows.iter().all(|axis| *axis == first) {
            first
        } else {
            rows.iter().map(|axis| self.graph.origin(*axis)).min()?
        };
        (counted != self.batches().first()?.rows).then_some(counted)
    }

    /// M110: the minibatch size must divide the batch size. For rows selected by `top`, it may instead divide the size
    /// before the selection.
    fn check_minibatch_size(&mut self, minibatch: usize, rows: AxisId, expr: &Expr) -> Option<()> {
        let (AxisSize::Fixed(batch) | AxisSize::Subset(Some(batch))) = self.graph.axis(rows).size else {
            return Some(());
        };
        let size_before_top =
            if self.fixed_size(rows).is_some() { self.fixed_size(self.graph.origin(rows)) } else { None };
        if batch.is_multiple_of(minibatch) || size_before_top.is_some_and(|size| size.is_multiple_of(minibatch)) {
            return Some(());
        }

        let valid_sizes: Vec<String> = divisors(batch, minibatch).iter().map(usize::to_string).collect();
        let at = self.graph.axis(rows).span;
        let axis = self.axis_name(rows).to_string();
        self.fail(
            Diagnostic::error(
                Code::IndivisibleBatch,
                expr.span,
                format!("`minibatch: {minibatch}` does not divide the {batch} rows of `{axis}`"),
            )
            .label(at, format!("{batch} rows"))
            .help(format!("valid values: {}", valid_sizes.join(", "))),
        )
    }
}

/// The divisors of `batch` nearest to `n`, six at most, in order.
fn divisors(batch: usize, n: usize) -> Vec<usize> {
    let mut divisors: Vec<usize> = (1..=batch.isqrt())
        .filter(|divisor| batch.is_multiple_of(*divisor))
        .flat_map(|divisor| [divisor, batch / divisor])
        .collect();
    divisors.sort_by_key(|divisor| (divisor.abs_diff(n), *divisor));
    divisors.dedup();
    divisors.truncate(6);
    divisors.sort_unstable();
    divisors
}
