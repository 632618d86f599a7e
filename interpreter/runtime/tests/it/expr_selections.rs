//! `pick`, `top` and row selections over values of every kind: the selected elements, their gradients, and both after a split
//! into minibatches.

use rlhf_lang::graph::{Axis, AxisId, AxisSize, Elem, Op, Reduce};
use rlhf_lang::source::Span;
use rlhf_runtime::expr::{Demand, Env, Factors, ResponseMask, eval, eval_kept};
use rlhf_runtime::value::{Data, Value};
use tch::Tensor;

use crate::expr_support::{B, Build, G, T};

/// The axes of a subset of the rows, of the top responses of a group, and of the tokens of each selection.
const D: AxisId = AxisId(4);
const K: AxisId = AxisId(5);
const OF_PICK: AxisId = AxisId(6);
const OF_TOP: AxisId = AxisId(7);
const OF_D: AxisId = AxisId(8);

fn build() -> Build {
    let mut builder = Build::new();
    let mut axis = |name: &str, size, parents, of| {
        builder.graph.axes.push(Axis { name: name.into(), size, parents, of: Some(of), span: Span::default() });
    };
    axis("D", AxisSize::Subset(Some(2)), vec![], B);
    axis("G", AxisSize::Fixed(2), vec![], G);
    axis("T", AxisSize::Ragged(9), vec![B], T);
    axis("T", AxisSize::Ragged(9), vec![B, K], T);
    axis("T", AxisSize::Ragged(9), vec![D, G], T);
    builder
}

/// Two rows of three responses with 1, 0, 2 and 3, 1, 2 tokens, numbered from 0.
fn env(builder: &Build) -> Env {
    let mut env = Env::default();
    env.shapes.set(B, 2);
    env.shapes.set(G, 3);
    env.shapes.set(K, 2);
    env.shapes.set_ragged(T, vec![B, G], vec![0, 1, 1, 3, 6, 7, 9]);

    let tokens = Tensor::arange(9, (tch::Kind::Double, tch::Device::Cpu)).set_requires_grad(true);
    env.values.insert(builder.id("x"), Value::num(vec![B, G, T], &tokens));
    let score = Tensor::from_slice(&[0.5, f64::NAN, 2.0, 1.0, 3.0, 3.0]).reshape([2, 3]);
    env.values.insert(builder.id("s"), Value::num(vec![B, G], &score));
    let texts = ["a", "b", "c", "d", "e", "f"].map(|t| Some(t.into()));
    env.values.insert(builder.id("t"), Value::from_text(vec![B, G], texts.into()));
    env
}

struct Inputs {
    builder: Build,
    x: rlhf_lang::graph::ExprRef,
    s: rlhf_lang::graph::ExprRef,
    t: rlhf_lang::graph::ExprRef,
}

fn inputs() -> Inputs {
    let mut builder = build();
    let x = builder.input("x", Elem::Float, &[B, G, T]);
    let s = builder.input("s", Elem::Float, &[B, G]);
    let t = builder.input("t", Elem::Text, &[B, G]);
    Inputs { builder, x, s, t }
}

fn texts(value: &Value) -> Vec<&str> {
    let texts = value.texts().expect("texts").iter();
    texts.map(|t| t.as_deref().expect("no none")).collect()
}

#[test]
fn pick_function_selects_the_tokens_text_and_length_of_a_response() {
    let Inputs { mut builder, x, s, t } = inputs();
    let index = builder.reduce(Reduce::Argmax, s, &[G]);
    let tokens = builder.push(Op::Pick(G), &[x, index], Elem::Float, &[B, OF_PICK]);
    let text = builder.push(Op::Pick(G), &[t, index], Elem::Text, &[B]);

    let mut env = env(&builder);
    let value = eval_kept(&builder.graph, tokens, &mut env).expect("sound");
    // The third response of the first row, the second (first of equals) of the second.
    assert_eq!(value.numbers().expect("numbers"), [1.0, 2.0, 6.0]);
    let ragged = env.shapes.ragged(OF_PICK).expect("known now");
    assert_eq!(ragged.offsets, [0, 2, 3]);

    let text = eval(&builder.graph, text, &env).expect("sound");
    assert_eq!(texts(&text), ["c", "e"]);
}

#[test]
fn top_function_sorts_descending_with_none_last() {
    let Inputs { mut builder, x, s, t } = inputs();
    let top = Op::Top { axis: G, into: K };
    let tokens = builder.push(top.clone(), &[x, s], Elem::Float, &[B, K, OF_TOP]);
    let text = builder.push(top, &[t, s], Elem::Text, &[B, K]);

    let mut env = env(&builder);
    let text = eval(&builder.graph, text, &env).expect("sound");
    assert_eq!(texts(&text), ["c", "a", "e", "f"]);

    let value = eval_kept(&builder.graph, tokens, &mut env).expect("sound");
    assert_eq!(value.numbers().expect("numbers"), [1.0, 2.0, 0.0, 6.0, 7.0, 8.0]);
    let ragged = env.shapes.ragged(OF_TOP).expect("known now");
    assert_eq!(ragged.offsets, [0, 2, 3, 4, 6]);
}

#[test]
fn pick_function_passes_gradients_only_to_selected_tokens() {
    let Inputs { mut builder, x, s, .. } = inputs();
    let index = builder.reduce(Reduce::Argmax, s, &[G]);
    let tokens = builder.push(Op::Pick(G), &[x, index], Elem::Float, &[B, OF_PICK]);
    let square = builder.bin(rlhf_lang::graph::Binary::Mul, tokens, tokens);
    let loss = builder.reduce(Reduce::Sum, square, &[B, OF_PICK]);

    let env = env(&builder);
    let Data::Num(leaf) = &env.values[&builder.id("x")].data else {
        panic!("numbers");
    };
    let loss = eval(&builder.graph, loss, &env).expect("sound").tensor().expect("a number");
    loss.backward();
    let grad = Vec::<f64>::try_from(leaf.grad()).expect("numbers");
    assert_eq!(grad, [0.0, 2.0, 4.0, 0.0, 0.0, 0.0, 12.0, 0.0, 0.0]);
}

#[test]
fn pick_function_reports_an_index_outside_the_group() {
    let Inputs { mut builder, s, .. } = inputs();
    let index = builder.num(3.0);
    let picked = builder.push(Op::Pick(G), &[s, index], Elem::Float, &[B]);
    let fault = eval(&builder.graph, picked, &env(&builder)).expect_err("there are three");
    assert_eq!(fault.to_string(), "`pick` along `G` at 3, which is not one of 0 to 2");
}

/// Four rows of one response each, and an expression that restricts `x` to the first two rows with `r > 0`.
fn subset_case() -> (Build, rlhf_lang::graph::ExprRef, Env) {
    let mut builder = build();
    let r = builder.input("r", Elem::Float, &[B]);
    let x = builder.input("x", Elem::Float, &[B, G, T]);
    let zero = builder.num(0.0);
    let kept = builder.bin(rlhf_lang::graph::Binary::Gt, r, zero);
    let subset = builder.push(Op::Restrict(D), &[x, kept], Elem::Float, &[D, G, OF_D]);

    let mut env = Env::default();
    env.shapes.set(B, 4);
    env.shapes.set(G, 1);
    env.shapes.set_ragged(T, vec![B, G], vec![0, 2, 3, 3, 5]);
    let r = Value::from_f64(vec![B], &[1.0, -1.0, 2.0, 3.0], &env.shapes);
    env.values.insert(builder.id("r"), r.expect("four rows"));
    let x = Tensor::arange(5, (tch::Kind::Double, tch::Device::Cpu));
    env.values.insert(builder.id("x"), Value::num(vec![B, G, T], &x));
    (builder, subset, env)
}

#[test]
fn subset_keeps_the_first_matching_rows_and_their_tokens() {
    let (builder, subset, mut env) = subset_case();
    env.settle(&builder.graph).expect("the condition is known");
    assert_eq!(env.shapes.part(D).expect("known now").kept, [0, 2]);
    let value = eval_kept(&builder.graph, subset, &mut env).expect("sound");
    assert_eq!(value.numbers().expect("numbers"), [0.0, 1.0]);
    assert_eq!(env.shapes.ragged(OF_D).expect("known now").offsets, [0, 2, 2]);
}

#[test]
fn minibatch_keeps_the_subset_chosen_on_the_whole_batch() {
    let (builder, subset, mut env) = subset_case();
    env.settle(&builder.graph).expect("the condition is known");
    eval_kept(&builder.graph, subset, &mut env).expect("sound");

    // The last row meets the condition too, but the limit left it out.
    let minibatch = env.restrict(B, &[3, 1, 0]).expect("these rows");
    assert_eq!(minibatch.shapes.part(D).expect("still a part").kept, [2]);
    let value = eval(&builder.graph, subset, &minibatch).expect("sound");
    assert_eq!(value.numbers().expect("numbers"), [0.0, 1.0]);

    let empty = env.restrict(B, &[3, 1]).expect("these rows");
    assert_eq!(empty.shapes.length(D).expect("a length"), 0);
    let value = eval(&builder.graph, subset, &empty).expect("sound");
    assert!(value.numbers().expect("numbers").is_empty());
}

#[test]
fn reduction_over_a_subset_needs_only_the_selected_rows() {
    let (mut builder, subset, mut env) = subset_case();
    let sum = builder.reduce(Reduce::Sum, subset, &[D, G, OF_D]);
    env.settle(&builder.graph).expect("the condition is known");

    env.values.remove(&builder.id("x"));
    let mut demand = Demand::new(&builder.graph, &env, Factors::Ignored);
    demand.add(&[sum], &ResponseMask::All, &ResponseMask::All).expect("sound");
    let rows_read = |name| demand.of(builder.id(name)).flags(&[B], &env.shapes).expect("sound");
    assert_eq!(rows_read("x"), [true, false, true, false]);
    assert_eq!(rows_read("r"), [false; 4], "the condition is known already");
}
