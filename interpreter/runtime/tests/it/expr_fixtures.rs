//! Every differentiable operation against PyTorch: values and gradients of `expr_ops.json`, which
//! `tests/reference/expr_ops.py` writes.

use rlhf_lang::graph::{Binary, Elem, ExprRef, Op, Reduce, Unary};
use rlhf_runtime::eval::{self, EvalRequest};
use serde_json::{Value as Json, json};

use crate::expr_support::{B, Build, G, T};

fn expression(name: &str, build: &mut Build) -> ExprRef {
    let x = build.input("x", Elem::Float, &[B, G, T]);
    let d = build.input("d", Elem::Float, &[B, G, T]);
    let r = build.input("r", Elem::Float, &[B, G]);
    let one = build.num(1.0);
    let tenth = build.num(0.1);
    let squared = build.bin(Binary::Mul, x, x);
    let positive = build.bin(Binary::Add, squared, tenth);

    match name {
        "mean_t" => build.reduce(Reduce::Mean, x, &[T]),
        "sum_t" => build.reduce(Reduce::Sum, x, &[T]),
        "max_t" => build.reduce(Reduce::Max, x, &[T]),
        "min_t" => build.reduce(Reduce::Min, x, &[T]),
        "std_t" => build.reduce(Reduce::Std, x, &[T]),
        "var_t_biased" => build.reduce_as(Reduce::Var, x, &[T], true),
        "mean_gt" => build.reduce(Reduce::Mean, x, &[G, T]),
        "std_gt" => build.reduce(Reduce::Std, x, &[G, T]),
        "max_gt" => build.reduce(Reduce::Max, x, &[T, G]),
        "mean_bgt" => build.reduce(Reduce::Mean, x, &[B, G, T]),
        "mean_of_mean" => {
            let per_response = build.reduce(Reduce::Mean, x, &[T]);
            build.reduce(Reduce::Mean, per_response, &[B, G])
        }
        "sum_bt" => build.reduce(Reduce::Sum, x, &[B, T]),
        "std_g" => build.reduce(Reduce::Std, r, &[G]),
        "max_b" => build.reduce(Reduce::Max, r, &[B]),
        "suffix_sum" => build.along(Op::SuffixSum(T), &[x, d]),
        "prefix_sum" => build.along(Op::PrefixSum(T), &[x, d]),
        "suffix_row_decay" => build.along(Op::SuffixSum(T), &[x, r]),
        "shift_later" => build.along(Op::Shift { axis: T, by: 1 }, &[x, r]),
        "shift_earlier" => build.along(Op::Shift { axis: T, by: -2 }, &[x, r]),
        "first" => build.without(Op::First(T), x, T),
        "last" => build.without(Op::Last(T), x, T),
        "at_last" => build.push(Op::AtLast(T), &[r], Elem::Float, &[B, G, T]),
        "product" => {
            let xd = build.bin(Binary::Mul, x, d);
            build.bin(Binary::Add, xd, r)
        }
        "quotient" => {
            let dd = build.bin(Binary::Mul, d, d);
            let denominator = build.bin(Binary::Add, dd, one);
            build.bin(Binary::Div, x, denominator)
        }
        "clamp" => {
            let lo = build.num(-0.5);
            let hi = build.num(0.75);
            build.clamp(x, lo, hi)
        }
        "min" => build.bin(Binary::Min, x, d),
        "max" => build.bin(Binary::Max, x, r),
        "min_equal" => {
            let same = build.bin(Binary::Mul, x, one);
            build.bin(Binary::Min, x, same)
        }
        "pow" => {
            let base = build.un(Unary::Exp, x);
            build.bin(Binary::Pow, base, d)
        }
        "remainder" => {
            let by = build.num(0.7);
            build.bin(Binary::Rem, x, by)
        }
        "exp" => build.un(Unary::Exp, x),
        "log" => build.un(Unary::Log, positive),
        "log1p" => build.un(Unary::Log1p, squared),
        "expm1" => build.un(Unary::Expm1, x),
        "abs" => build.un(Unary::Abs, x),
        "sqrt" => build.un(Unary::Sqrt, positive),
        "sigmoid" => build.un(Unary::Sigmoid, x),
        "log_sigmoid" => build.un(Unary::LogSigmoid, x),
        "softplus" => build.un(Unary::Softplus, x),
        "relu" => build.un(Unary::Relu, x),
        "tanh" => build.un(Unary::Tanh, x),
        "sign" => {
            let sign = build.un(Unary::Sign, x);
            build.bin(Binary::Mul, sign, x)
        }
        "round" => {
            let round = build.un(Unary::Round, x);
            build.bin(Binary::Mul, round, x)
        }
        "whiten" => {
            let mean = build.reduce(Reduce::Mean, x, &[B, G, T]);
            let std = build.reduce(Reduce::Std, x, &[B, G, T]);
            let eps = build.num(1e-5);
            let denominator = build.bin(Binary::Add, std, eps);
            let numerator = build.bin(Binary::Sub, x, mean);
            build.bin(Binary::Div, numerator, denominator)
        }
        "group_relative" => {
            let mean = build.reduce(Reduce::Mean, r, &[G]);
            let std = build.reduce(Reduce::Std, r, &[G]);
            let eps = build.num(1e-4);
            let denominator = build.bin(Binary::Add, std, eps);
            let numerator = build.bin(Binary::Sub, r, mean);
            build.bin(Binary::Div, numerator, denominator)
        }
        "ppo" => {
            let old = build.push(Op::Stop, &[d], Elem::Float, &[B, G, T]);
            let delta = build.bin(Binary::Sub, x, old);
            let ratio = build.un(Unary::Exp, delta);
            let lo = build.num(0.8);
            let hi = build.num(1.2);
            let clipped = build.clamp(ratio, lo, hi);
            let p = build.bin(Binary::Mul, ratio, r);
            let q = build.bin(Binary::Mul, clipped, r);
            let best = build.bin(Binary::Min, p, q);
            let loss = build.un(Unary::Neg, best);
            let per_response = build.reduce(Reduce::Mean, loss, &[T]);
            build.reduce(Reduce::Mean, per_response, &[B, G])
        }
        "if_overflow" => {
            // For r ≤ 0 the branch not taken overflows: its derivative is infinite there.
            let lo = build.num(-0.5);
            let hi = build.num(0.5);
            let zero = build.num(0.0);
            let taken = build.bin(Binary::Gt, r, zero);
            let inside = build.clamp(x, lo, hi);
            let big = build.num(4000.0);
            let distance = build.bin(Binary::Sub, one, inside);
            let scale = build.select(taken, zero, big);
            let exponent = build.bin(Binary::Mul, scale, distance);
            let overflow = build.un(Unary::Exp, exponent);
            let zero_if_taken = build.bin(Binary::Sub, overflow, one);
            let value = build.un(Unary::Exp, inside);
            let yes = build.bin(Binary::Add, zero_if_taken, value);
            let two = build.num(2.0);
            let no = build.bin(Binary::Mul, x, two);
            build.select(taken, yes, no)
        }
        other => panic!("no expression for the case {other}"),
    }
}

fn flat(json: &Json) -> Vec<f64> {
    match json {
        Json::Array(items) => items.iter().flat_map(flat).collect(),
        Json::Null => vec![f64::NAN],
        other => vec![other.as_f64().unwrap()],
    }
}

fn assert_close(case: &str, what: &str, ours: &Json, theirs: &Json) {
    let ours = flat(ours);
    let theirs = flat(theirs);
    assert_eq!(ours.len(), theirs.len(), "{case}: {what}");
    for (i, (a, b)) in ours.iter().zip(&theirs).enumerate() {
        let close = (a - b).abs() <= 1e-12 + 1e-11 * b.abs();
        assert!(close, "{case}: {what}[{i}] is {a}, PyTorch has {b}");
    }
}

/// `sum(w · y)` with w = 0.3, 0.47, … over the elements of y in the order of rows.
fn weighted(build: &mut Build, y: ExprRef, weights: &Json) -> ExprRef {
    let axes = build.axes(y);
    let w = build.input("w", Elem::Float, &axes);
    let wy = build.bin(Binary::Mul, w, y);
    assert_eq!(flat(weights).first(), Some(&0.3));
    if axes.is_empty() { wy } else { build.reduce(Reduce::Sum, wy, &axes) }
}

fn weights(y: &Json, next: &mut f64) -> Json {
    match y {
        Json::Array(items) => items.iter().map(|y| weights(y, next)).collect(),
        _ => {
            let w = 0.3 + 0.17 * *next;
            *next += 1.0;
            json!(w)
        }
    }
}

#[test]
fn operation_values_and_gradients_match_pytorch() {
    let text = include_str!("../fixtures/expr_ops.json");
    let cases: Vec<Json> = serde_json::from_str(text).unwrap();
    assert!(cases.len() > 40);

    for case in &cases {
        let name = case["name"].as_str().unwrap();
        let mut build = Build::new();
        let y = expression(name, &mut build);
        let w = weights(&case["y"], &mut 0.0);
        let loss = weighted(&mut build, y, &w);
        let inputs = vec![
            (build.id("x"), case["x"].clone()),
            (build.id("d"), case["d"].clone()),
            (build.id("r"), case["r"].clone()),
            (build.id("w"), w),
        ];

        let mut request = EvalRequest { graph: build.graph.clone(), root: y, inputs, grad: vec![] };
        let value = eval::run(&request).unwrap();
        assert_close(name, "value", &value["value"], &case["y"]);

        request.root = loss;
        for input in ["x", "d", "r"] {
            request.grad = vec![build.id(input)];
            let answer = eval::run(&request).unwrap();
            let gradient = format!("g{input}");
            assert_close(name, &gradient, &answer["grad"], &case[&gradient]);
        }
    }
}
