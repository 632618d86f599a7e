//! Laws of every operation: gradients equal finite differences, and results are equivariant under permutations of the rows.

use rlhf_lang::graph::{Binary, Elem, ExprRef, Op, Reduce, Unary};
use rlhf_runtime::eval::{EvalRequest, read, run, write};
use rlhf_runtime::expr::eval;
use serde_json::{Value as Json, json};

use crate::expr_support::{B, Build, G, T, W};

/// splitmix64
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
    fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }
    /// In −1.5..1.5, and at least 0.02 away from 0, where `abs` and `relu` have no derivative.
    fn real(&mut self) -> f64 {
        let x = (self.next() >> 11) as f64 / (1u64 << 53) as f64 * 1.48 + 0.02;
        if self.below(2) == 0 { x } else { -x }
    }
}

/// The inputs of [`expressions`]: `x` and `d` over `[B, G, T]`, `r` over `[B, G]`, `u` over `[B, W]` and `h` over `[B]`.
struct RandomInputs {
    x: Json,
    d: Json,
    r: Json,
    u: Json,
    h: Json,
}

fn random_inputs(seed: u64) -> RandomInputs {
    let mut random = Random(seed);
    let rows = 1 + random.below(4);
    let group = 1 + random.below(3);
    let lengths: Vec<Vec<u64>> = (0..rows).map(|_| (0..group).map(|_| random.below(6)).collect()).collect();
    let mut ragged = |lengths: &[Vec<u64>]| -> Json {
        let row = |row: &Vec<u64>, random: &mut Random| -> Json {
            row.iter().map(|n| (0..*n).map(|_| json!(random.real())).collect::<Json>()).collect()
        };
        lengths.iter().map(|l| row(l, &mut random)).collect()
    };

    let x = ragged(&lengths);
    let d = ragged(&lengths);
    let dense: Vec<Vec<u64>> = (0..rows).map(|_| vec![group]).collect();
    let r: Json = ragged(&dense).as_array().unwrap().iter().map(|row| row[0].clone()).collect();
    let h: Json = ragged(&[vec![rows]])[0][0].clone();
    let words: Vec<Vec<u64>> = (0..rows).map(|i| vec![(i * 2 + seed) % 4]).collect();
    let u: Json = ragged(&words).as_array().unwrap().iter().map(|row| row[0].clone()).collect();
    RandomInputs { x, d, r, u, h }
}

/// Every operation a gradient flows through, in expressions that mix axes.
fn expressions(build: &mut Build) -> Vec<(&'static str, ExprRef)> {
    let x = build.input("x", Elem::Float, &[B, G, T]);
    let d = build.input("d", Elem::Float, &[B, G, T]);
    let r = build.input("r", Elem::Float, &[B, G]);
    let h = build.input("h", Elem::Float, &[B]);
    let u = build.input("u", Elem::Float, &[B, W]);
    let zero = build.num(0.0);
    let half = build.num(0.5);
    let two = build.num(2.0);

    let mut cases = vec![
        ("x*d", build.bin(Binary::Mul, x, d)),
        ("x+r", build.bin(Binary::Add, x, r)),
        ("h-x", build.bin(Binary::Sub, h, x)),
        ("r/h", build.bin(Binary::Div, r, h)),
        // G is no parent of W: it keeps a dimension beside the tokens.
        ("u*r", build.bin(Binary::Mul, u, r)),
        ("u*h", build.bin(Binary::Mul, u, h)),
        ("min", build.bin(Binary::Min, x, r)),
        ("max", build.bin(Binary::Max, d, h)),
        ("shift", build.along(Op::Shift { axis: T, by: 2 }, &[x, r])),
        ("shift back", build.along(Op::Shift { axis: T, by: -1 }, &[x, zero])),
        ("suffix", build.along(Op::SuffixSum(T), &[x, d])),
        ("prefix", build.along(Op::PrefixSum(T), &[x, d])),
        ("suffix, decay a row", build.along(Op::SuffixSum(T), &[x, h])),
        ("suffix, one decay", build.along(Op::SuffixSum(T), &[d, half])),
        ("suffix along G", build.along(Op::SuffixSum(G), &[r, h])),
        ("suffix beside G", build.along(Op::SuffixSum(W), &[u, r])),
        ("first", build.without(Op::First(T), x, T)),
        ("last", build.without(Op::Last(T), x, T)),
        ("last in G", build.without(Op::Last(G), r, G)),
        ("at last", build.push(Op::AtLast(T), &[r], Elem::Float, &[B, G, T])),
        ("mean T", build.reduce(Reduce::Mean, x, &[T])),
        ("mean G T", build.reduce(Reduce::Mean, x, &[G, T])),
        ("mean B T", build.reduce(Reduce::Mean, x, &[B, T])),
        ("mean all", build.reduce(Reduce::Mean, x, &[B, G, T])),
        ("var all", build.reduce_as(Reduce::Var, x, &[B, G, T], true)),
        ("var T", build.reduce_as(Reduce::Var, x, &[T], true)),
        ("var B T", build.reduce_as(Reduce::Var, x, &[T, B], true)),
        ("max T", build.reduce(Reduce::Max, x, &[T])),
        ("min B T", build.reduce(Reduce::Min, x, &[B, T])),
        ("sum B", build.reduce(Reduce::Sum, r, &[B])),
        ("min G", build.reduce(Reduce::Min, r, &[G])),
    ];

    let ur = build.bin(Binary::Mul, u, r);
    cases.push(("mean G beside W", build.reduce(Reduce::Mean, ur, &[G])));
    cases.push(("sum W beside G", build.reduce(Reduce::Sum, ur, &[W])));
    cases.push(("var all of B G W", build.reduce_as(Reduce::Var, ur, &[B, G, W], true)));
    cases.push(("max B W", build.reduce(Reduce::Max, ur, &[B, W])));

    for op in [
        Unary::Neg,
        Unary::Exp,
        Unary::Expm1,
        Unary::Abs,
        Unary::Sigmoid,
        Unary::LogSigmoid,
        Unary::Softplus,
        Unary::Relu,
        Unary::Tanh,
    ] {
        cases.push(("unary", build.un(op, x)));
    }

    let square = build.bin(Binary::Mul, x, x);
    let positive = build.bin(Binary::Add, square, half);
    for op in [Unary::Log, Unary::Log1p, Unary::Sqrt] {
        cases.push(("unary of positive", build.un(op, positive)));
    }
    cases.push(("pow", build.bin(Binary::Pow, positive, d)));
    cases.push(("square", build.bin(Binary::Pow, x, two)));
    let top = build.bin(Binary::Add, positive, two);
    cases.push(("clamp", build.clamp(x, zero, positive)));
    cases.push(("clamp both", build.clamp(d, r, top)));

    let condition = build.bin(Binary::Gt, x, r);
    let yes = build.un(Unary::Exp, x);
    let inner = build.bin(Binary::Lt, d, h);
    let deep = build.select(inner, square, r);
    let twice = build.bin(Binary::Mul, deep, yes);
    cases.push(("if in if", build.select(condition, yes, twice)));
    let mean = build.reduce(Reduce::Mean, x, &[T]);
    let relative = build.bin(Binary::Sub, x, mean);
    cases.push(("if over a mean", build.select(condition, relative, d)));
    cases
}

fn inputs(build: &Build, data: &RandomInputs) -> Vec<(rlhf_lang::graph::ValueId, Json)> {
    [("x", &data.x), ("d", &data.d), ("r", &data.r), ("u", &data.u), ("h", &data.h)]
        .into_iter()
        .map(|(name, json)| (build.id(name), json.clone()))
        .collect()
}

fn leaves(json: &mut Json) -> Vec<&mut Json> {
    match json {
        Json::Array(items) => items.iter_mut().flat_map(leaves).collect(),
        leaf => vec![leaf],
    }
}

fn numbers(json: &Json) -> Vec<f64> {
    let mut json = json.clone();
    leaves(&mut json).iter().map(|j| j.as_f64().unwrap()).collect()
}

/// `sum(weight · y)`, with a weight that differs from element to element.
fn weighted_sum(build: &mut Build, y: ExprRef) -> ExprRef {
    let axes = build.axes(y);
    if axes.is_empty() {
        return y;
    }

    let mut weight = build.num(0.7);
    for axis in axes.clone() {
        let index_axes: Vec<_> = match axis {
            T => vec![B, G, T],
            W => vec![B, W],
            other => vec![other],
        };
        let i = build.push(Op::Index(axis), &[], Elem::Float, &index_axes);
        let step = build.num(0.37 + f64::from(axis.0) / 7.0);
        let scaled = build.bin(Binary::Mul, i, step);
        weight = build.bin(Binary::Add, weight, scaled);
    }
    let wy = build.bin(Binary::Mul, weight, y);
    build.reduce(Reduce::Sum, wy, &axes)
}

#[test]
fn gradients_match_finite_differences() {
    for seed in 0..4 {
        let data = random_inputs(seed);
        let mut build = Build::new();
        let cases = expressions(&mut build);
        for (name, y) in cases {
            let root = weighted_sum(&mut build, y);
            let inputs = inputs(&build, &data);
            let value_at = |inputs| {
                let request = EvalRequest { graph: build.graph.clone(), root, inputs, grad: vec![] };
                run(&request).unwrap()["value"].as_f64().unwrap()
            };

            for input in 0..inputs.len() {
                let request = EvalRequest {
                    graph: build.graph.clone(),
                    root,
                    inputs: inputs.clone(),
                    grad: vec![inputs[input].0],
                };
                let gradient = numbers(&run(&request).unwrap()["grad"]);
                // Two elements of each input, chosen by the seed.
                for k in 0..2usize {
                    if gradient.is_empty() {
                        continue;
                    }
                    let i = (seed as usize * 7 + k * 5 + input) % gradient.len();
                    let perturbed = |by: f64| {
                        let mut inputs = inputs.clone();
                        let leaf = leaves(&mut inputs[input].1).remove(i);
                        *leaf = json!(leaf.as_f64().unwrap() + by);
                        value_at(inputs)
                    };

                    let h = 1e-5;
                    let numerical = (perturbed(h) - perturbed(-h)) / (2.0 * h);
                    let error = (numerical - gradient[i]).abs();
                    assert!(
                        error <= 1e-6 * (1.0 + numerical.abs()),
                        "seed {seed}, {name}, input {input}[{i}]: {} against {numerical}",
                        gradient[i]
                    );
                }
            }
        }
    }
}

fn permuted(json: &Json, order: &[usize]) -> Json {
    order.iter().map(|i| json[*i].clone()).collect()
}

fn close(a: &Json, b: &Json) -> bool {
    let a = numbers(a);
    let b = numbers(b);
    a.len() == b.len() && a.iter().zip(&b).all(|(a, b)| (a - b).abs() <= 1e-12 * (1.0 + b.abs()))
}

#[test]
fn expressions_are_equivariant_under_row_permutations() {
    for seed in 20..40 {
        let data = random_inputs(seed);
        let rows = data.h.as_array().unwrap().len();
        let mut random = Random(seed);
        let mut order: Vec<usize> = (0..rows).collect();
        for i in (1..rows).rev() {
            order.swap(i, random.below(i as u64 + 1) as usize);
        }

        let mut build = Build::new();
        let cases = expressions(&mut build);
        let plain = read(&build.graph, &inputs(&build, &data)).unwrap();
        let shuffled = RandomInputs {
            x: permuted(&data.x, &order),
            d: permuted(&data.d, &order),
            r: permuted(&data.r, &order),
            u: permuted(&data.u, &order),
            h: permuted(&data.h, &order),
        };
        let shuffled = read(&build.graph, &inputs(&build, &shuffled)).unwrap();
        let restricted = plain.restrict(B, &order).unwrap();

        for (name, y) in cases {
            let value = eval(&build.graph, y, &plain).unwrap();
            let mut expected = write(&value, Elem::Float, &plain.shapes).unwrap();
            if value.axes.contains(&B) {
                expected = permuted(&expected, &order);
            }
            for env in [&shuffled, &restricted] {
                let value = eval(&build.graph, y, env).unwrap();
                let actual = write(&value, Elem::Float, &env.shapes).unwrap();
                assert!(close(&actual, &expected), "seed {seed}, {name}: {actual} against {expected}");
            }
        }
    }
}

#[test]
fn restricting_to_rows_equals_evaluating_the_selected_rows_alone() {
    for seed in 50..60 {
        let data = random_inputs(seed);
        let rows = data.h.as_array().unwrap().len();
        let order: Vec<usize> = (0..rows).rev().step_by(2).collect();
        let mut build = Build::new();
        let cases = expressions(&mut build);

        let part = RandomInputs {
            x: permuted(&data.x, &order),
            d: permuted(&data.d, &order),
            r: permuted(&data.r, &order),
            u: permuted(&data.u, &order),
            h: permuted(&data.h, &order),
        };
        let alone = read(&build.graph, &inputs(&build, &part)).unwrap();
        let restricted = read(&build.graph, &inputs(&build, &data)).unwrap().restrict(B, &order).unwrap();

        for (name, y) in cases {
            let [expected, actual] = [&alone, &restricted].map(|env| {
                let value = eval(&build.graph, y, env).unwrap();
                write(&value, Elem::Float, &env.shapes).unwrap()
            });
            assert!(close(&expected, &actual), "seed {seed}, {name}: {expected} against {actual}");
        }
    }
}
