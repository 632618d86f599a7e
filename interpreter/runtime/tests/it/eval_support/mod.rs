//! A program over named inputs, for the tests of the standard library.

use rlhf_lang::graph::{Elem, ValueId};
use rlhf_lang::{Input, compile_expression};
use rlhf_runtime::eval::{EvalRequest, read, run};
use serde_json::Value as Json;

/// A named input: axes, outermost first, and nested lists.
pub type Given = (String, Vec<String>, Json);

/// A program ready to run.
pub struct Program {
    names: Vec<String>,
    request: EvalRequest,
}

/// The common length of the lists at a depth, `None` where they differ.
fn lengths(data: &Json, depth: usize) -> Option<usize> {
    fn collect(data: &Json, depth: usize, out: &mut Vec<usize>) {
        let items = data.as_array().expect("a list for every axis");
        match depth {
            0 => out.push(items.len()),
            _ => items.iter().for_each(|i| collect(i, depth - 1, out)),
        }
    }

    let mut at_depth = vec![];
    collect(data, depth, &mut at_depth);
    at_depth.iter().all(|n| *n == at_depth[0]).then_some(at_depth[0])
}

impl Program {
    /// Compiles a program that calls functions of the modules `uses`; fails with its diagnostics.
    pub fn new<S: AsRef<str>>(program: &str, uses: &[S], given: &[Given]) -> Program {
        let typed: Vec<Input> = given
            .iter()
            .map(|(name, axes, data)| Input {
                name: name.clone(),
                axes: axes.iter().enumerate().map(|(depth, axis)| (axis.clone(), lengths(data, depth))).collect(),
                elem: Elem::Float,
            })
            .collect();

        let uses: Vec<String> = uses.iter().map(|u| u.as_ref().to_string()).collect();
        let compiled = match compile_expression(program, &uses, &typed, &|_| None) {
            Ok(compiled) => compiled,
            Err((_, diagnostics)) => panic!("{program}: {diagnostics:?}"),
        };

        let inputs = given.iter().enumerate();
        Program {
            names: given.iter().map(|(name, _, _)| name.clone()).collect(),
            request: EvalRequest {
                graph: compiled.graph,
                root: compiled.value,
                inputs: inputs.map(|(i, (_, _, data))| (ValueId(i as u32), data.clone())).collect(),
                grad: vec![],
            },
        }
    }

    /// The program's value.
    pub fn value(&self) -> Json {
        let request = EvalRequest { grad: vec![], ..self.request.clone() };
        run(&request).expect("it evaluates")["value"].clone()
    }

    /// The gradient of the program's scalar value with respect to an input.
    pub fn gradient(&self, by: &str) -> Json {
        let index = self.names.iter().position(|n| n == by);
        let index = index.unwrap_or_else(|| panic!("no input {by}"));
        let request = EvalRequest { grad: vec![ValueId(index as u32)], ..self.request.clone() };
        run(&request).expect("it evaluates")["grad"].clone()
    }

    /// The value of a schedule in iteration `iteration` of a run of `iterations`.
    pub fn in_iteration(&self, iteration: usize, iterations: usize) -> f64 {
        let graph = &self.request.graph;
        let mut env = read(graph, &self.request.inputs).expect("no inputs");
        env.iteration = iteration as f64;
        env.iterations = iterations as f64;
        let value = rlhf_runtime::expr::eval(graph, self.request.root, &env);
        value.expect("it evaluates").numbers().expect("one number")[0]
    }
}

/// Every number in the order of rows.
pub fn flat(json: &Json) -> Vec<f64> {
    match json {
        Json::Array(items) => items.iter().flat_map(flat).collect(),
        Json::Null => vec![f64::NAN],
        other => vec![other.as_f64().expect("a number")],
    }
}

/// Asserts equality within `tolerance` of the largest number of the list.
pub fn assert_close(label: &str, ours: &Json, theirs: &Json, tolerance: f64) {
    let a = flat(ours);
    let b = flat(theirs);
    assert_eq!(a.len(), b.len(), "{label}: {ours} against {theirs}");
    let largest = b.iter().fold(0.0f64, |m, x| m.max(x.abs()));
    for (a, b) in a.iter().zip(&b) {
        assert!((a - b).abs() <= tolerance * largest, "{label}: {ours} against {theirs}");
    }
}
