//! Which live numbers the gradient of a loss at one of them depends on.
//!
//! A micro-batch that holds all of those can be differentiated before the others are computed. Sums and means couple nothing:
//! their denominators follow from lengths.

use std::collections::HashMap;

use rlhf_lang::graph::{AxisId, Binary, Expr, ExprRef, Graph, Op, Reduce, RolloutId, Train, Unary};

/// From few to many.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Coupling {
    /// Those of one response in one pass, as in SFT, PPO and GRPO.
    Response,
    /// Those of one row of the data, as in DPO.
    Row,
    /// Any of the minibatch.
    All,
}

/// The live numbers that one element of an expression is computed from.
#[derive(Clone, Copy)]
struct Reach {
    over: Coupling,
    /// One of the passes that they come from, and its rollout.
    pass: (usize, RolloutId),
}

impl Coupling {
    /// The widest reach of any operation in the loss that is not affine in live numbers.
    pub fn of(graph: &Graph, train: &Train) -> Coupling {
        let mut walk = Walk {
            graph,
            train,
            known: HashMap::new(),
            widest: Coupling::Response,
        };
        walk.reach(train.loss);
        walk.widest
    }
}

struct Walk<'g> {
    graph: &'g Graph,
    train: &'g Train,
    known: HashMap<ExprRef, Option<Reach>>,
    widest: Coupling,
}

impl Walk<'_> {
    /// None of what is known before the passes.
    fn reach(&mut self, e: ExprRef) -> Option<Reach> {
        if !self.known.contains_key(&e) {
            let found = self.of(self.graph.expr(e));
            self.known.insert(e, found);
        }
        self.known[&e]
    }

    fn of(&mut self, expr: &Expr) -> Option<Reach> {
        let args: Vec<Option<Reach>> = match expr.op {
            Op::Len(_) | Op::Index(_) => return None,
            Op::Value(value) => {
                let forwards = &self.train.forwards;
                let pass = forwards
                    .iter()
                    .position(|f| f.outputs.iter().any(|(_, own)| *own == value))?;
                return Some(Reach {
                    over: Coupling::Response,
                    pass: (pass, forwards[pass].rollout),
                });
            }
            _ => expr.args.iter().map(|arg| self.reach(*arg)).collect(),
        };
        let mut reach = args.iter().flatten().copied().reduce(|a, b| {
            let both = if a.pass == b.pass {
                Coupling::Response
            } else {
                Coupling::Row
            };
            Reach {
                over: both.max(a.over).max(b.over),
                ..a
            }
        })?;
        reach.over = reach.over.max(self.mixed(&expr.op, reach.pass.1));
        if !is_affine(&expr.op, &args) {
            self.widest = self.widest.max(reach.over);
        }
        Some(reach)
    }

    /// How far apart the elements are that an operation brings together.
    fn mixed(&self, op: &Op, rollout: RolloutId) -> Coupling {
        let rollout = self.graph.rollout(rollout);
        let along = |axis: &AxisId| match *axis {
            axis if axis == rollout.tokens => Coupling::Response,
            axis if self.graph.origin(axis) == self.graph.origin(rollout.rows) => Coupling::All,
            _ => Coupling::Row,
        };
        match op {
            Op::Unary(_) | Op::Binary(_) | Op::Select | Op::Clamp | Op::Stop | Op::Restrict(_) => {
                Coupling::Response
            }
            Op::Reduce { axes, .. } => axes.iter().map(along).fold(Coupling::Response, Ord::max),
            Op::Shift { axis, .. }
            | Op::Top { axis, .. }
            | Op::First(axis)
            | Op::Last(axis)
            | Op::AtLast(axis)
            | Op::SuffixSum(axis)
            | Op::PrefixSum(axis)
            | Op::Pick(axis) => along(axis),
            _ => Coupling::All,
        }
    }
}

/// Whether its slopes are the same whatever the live operands are.
fn is_affine(op: &Op, args: &[Option<Reach>]) -> bool {
    match op {
        Op::Unary(Unary::Neg)
        | Op::Binary(Binary::Add | Binary::Sub)
        | Op::Reduce {
            op: Reduce::Sum | Reduce::Mean,
            ..
        } => true,
        Op::Binary(Binary::Mul) => args.iter().any(Option::is_none),
        Op::Select => args[0].is_none(),
        Op::Binary(Binary::Div) | Op::Pick(_) | Op::Top { .. } | Op::Restrict(_) => {
            args[1..].iter().all(Option::is_none)
        }
        _ => false,
    }
}
