//! What one iteration hands to the next: states, and frozen models that follow trained ones.

use std::collections::HashMap;

use rlhf_data::Table;
use rlhf_lang::graph::{
    Const, ExprRef, Graph, ModelId, Node, NodeId, NodeKind, Scope, State, StateId,
};
use tch::Tensor;

use super::context::Context;
use super::pass::{Batches, Pass};
use crate::expr;
use crate::fault::{Fault, Result};
use crate::value::{Data, Value};

/// The states before the first iteration. One per row has an element for every row of its data set.
pub fn first_states(graph: &Graph, tables: &[Table]) -> HashMap<StateId, Value> {
    let first = |state: &State| {
        let rows = Vec::from_iter(state.per.map(|data| tables[data.0 as usize].rows() as i64));
        match &state.init {
            Const::Bool(b) => Value::bool(vec![], &Tensor::from(*b).expand(rows, false)),
            init => Value::num(
                vec![],
                &Tensor::from(init.number().unwrap_or(f64::NAN)).expand(rows, false),
            ),
        }
    };
    (0..)
        .map(StateId)
        .zip(graph.states.iter().map(first))
        .collect()
}

impl Context<'_> {
    /// The states as a pass over some rows reads them.
    pub fn states_at(&self, rows: &Batches) -> Result<HashMap<StateId, Value>> {
        let (graph, mut states) = (&self.job.graph, self.states.clone());
        for node in graph.dag.order() {
            if let NodeKind::Load { data, axis, .. } = graph.dag.node(node).kind
                && let Some(rows) = rows.get(&axis)
            {
                let rows =
                    Tensor::f_from_slice(&rows.iter().map(|row| *row as i64).collect::<Vec<_>>())?;
                for (id, all) in self
                    .states
                    .iter()
                    .filter(|(id, _)| graph.states[id.0 as usize].per == Some(data))
                {
                    states.insert(
                        *id,
                        Value {
                            axes: vec![axis],
                            data: all.data.take(&rows)?,
                        },
                    );
                }
            }
        }
        Ok(states)
    }

    /// Computes what a state will be. Until the iteration ends everything reads what it was.
    pub fn next_state(
        &mut self,
        node: &Node,
        state: StateId,
        value: ExprRef,
        pass: &mut Pass,
    ) -> Result<()> {
        let graph = &self.job.graph;
        let mut value = tch::no_grad(|| expr::eval(graph, value, &pass.env))?;
        let numbers = value.numbers()?;
        if let Some(number) = numbers.iter().find(|number| !number.is_finite()) {
            let message = format!(
                "`{}` became {number} at iteration {}",
                node.name, pass.iteration
            );
            return Err(Fault::code("R401", message)
                .help("every later iteration would read it; `if` or `clamp` keeps it finite"));
        }
        let per = graph.states[state.0 as usize].per;
        if let Some((_, batch, _)) = graph
            .loads(Scope::Step)
            .find(|(data, ..)| Some(*data) == per)
        {
            let mut all = self.states[&state].numbers()?;
            let rows = pass.data_rows(graph, *value.axes.first().unwrap_or(&batch))?;
            for (row, number) in rows.into_iter().zip(numbers.iter().cycle()) {
                all[row] = *number;
            }
            let all = Tensor::f_from_slice(&all)?;
            value = match value.data {
                Data::Bool(_) => Value::bool(vec![], &all),
                _ => Value::num(vec![], &all),
            };
        }
        pass.next.insert(state, value);
        Ok(())
    }

    /// Moves a frozen model towards another as it is now.
    pub fn blend(
        &mut self,
        (id, model): (NodeId, ModelId),
        toward: ModelId,
        rate: ExprRef,
        pass: &Pass,
    ) -> Result<()> {
        let graph = &self.job.graph;
        let span = graph.expr(rate).span;
        let rate = tch::no_grad(|| expr::eval(graph, rate, &pass.env))?.as_f64()?;
        if !(0.0..=1.0).contains(&rate) {
            let message = format!(
                "the rate towards `{}` is {rate} at iteration {}",
                graph.model(toward).name,
                pass.iteration
            );
            return Err(Fault::new(message)
                .at(span)
                .help("0 keeps the model, 1 takes the other's weights"));
        }
        if rate > 0.0 {
            let blend = || tch::no_grad(|| self.copies.blend(id, rate)).map(|()| ((), true));
            self.changes
                .make(self.watchdog.stop(), (model, pass.iteration), blend)?;
        }
        Ok(())
    }
}
