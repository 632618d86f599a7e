//! Every reduction against its definition, in the forms that the runtime and `check` compute separately.

use rlhf_lang::compile::{Request, compile};
use rlhf_lang::graph::{AxisId, Builtin, Elem, ExprRef, KeyMatch, Op, Reduce, Unary};
use rlhf_runtime::eval::{EvalRequest, run};
use serde_json::{Value as Json, json};

use crate::expr_support::{B, Build, G, T};

const NUMBERS: [f64; 4] = [2.0, -0.5, 4.0, 3.0];
const QUANTILE: f64 = 0.25;

/// The definition of a reduction. Booleans are 0 and 1.
fn definition(op: Reduce, x: &[f64]) -> f64 {
    let n = x.len() as f64;
    let mut sorted = x.to_vec();
    sorted.sort_by(f64::total_cmp);

    match op {
        Reduce::All => f64::from(x.iter().all(|x| *x != 0.0)),
        _ if x.is_empty() => 0.0,
        Reduce::Any => f64::from(x.iter().any(|x| *x != 0.0)),
        Reduce::Count => n,
        Reduce::Sum => x.iter().sum(),
        Reduce::Mean => definition(Reduce::Sum, x) / n,
        Reduce::Var => x.iter().map(|y| (y - definition(Reduce::Mean, x)).powi(2)).sum::<f64>() / (n - 1.0),
        Reduce::Std => definition(Reduce::Var, x).sqrt(),
        Reduce::Min => sorted[0],
        Reduce::Max => sorted[x.len() - 1],
        Reduce::Argmax => x.iter().position(|y| *y == definition(Reduce::Max, x)).unwrap() as f64,
        Reduce::Quantile => {
            let position = QUANTILE * (n - 1.0);
            let below = sorted[position.floor() as usize];
            below + position.fract() * (sorted[position.ceil() as usize] - below)
        }
    }
}

fn takes_booleans(op: Reduce) -> bool {
    matches!(op, Reduce::Any | Reduce::All)
}

/// The elements that a reduction is tried on, and their JSON.
fn elements(op: Reduce) -> (Vec<f64>, Json) {
    if takes_booleans(op) {
        (vec![1.0, 0.0, 1.0, 1.0], json!([true, false, true, true]))
    } else {
        (NUMBERS.into(), json!(NUMBERS))
    }
}

/// A graph with the input `x`, which is reduced along its last axis.
struct Reduction {
    build: Build,
    op: Reduce,
    args: Vec<ExprRef>,
    axes: Vec<AxisId>,
}

impl Reduction {
    fn new(op: Reduce, axes: &[AxisId]) -> Reduction {
        let mut build = Build::new();
        let mut args = vec![build.input("x", if takes_booleans(op) { Elem::Bool } else { Elem::Float }, axes)];
        if op == Reduce::Quantile {
            args.push(build.num(QUANTILE));
        }
        Reduction { build, op, args, axes: axes.into() }
    }

    fn reduced(&mut self) -> ExprRef {
        let (last, kept) = self.axes.split_last().unwrap();
        let elem = if takes_booleans(self.op) { Elem::Bool } else { Elem::Float };
        self.build.push(Op::Reduce { op: self.op, axes: vec![*last], biased: false }, &self.args, elem, kept)
    }

    fn reduced_where_scored(&mut self) -> ExprRef {
        let is_scored = self.build.push(Op::Unary(Unary::IsScored), &self.args[..1], Elem::Bool, &self.axes);
        self.args.push(is_scored);
        self.reduced()
    }

    /// The answer's `value`, and its `grad` with respect to the named inputs.
    fn evaluate(&self, root: ExprRef, inputs: &[(&str, Json)], grad: &[&str]) -> Json {
        let inputs = inputs.iter().map(|(name, json)| (self.build.id(name), json.clone())).collect();
        let grad = grad.iter().map(|name| self.build.id(name)).collect();
        let request = EvalRequest { graph: self.build.graph.clone(), root, inputs, grad };
        run(&request).unwrap_or_else(|fault| panic!("{:?}: {fault:?}", self.op))
    }
}

#[track_caller]
fn assert_close(op: Reduce, actual: &Json, expected: f64) {
    let number = actual.as_f64().or(actual.as_bool().map(f64::from));
    assert!(number.is_some_and(|x| (x - expected).abs() < 1e-8), "{op:?} gives {actual}, not {expected}");
}

#[test]
fn reductions_match_their_definition_along_a_fixed_axis() {
    for op in Reduce::all() {
        let (x, json) = elements(op);
        let mut reduction = Reduction::new(op, &[B, G]);
        let root = reduction.reduced();

        let answer = reduction.evaluate(root, &[("x", json!([json]))], &[]);
        assert_close(op, &answer["value"][0], definition(op, &x));
    }
}

#[test]
fn reductions_match_their_definition_on_ragged_and_empty_rows() {
    for op in Reduce::all().filter(|op| *op != Reduce::Argmax) {
        let (x, json) = elements(op);
        let mut reduction = Reduction::new(op, &[B, G, T]);
        let root = reduction.reduced();

        let answer = reduction.evaluate(root, &[("x", json!([[json, [], [json[2], json[3]]]]))], &[]);
        for (row, elements) in [&x[..], &[], &x[2..]].into_iter().enumerate() {
            assert_close(op, &answer["value"][0][row], definition(op, elements));
        }
    }
}

#[test]
fn reductions_leave_out_unscored_responses() {
    for op in Reduce::all().filter(|op| op.properties().has_gradient) {
        let mut reduction = Reduction::new(op, &[B, G]);
        let root = reduction.reduced_where_scored();

        let answer = reduction.evaluate(root, &[("x", json!([[2.0, null, 4.0, 3.0]]))], &[]);
        assert_close(op, &answer["value"][0], definition(op, &[2.0, 4.0, 3.0]));
    }
}

#[test]
fn spreads_of_equal_scored_responses_have_a_gradient_of_zero() {
    for op in Reduce::all().filter(|op| op.properties().is_spread) {
        let mut reduction = Reduction::new(op, &[B, G]);
        let reduced = reduction.reduced_where_scored();
        let root = reduction.build.reduce(Reduce::Sum, reduced, &[B]);

        let answer = reduction.evaluate(root, &[("x", json!([[2.0, null, 2.0, 2.0]]))], &["x"]);
        assert_eq!(answer["grad"], json!([[0.0, 0.0, 0.0, 0.0]]), "{op:?}");
    }
}

#[test]
fn reductions_by_a_key_match_their_definition() {
    for op in Reduce::all().filter(|op| op.properties().takes_key) {
        let (x, json) = elements(op);
        let mut reduction = Reduction::new(op, &[B, G]);
        let key = reduction.build.input("key", Elem::Float, &[B, G]);
        let keyed = Op::Keyed { op, axes: vec![G], biased: false, matching: KeyMatch::Equal };
        let elem = if takes_booleans(op) { Elem::Bool } else { Elem::Float };
        let root = reduction.build.push(keyed, &[reduction.args[0], key], elem, &[B, G]);

        let answer = reduction.evaluate(root, &[("x", json!([json])), ("key", json!([[7, 8, 7, 8]]))], &[]);
        for position in 0..4 {
            assert_close(op, &answer["value"][0][position], definition(op, &[x[position % 2], x[position % 2 + 2]]));
        }
    }
}

#[test]
fn reductions_have_the_gradient_of_their_definition() {
    let step = 1e-5;
    for op in Reduce::all().filter(|op| op.properties().has_gradient) {
        for (axes, x, row) in [(&[B, G][..], json!([NUMBERS]), "/0"), (&[B, G, T], json!([[[], NUMBERS]]), "/0/1")] {
            let mut reduction = Reduction::new(op, axes);
            let reduced = reduction.reduced();
            let root = reduction.build.reduce(Reduce::Sum, reduced, &axes[..axes.len() - 1]);
            let answer = reduction.evaluate(root, &[("x", x)], &["x"]);

            for position in 0..NUMBERS.len() {
                let moved_by = |offset: f64| {
                    let mut x = NUMBERS;
                    x[position] += offset;
                    definition(op, &x)
                };
                let difference = (moved_by(step) - moved_by(-step)) / (2.0 * step);
                assert_close(op, &answer["grad"].pointer(row).unwrap()[position], difference);
            }
        }
    }
}

/// Whether the trial of a loss (M145) computes `value` for a reduction of `NUMBERS`. Only then does the program train
/// against its reward, which the trial reports.
fn trial_computes(op: Reduce, value: f64) -> bool {
    let name = Builtin::Reduce(op).name();
    let fraction = if op == Reduce::Quantile { format!(", {QUANTILE}") } else { String::new() };
    // The trial assumes a comparison of indices instead of computing it, so the elements are selected by arithmetic.
    let terms = NUMBERS.iter().enumerate().map(|(index, x)| format!("{x} * relu(1 - abs(index(G) - {index}))"));
    let elements = Vec::from_iter(terms).join(" + ");

    let text = format!(
        r#"data d = jsonl("d.jsonl") {{ q: text, a: text }}
model policy = causal("model", optim: adamw(lr: 1e-6))
step over d[B: 4], iterations: 40 {{
  roll = generate(policy, chat(q))[G: 4, T: ..64]
  r = if contains(roll.text, a) then 1 else 0
  adv = (r - mean(r, G)) * (1e8 * abs({name}({elements}, G{fraction}) - {value}) - 1)
  train policy {{ minimize -mean(adv * logp(policy, roll)) }}
}}"#
    );
    let compiled = compile(&Request { name: "p.rlhf", text: &text, overrides: &[], load: &|_| None });
    compiled.diagnostics.iter().any(|diagnostic| diagnostic.code == "M145")
}

#[test]
fn reductions_match_their_definition_in_the_trial_of_a_loss() {
    for op in Reduce::all().filter(|op| !takes_booleans(*op)) {
        let expected = definition(op, &NUMBERS);
        assert!(trial_computes(op, expected), "{op:?} does not give {expected} in lang/src/lint/trial/tape.rs");
        assert!(!trial_computes(op, expected + 1.0), "{op:?}: the trial reports the program whatever the value");
    }
}
