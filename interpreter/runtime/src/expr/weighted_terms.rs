//! A loss as a weighted sum of local terms, for gradient accumulation over micro-batches.
//!
//! Above its [`Terms`] a loss is affine, so one backward pass over that upper part gives the weight of every element of every
//! term, denominators included. The gradient at a response then needs only the terms at that response.
//!
//! For example, in `sum(x) / n` with the term `x`, each element of `x` has the weight `1 / n`. The *upper* part of the
//! loss leads from the terms to the loss; the *lower* part leads from the model's outputs to the terms.

use std::collections::HashMap;
use std::rc::Rc;

use rlhf_comm::Combine;
use rlhf_graph::{AxisId, ExprRef, Graph, Train, ValueId};
use rlhf_plan::coupling::Terms;
use tch::{Device, Kind, Tensor};

use super::{Env, Evaluation};
use crate::fault::Result;
use crate::value::{Data, Shapes, Value, align, restrict, storage};

/// The weights and constant inputs of a loss's terms, over a minibatch or a slice of it.
#[derive(Clone, Debug)]
pub struct WeightedTerms {
    terms: Terms,
    /// Axis lengths of the slice, which this rank evaluates alone.
    pub shapes: Shapes,
    constants: HashMap<ExprRef, Value>,
    /// d loss / d term; none for a term through which no gradient flows.
    weights: HashMap<ExprRef, Value>,
    has_unscored: bool,
}

impl WeightedTerms {
    /// The weights and constants of the whole minibatch, whose values are in `env`. Collective.
    pub fn new(graph: &Graph, train: &Train, env: &Env) -> Result<WeightedTerms> {
        let terms = Terms::of(graph, train);
        let mut env = env.clone();

        // No weight depends on the model's outputs, so zeros stand in for them.
        for (_, id) in train.forwards.iter().flat_map(|forward| &forward.outputs) {
            let axes = graph.value(*id).ty.axes.clone();
            let zeros = Tensor::f_zeros(storage(&axes, &env.shapes)?, (Kind::Double, Device::Cpu))?;
            env.values.insert(*id, Value::num(axes, &zeros));
        }

        let tape = env.tape.insert(Rc::default()).clone();
        let mut upper = Evaluation::new(graph, &env, &[train.loss], &HashMap::new());
        upper.leaves = terms.terms.iter().map(|(term, _)| *term).collect();
        upper.run()?;
        let loss = upper.value(train.loss).tensor()?;
        tape.backward(graph, &upper.shapes, (&loss, tape.end_loss()), None)?;

        // Contiguous, since selecting from a broadcast view would copy all of it for every micro-batch.
        let stored = |value: &Value, id: ExprRef| {
            let whole = value.clone().gathered(&upper.shapes)?;
            let mut value = align(&whole, &graph.expr(id).ty.axes, &upper.shapes)?;
            if let Data::Num(tensor) | Data::Bool(tensor) = &mut value.data {
                *tensor = tensor.f_detach()?.f_contiguous()?;
            }
            Ok((id, value))
        };

        let weights = upper.leaves.iter().filter_map(|term| {
            let Value { axes, data } = upper.value(*term);
            let Data::Num(leaf) = data else { return None };
            let mut grad = Some(leaf.grad()).filter(Tensor::defined)?;
            // For a replicated term, each replica has only a partial sum of its weight.
            if upper.shapes.sharded(axes).is_none() {
                grad = upper.shapes.all_reduce(&grad, Combine::Sum);
            }
            Some(stored(&Value::num(axes.clone(), &grad), *term))
        });

        let constants = terms.constants.iter().map(|id| stored(upper.value(*id), *id));
        Ok(WeightedTerms {
            has_unscored: env.has_unscored,
            weights: weights.collect::<Result<_>>()?,
            constants: constants.collect::<Result<_>>()?,
            shapes: upper.shapes.clone().among(None),
            terms,
        })
    }

    /// The weights and constants at the `positions` of an axis that no term mixes.
    pub fn restrict(&self, axis: AxisId, positions: &[usize]) -> Result<WeightedTerms> {
        let (shapes, constants) = restrict(&self.shapes, &self.constants, axis, positions)?;
        Ok(WeightedTerms {
            has_unscored: self.has_unscored,
            terms: self.terms.clone(),
            weights: restrict(&self.shapes, &self.weights, axis, positions)?.1,
            shapes,
            constants,
        })
    }

    /// Adds the loss's gradient to the `live` outputs of some `forwards`, which are leaves over [`WeightedTerms::shapes`].
    pub fn backward(&self, graph: &Graph, forwards: &[usize], live: HashMap<ValueId, Value>) -> Result<()> {
        let terms = self.terms.terms.iter();
        let terms = terms.filter(|(term, forward)| forwards.contains(forward) && self.weights.contains_key(term));
        let roots: Vec<ExprRef> = terms.map(|(term, _)| *term).collect();

        let env = Env { shapes: self.shapes.clone(), values: live, has_unscored: self.has_unscored, ..Env::default() };
        let mut lower = Evaluation::new(graph, &env, &roots, &self.constants);
        lower.run()?;

        let mut sum = Tensor::from(0.0);
        for term in roots {
            let axes = &self.weights[&term].axes;
            let weight = self.weights[&term].tensor()?;
            let value = if self.terms.has_branches {
                lower.where_taken(term, &weight.f_ne(0.0)?, axes)?
            } else {
                lower.value(term).clone()
            };
            let value = align(&value, axes, &lower.shapes)?.tensor()?;
            sum = sum.f_add(&value.f_mul(&weight)?.f_sum(Kind::Double)?)?;
        }
        if sum.requires_grad() {
            sum.backward();
        }
        Ok(())
    }
}
