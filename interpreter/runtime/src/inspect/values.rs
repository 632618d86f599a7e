//! Computes what a record shows: the bindings of the step and of an update, the terms of its loss, and their pushes.
//!
//! A *record* is the JSON file that shows one batch, for `--inspect` or after a failure. A *push* is the negated
//! gradient of the loss at an output of the model: where it is positive, the update tries to raise that output. A
//! *binding* is a name that the program gives to an expression.
//!
//! For a critic, the output is the predicted value, and for a reward model it is the score. The recorded
//! log-probabilities are NaN for rows that the loss does not use.
//!
//! A record omits, and lists as omitted, a value over the whole vocabulary and its gradient, a value that depends on a
//! call which has not run yet or runs on other ranks, and the result of a call that the program never uses.

use std::collections::BTreeSet;

use rlhf_base::secrets;
use rlhf_comm::Combine;
use rlhf_formats::batch_record::{OmittedValue, RecordedTerm, ValueKind};
use rlhf_graph::display::abridged;
use rlhf_graph::{
    AxisId, BoundValue, Const, Elem, ExprRef, ForwardOutput, Graph, ModelId, NodeKind, Op, RolloutId, Scope, StateId,
    ValueId,
};
use tch::{Kind, Tensor};

use super::{Failure, InspectedBatch, InspectedUpdate};
use crate::fault::{Fault, Result};
use crate::frame::{BatchRows, Frame};
use crate::model::vote;
use crate::value::{Data, Value, align};
use crate::{eval, expr};

/// Maximum number of recorded bindings of the step, and of each `train` block. A program of 100 lines has fewer.
const MAX_BINDINGS: usize = 200;
/// Characters of a term's text.
const TERM_CHARS: usize = 120;
/// Bytes of the texts and lists in the records of one iteration.
pub(super) const MAX_TEXT_BYTES: usize = 6_000_000;

pub(super) const TOO_LONG: &str = "its texts are too long";
const ON_OTHER_RANKS: &str = "it is computed after this point, or on other ranks";
const OVER_VOCABULARY: &str = "it has a vocabulary axis";

/// The values of a record, for all rows of its batch.
pub(super) struct NamedValues<'g> {
    pub graph: &'g Graph,
    /// Holds the entries' values beside the program's, so that one selection of rows applies to all.
    pub frame: Frame,
    pub entries: Vec<NamedValue>,
    pub omitted: Vec<OmittedValue>,
    pub terms: Vec<RecordedTerm>,
    /// The update, unless the row at fault is outside its minibatch.
    pub update: Option<&'g InspectedUpdate<'g>>,
    /// The axis and the position in [`NamedValues::frame`] of the row at fault.
    pub failed_row: Option<(AxisId, usize)>,
}

/// One value of a record.
pub(super) struct NamedValue {
    pub name: String,
    pub kind: ValueKind,
    pub elem: Elem,
    /// The key of its value in the frame.
    pub id: ValueId,
    /// The only rollout that it describes, for a member or a push.
    pub rollout: Option<RolloutId>,
    /// The expression that it is the value of, if the program has one.
    pub expr: Option<ExprRef>,
}

impl<'g> NamedValues<'g> {
    /// `graph` has the expressions of its inspection.
    pub fn new(graph: &'g Graph, batch: &InspectedBatch<'g>, failure: Option<&Failure>) -> Result<Self> {
        let mut values = NamedValues {
            graph,
            frame: batch.frame.select(graph, &BatchRows::new())?,
            entries: vec![],
            omitted: vec![],
            terms: vec![],
            update: None,
            failed_row: failure.and_then(|failure| failure.row),
        };
        values.add_params_and_states();
        values.compute_later_bindings();
        values.add_block(None);

        let Some(update) = batch.update else {
            return Ok(values);
        };
        if let Some((axis, position)) = &mut values.failed_row {
            match update.rows[axis].iter().position(|row| row == position) {
                Some(in_minibatch) => *position = in_minibatch,
                None => return Ok(values),
            }
        }
        values.add_update(update)?;
        Ok(values)
    }

    fn add_params_and_states(&mut self) {
        for param in &self.graph.params {
            let value = match param.value {
                Const::Bool(holds) => Some(Value::bool(vec![], &Tensor::from(holds))),
                _ => param.value.number().map(Value::scalar),
            };
            if let Some(value) = value {
                self.add(&param.name, ValueKind::Param, param.value.elem(), value);
            }
        }
        self.add("iteration", ValueKind::Param, Elem::Int, Value::scalar(self.frame.env.iteration));
        self.add("iterations", ValueKind::Param, Elem::Int, Value::scalar(self.frame.env.iterations));

        for (id, state) in (0..).map(StateId).zip(&self.graph.states) {
            if let Some(value) = self.frame.env.states.get(&id).cloned() {
                self.add(&state.name, ValueKind::State, state.elem, value);
            }
        }
    }

    /// Computes the step's bindings that this rank has not reached or does not need, as far as it has their inputs.
    fn compute_later_bindings(&mut self) {
        let env = &mut self.frame.env;
        for id in self.graph.order(Scope::Step) {
            if let NodeKind::Map { expr, value } = self.graph.dag.node(id).kind
                && !env.values.contains_key(&value)
                && env.knows(self.graph, expr)
                && let Ok(computed) = expr::eval_kept(self.graph, expr, env)
            {
                env.values.insert(value, computed);
            }
        }
    }

    /// Adds the values of the step, or of one model's `train` block: first those that it reads without binding them.
    fn add_block(&mut self, block: Option<ModelId>) {
        let graph = self.graph;
        let bindings = Vec::from_iter(graph.inspection.bindings.iter().filter(|binding| binding.block == block));
        self.add_call_results(block, &bindings.iter().map(|binding| binding.name.as_str()).collect());

        let mut failed = BTreeSet::new();
        for binding in bindings.iter().take(MAX_BINDINGS) {
            let name = &binding.name;
            match binding.value {
                BoundValue::Vocabulary => self.omit(name, OVER_VOCABULARY),
                BoundValue::UnusedInput => {
                    self.omit(name, "it reads something that the program does not use; `log` it to keep that")
                }
                BoundValue::Expr(id) if !self.frame.env.knows(graph, id) => self.omit(name, ON_OTHER_RANKS),
                BoundValue::Expr(id) if !failed.is_disjoint(&expr::subexpressions(graph, id)) => {
                    self.omit(name, "it reads a binding that has failed")
                }
                BoundValue::Expr(id) => match self.recordable(id) {
                    Ok(value) => self.add(name, ValueKind::Binding, graph.expr(id).ty.elem, value).expr = Some(id),
                    Err(fault) => {
                        failed.insert(id);
                        self.omit(name, &fault.to_string());
                    }
                },
            }
        }
        if let Some(next) = bindings.get(MAX_BINDINGS) {
            self.omit(&next.name, &format!("a block's bindings after the first {MAX_BINDINGS} are left out"));
        }
    }

    /// Computes a binding. It refuses a text that no record has room for, before later bindings make it longer.
    fn recordable(&mut self, binding: ExprRef) -> Result<Value> {
        let value = expr::eval_kept(self.graph, binding, &mut self.frame.env)?;

        let is_too_long = match (value.sharded_items(), self.frame.env.shapes.group()) {
            (Some(sharded), Some(holders)) => vote::any(holders, has_long_text(&sharded.items))?,
            _ => has_long_text(&value.data),
        };
        if is_too_long { Err(Fault::new(TOO_LONG)) } else { Ok(value) }
    }

    /// Adds columns, members, and the results of calls that are not `bound` to a name.
    fn add_call_results(&mut self, block: Option<ModelId>, bound: &BTreeSet<&str>) {
        let graph = self.graph;
        for node in graph.order(Scope::Step).into_iter().map(|id| &graph.dag.node(id).kind) {
            let kind = match node {
                _ if node.changes() != block => continue,
                NodeKind::Map { .. } => continue,
                NodeKind::Load { .. } => ValueKind::Column,
                _ => ValueKind::Binding,
            };
            for id in node.values() {
                let declared = graph.value(id);
                // A pool's column often has the name of the binding that fills it.
                let name = &*match node {
                    NodeKind::Load { data, .. } if graph.pool(*data).is_some() => {
                        format!("{}.{}", graph.data[data.0 as usize].name, declared.name)
                    }
                    _ => declared.name.clone(),
                };
                match self.frame.env.values.get(&id).cloned() {
                    _ if kind == ValueKind::Binding && bound.contains(name) => {}
                    _ if self.frame.env.distributions.contains_key(&id) => self.omit(name, OVER_VOCABULARY),
                    Some(value) => {
                        let entry = self.add(name, kind, declared.ty.elem, value);
                        entry.rollout = node.rollout();
                        entry.expr = graph
                            .exprs
                            .iter()
                            .position(|expr| expr.op == Op::Value(id))
                            .map(|index| ExprRef(index as u32));
                    }
                    None => self.omit(name, ON_OTHER_RANKS),
                }
            }
        }
    }

    /// Narrows the frame to the update's minibatch, and adds the bindings of its `train` block, its loss and the loss's
    /// terms.
    fn add_update(&mut self, update: &'g InspectedUpdate) -> Result<()> {
        self.update = Some(update);
        self.frame = self.frame.select(self.graph, update.rows)?;
        let env = &mut self.frame.env;
        env.values.extend(update.env.values.clone());
        env.distributions.clone_from(&update.env.distributions);

        // An unused binding of the step has no node, so an expression that reads it would compute it again on the
        // minibatch alone. Pinning keeps the value from the whole batch.
        env.pinned =
            self.entries.iter().filter_map(|entry| Some((entry.expr?, env.values[&entry.id].clone()))).collect();
        self.blank_uncomputed_rows(update)?;
        self.add_block(Some(update.train.model));

        self.add_term(update, "loss", update.train.loss)?;
        let mut terms = self.graph.inspection.terms.iter().filter(|term| term.model == update.train.model);
        terms.try_for_each(|term| self.add_term(update, &term.text, term.expr))
    }

    /// Makes the outputs NaN at rows that the model has not run. Their zeros would pass for values in an unused binding.
    fn blank_uncomputed_rows(&mut self, update: &InspectedUpdate) -> Result<()> {
        let env = &mut self.frame.env;
        for (forward, computed) in update.train.forwards.iter().zip(&update.computed) {
            let rows = self.graph.rollout(forward.rollout).rows;
            let positions = env.shapes.positions(rows, self.graph.origin(rows))?;
            let is_skipped = Vec::from_iter(positions.iter().map(|row| !computed.contains(row)));
            let is_skipped = Value::from_bool(vec![rows], &is_skipped, &env.shapes)?;

            for (_, id) in forward.outputs.iter().filter(|(output, _)| *output != ForwardOutput::Distribution) {
                let output = &update.env.values[id];
                let mask = align(&is_skipped, &output.axes, &env.shapes)?;
                env.values.insert(
                    *id,
                    Value::num(output.axes.clone(), &output.tensor()?.f_masked_fill(mask.flags()?, f64::NAN)?),
                );
            }
        }
        Ok(())
    }

    /// Adds the loss or one of its terms, with its pushes. The first call is for the whole loss, whose push on a
    /// rollout `roll` is named `roll.push`. Later calls are for the terms, and give `roll.push_1`, `roll.push_2` and so
    /// on.
    fn add_term(&mut self, update: &InspectedUpdate, text: &str, root: ExprRef) -> Result<()> {
        let graph = self.graph;
        let shapes = &update.env.shapes;
        let suffix = if self.terms.is_empty() { String::new() } else { format!("_{}", self.terms.len()) };
        let outputs = update.outputs_in_loss(graph);
        let gradients = expr::gradients(graph, root, &outputs, &update.env)?;

        let mut total_push = 0.0;
        let mut reads_vocabulary = false;
        for forward in &update.train.forwards {
            for (output, id) in &forward.outputs {
                reads_vocabulary |=
                    *output == ForwardOutput::Distribution && expr::values_read(graph, root).any(|read| read == *id);
                let leaf = outputs.iter().position(|leaf| graph.expr(*leaf).op == Op::Value(*id));
                let Some(gradient) = leaf.and_then(|leaf| gradients.at_leaves[leaf].as_ref()) else { continue };

                let push = gradient.tensor()?.f_neg()? + 0.0; // adding 0 turns -0 into 0
                let mut total = push.f_abs()?.f_sum(Kind::Double)?;
                if shapes.sharded(&gradient.axes).is_some() {
                    total = shapes.all_reduce(&total, Combine::Sum);
                }
                total_push += total.f_double_value(&[])?;

                let name = format!("{}.{}{suffix}", graph.rollout(forward.rollout).name, push_name(*output));
                let push = Value::num(gradient.axes.clone(), &push);
                self.add(&name, ValueKind::Push, Elem::Float, push).rollout = Some(forward.rollout);
            }
        }

        if reads_vocabulary && self.terms.is_empty() {
            self.omit("push", "the part of it that acts on the whole vocabulary is left out");
        }
        self.terms.push(RecordedTerm {
            text: abridged(&secrets::mask(text), TERM_CHARS),
            value: eval::write(&Value::scalar(gradients.loss), Elem::Float, shapes)?,
            total_push: (!reads_vocabulary).then_some(total_push),
        });
        Ok(())
    }

    /// Adds a value. An earlier value of the same name, which this one shadows, gets a trailing underscore.
    fn add(&mut self, name: &str, kind: ValueKind, elem: Elem, value: Value) -> &mut NamedValue {
        if self.entries.iter().any(|entry| entry.name == name) {
            let hidden = self.entries.iter_mut().filter(|entry| entry.name.trim_end_matches('_') == name);
            hidden.for_each(|entry| entry.name.push('_'));
        }

        let index = self.entries.len();
        // Entries get ids after those of the program's own values.
        let id = ValueId((self.graph.values.len() + index) as u32);
        self.frame.env.values.insert(id, value);
        self.entries.push(NamedValue { name: name.into(), kind, elem, id, rollout: None, expr: None });
        &mut self.entries[index]
    }

    fn omit(&mut self, name: &str, reason: &str) {
        self.omitted.push(OmittedValue { name: name.into(), reason: reason.into() });
    }
}

fn has_long_text(data: &Data) -> bool {
    matches!(data, Data::Text(texts) if texts.iter().flatten().any(|text| text.len() > MAX_TEXT_BYTES))
}

fn push_name(output: ForwardOutput) -> &'static str {
    match output {
        ForwardOutput::Entropy => "entropy_push",
        ForwardOutput::End => "end_push",
        _ => "push",
    }
}
