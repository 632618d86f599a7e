//! Edge cases of operations: none, no tokens, one element, ties, texts.

use rlhf_lang::graph::{Binary, Elem, ExprRef, Op, Reduce, TextOp, Unary, ValueId};
use rlhf_runtime::eval::{EvalRequest, read, run};
use rlhf_runtime::expr::{Element, eval};
use rlhf_text::numbers::{last_number, parse_number};
use serde_json::{Value as Json, json};

use crate::expr_support::{B, Build, G, T};

fn value(build: &Build, root: ExprRef, inputs: &[(&str, Json)]) -> Json {
    let inputs = inputs.iter().map(|(n, j)| (build.id(n), j.clone())).collect();
    answer(build, root, inputs, vec![])["value"].clone()
}

fn gradient(build: &Build, root: ExprRef, inputs: &[(&str, Json)], by: &str) -> Json {
    let inputs = inputs.iter().map(|(n, j)| (build.id(n), j.clone())).collect();
    answer(build, root, inputs, vec![build.id(by)])["grad"].clone()
}

fn answer(build: &Build, root: ExprRef, inputs: Vec<(ValueId, Json)>, grad: Vec<ValueId>) -> Json {
    run(&EvalRequest { graph: build.graph.clone(), root, inputs, grad }).unwrap()
}

/// Whether a number is the expected one but for its last digit, which differs among CPUs.
fn is_close(actual: &Json, expected: f64) -> bool {
    actual.as_f64().is_some_and(|x| (x - expected).abs() < 1e-15 * (1.0 + expected))
}

#[test]
fn reductions_of_an_empty_row_are_zero() {
    let x = json!([[[], [2.0, 4.0]]]);
    for (op, expected) in [
        (Reduce::Mean, 3.0),
        (Reduce::Sum, 6.0),
        (Reduce::Max, 4.0),
        (Reduce::Min, 2.0),
        (Reduce::Var, 2.0),
        (Reduce::Std, 2f64.sqrt()),
        (Reduce::Count, 2.0),
    ] {
        let mut build = Build::new();
        let input = build.input("x", Elem::Float, &[B, G, T]);
        let y = build.reduce(op, input, &[T]);

        let actual = value(&build, y, &[("x", x.clone())]);
        assert_eq!(actual[0][0], 0.0, "{op:?}");
        assert!(is_close(&actual[0][1], expected), "{op:?}: {actual}");
        if op != Reduce::Count {
            let total = build.reduce(Reduce::Sum, y, &[B, G]);
            let grad = gradient(&build, total, &[("x", x.clone())], "x");
            assert!(grad[0][1][0].is_f64() && grad[0][1][1].is_f64(), "{op:?}: {grad}");
        }
    }
}

#[test]
fn clamp_gives_its_operand_the_whole_gradient_at_a_bound_and_keeps_none() {
    let mut build = Build::new();
    let [x, low, high] = ["x", "low", "high"].map(|name| build.input(name, Elem::Float, &[B, G, T]));
    let clamped = build.clamp(x, low, high);
    let total = build.reduce(Reduce::Sum, clamped, &[B, G, T]);
    let inputs = |x, low, high| [("x", json!([[x]])), ("low", json!([[low]])), ("high", json!([[high]]))];

    let rising = inputs(json!([0.0, 1.0, 2.0, 3.0, 4.0]), json!(vec![1.0; 5]), json!(vec![3.0; 5]));
    assert_eq!(value(&build, clamped, &rising), json!([[[1.0, 1.0, 2.0, 3.0, 3.0]]]));
    assert_eq!(gradient(&build, total, &rising, "x"), json!([[[0.0, 1.0, 1.0, 1.0, 0.0]]]));
    assert_eq!(gradient(&build, total, &rising, "low"), json!([[[1.0, 0.0, 0.0, 0.0, 0.0]]]));
    assert_eq!(gradient(&build, total, &rising, "high"), json!([[[0.0, 0.0, 0.0, 0.0, 1.0]]]));

    let nones = inputs(json!([null, 2.0, 2.0]), json!([1.0, null, 1.0]), json!([3.0, 3.0, null]));
    assert_eq!(value(&build, clamped, &nones), json!([[[null, null, null]]]));
}

#[test]
fn loss_of_a_batch_without_tokens_is_zero() {
    let mut build = Build::new();
    let x = build.input("x", Elem::Float, &[B, G, T]);
    let decay = build.num(0.9);
    let sum = build.along(Op::SuffixSum(T), &[x, decay]);
    let shifted = build.along(Op::Shift { axis: T, by: 1 }, &[sum, decay]);
    let loss = build.reduce(Reduce::Mean, shifted, &[B, G, T]);

    let x = json!([[[], []]]);
    assert_eq!(value(&build, loss, &[("x", x.clone())]), json!(0.0));
    assert_eq!(gradient(&build, loss, &[("x", x.clone())], "x"), x);
}

#[test]
fn std_of_one_element_is_none_unless_biased() {
    let mut build = Build::new();
    let x = build.input("x", Elem::Float, &[B, G, T]);
    let y = build.reduce(Reduce::Std, x, &[T]);
    let biased = build.reduce_as(Reduce::Std, x, &[T], true);

    let x = json!([[[5.0], [1.0, 3.0]]]);
    let actual = value(&build, y, &[("x", x.clone())]);
    assert!(actual[0][0].is_null() && is_close(&actual[0][1], 2f64.sqrt()));
    assert_eq!(value(&build, biased, &[("x", x)]), json!([[0.0, 1.0]]));
}

#[test]
fn mean_of_equal_rewards_is_exactly_that_reward() {
    let rewards = Vec::from_iter((1..20).map(|n| f64::from(n) * 0.05));
    for size in [3, 6, 7, 12] {
        let groups = Vec::from_iter(rewards.iter().map(|reward| vec![reward; size]));
        let mut build = Build::new();
        let r = build.input("r", Elem::Float, &[B, G]);
        let mean = build.reduce(Reduce::Mean, r, &[G]);

        assert_eq!(value(&build, mean, &[("r", json!(groups))]), json!(rewards));
    }
}

#[test]
fn std_of_equal_elements_is_exactly_zero() {
    for size in [3, 6, 7, 12] {
        let groups = Vec::from_iter((1..20).map(|n| vec![f64::from(n) * 0.05; size]));
        let mut build = Build::new();
        let dense = build.input("r", Elem::Float, &[B, G]);
        let ragged = build.input("x", Elem::Float, &[B, G, T]);
        let over_group = build.reduce(Reduce::Std, dense, &[G]);
        let over_tokens = build.reduce(Reduce::Var, ragged, &[T]);

        assert_eq!(value(&build, over_group, &[("r", json!(groups))]), json!(vec![0.0; 19]));
        assert_eq!(value(&build, over_tokens, &[("x", json!([groups]))]), json!([vec![0.0; 19]]));
    }
}

#[test]
fn std_of_equal_elements_has_zero_gradient() {
    let mut build = Build::new();
    let r = build.input("r", Elem::Float, &[B, G]);
    let std = build.reduce(Reduce::Std, r, &[G]);
    let loss = build.reduce(Reduce::Sum, std, &[B]);

    let r = json!([[2.0, 2.0, 2.0]]);
    assert_eq!(gradient(&build, loss, &[("r", r)], "r"), json!([[0.0, 0.0, 0.0]]));
}

#[test]
fn comparisons_with_none_are_false() {
    for op in [Binary::Eq, Binary::Ne, Binary::Lt, Binary::Le, Binary::Gt, Binary::Ge] {
        let mut build = Build::new();
        let x = build.input("x", Elem::Float, &[B]);
        let y = build.input("y", Elem::Float, &[B]);
        let comparison = build.bin(op, x, y);
        let inputs = [("x", json!([null, 1.0, null])), ("y", json!([1.0, null, null]))];
        assert_eq!(value(&build, comparison, &inputs), json!([false, false, false]), "{op:?}");

        let mut build = Build::new();
        let x = build.input("x", Elem::Text, &[B]);
        let y = build.input("y", Elem::Text, &[B]);
        let comparison = build.bin(op, x, y);
        let inputs = [("x", json!([null, "a", null])), ("y", json!(["a", null, null]))];
        assert_eq!(value(&build, comparison, &inputs), json!([false, false, false]), "{op:?} on text");
    }
}

#[test]
fn last_number_of_a_text_without_numbers_equals_nothing() {
    let mut build = Build::new();
    let response = build.input("response", Elem::Text, &[B, G]);
    let answer = build.input("answer", Elem::Text, &[B]);
    let predicted = build.on_text(TextOp::LastNumber, &[response], Elem::Float);
    let gold = build.on_text(TextOp::Number, &[answer], Elem::Float);
    let is_correct = build.bin(Binary::Eq, predicted, gold);
    let one = build.num(1.0);
    let zero = build.num(0.0);
    let r = build.select(is_correct, one, zero);

    let inputs =
        [("response", json!([["7 + 5 = 12.", "no idea"], ["3", "it is 4"]])), ("answer", json!(["12", " 4 "]))];
    assert_eq!(value(&build, r, &inputs), json!([[1.0, 0.0], [0.0, 1.0]]));
}

#[test]
fn argmax_takes_the_first_maximum_and_skips_none() {
    let mut build = Build::new();
    let r = build.input("r", Elem::Float, &[B, G]);
    let best = build.reduce(Reduce::Argmax, r, &[G]);
    let picked = build.push(Op::Pick(G), &[r, best], Elem::Float, &[B]);

    let r = json!([[1.0, 3.0, 3.0], [null, -2.0, -5.0], [null, null, null]]);
    assert_eq!(value(&build, best, &[("r", r.clone())]), json!([1.0, 1.0, 0.0]));
    assert_eq!(value(&build, picked, &[("r", r)]), json!([3.0, -2.0, null]));
}

#[test]
fn pick_function_selects_texts_and_rejects_an_index_out_of_range() {
    let mut build = Build::new();
    let texts = build.input("t", Elem::Text, &[B, G]);
    let index = build.input("i", Elem::Int, &[B]);
    let picked = build.push(Op::Pick(G), &[texts, index], Elem::Text, &[B]);

    let texts = json!([["a", "b"], ["c", "d"]]);
    assert_eq!(value(&build, picked, &[("t", texts.clone()), ("i", json!([1, 0]))]), json!(["b", "c"]));

    let inputs = vec![(build.id("t"), texts), (build.id("i"), json!([2, 0]))];
    let fault = run(&EvalRequest { graph: build.graph.clone(), root: picked, inputs, grad: vec![] });
    let message = fault.unwrap_err().to_string();
    assert_eq!(message, "`pick` along `G` at 2, which is not one of 0 to 1");
}

#[test]
fn reductions_accept_booleans() {
    let mut build = Build::new();
    let x = build.input("x", Elem::Float, &[B, G, T]);
    let zero = build.num(0.0);
    let flags = build.bin(Binary::Gt, x, zero);

    let x = json!([[[1.0, -1.0, 2.0], []], [[-1.0], [3.0]]]);
    for (op, expected) in [
        (Reduce::Any, json!([[true, false], [false, true]])),
        (Reduce::All, json!([[false, true], [false, true]])),
        (Reduce::Count, json!([[2.0, 0.0], [0.0, 1.0]])),
        (Reduce::Sum, json!([[2.0, 0.0], [0.0, 1.0]])),
        (Reduce::Mean, json!([[2.0 / 3.0, 0.0], [0.0, 1.0]])),
    ] {
        let y = build.reduce(op, flags, &[T]);
        assert_eq!(value(&build, y, &[("x", x.clone())]), expected, "{op:?}");
    }

    let last = build.push(Op::Last(T), &[flags], Elem::Bool, &[B, G]);
    assert_eq!(value(&build, last, &[("x", x)]), json!([[true, false], [false, true]]));
}

#[test]
fn len_and_index_follow_ragged_rows() {
    let mut build = Build::new();
    let x = build.input("x", Elem::Float, &[B, G, T]);
    let len = build.without(Op::Len(T), x, T);
    let index = build.push(Op::Index(T), &[], Elem::Int, &[B, G, T]);
    let group = build.push(Op::Index(G), &[], Elem::Int, &[G]);
    let sum = build.bin(Binary::Add, index, group);

    let x = json!([[[0.0, 0.0], []], [[0.0], [0.0, 0.0, 0.0]]]);
    assert_eq!(value(&build, len, &[("x", x.clone())]), json!([[2.0, 0.0], [1.0, 3.0]]));
    assert_eq!(value(&build, index, &[("x", x.clone())]), json!([[[0, 1], []], [[0], [0, 1, 2]]]));
    assert_eq!(value(&build, sum, &[("x", x)]), json!([[[0.0, 1.0], []], [[0.0], [1.0, 2.0, 3.0]]]));
}

#[test]
fn suffix_sum_computes_gae() {
    // d_t = r_t + γ V_{t+1} − V_t; A_t = d_t + γλ A_{t+1}
    let gamma = 0.9;
    let lambda = 0.8;
    let r = [0.5, -0.2, 1.0];
    let v = [0.3, 0.1, -0.4];
    let mut expected = [0.0; 3];
    let mut next = 0.0;
    for t in (0..3).rev() {
        let after = if t == 2 { 0.0 } else { v[t + 1] };
        next = r[t] + gamma * after - v[t] + gamma * lambda * next;
        expected[t] = next;
    }

    let mut build = Build::new();
    let reward = build.input("r", Elem::Float, &[B, G, T]);
    let state = build.input("v", Elem::Float, &[B, G, T]);
    let zero = build.num(0.0);
    let discount = build.num(gamma);
    let decay = build.num(gamma * lambda);
    let after = build.along(Op::Shift { axis: T, by: -1 }, &[state, zero]);
    let scaled = build.bin(Binary::Mul, discount, after);
    let target = build.bin(Binary::Add, reward, scaled);
    let delta = build.bin(Binary::Sub, target, state);
    let adv = build.along(Op::SuffixSum(T), &[delta, decay]);

    let actual = value(&build, adv, &[("r", json!([[r]])), ("v", json!([[v]]))]);
    for (t, x) in expected.iter().enumerate() {
        assert!((actual[0][0][t].as_f64().unwrap() - x).abs() < 1e-15);
    }
}

#[test]
fn if_expression_keeps_the_gradient_finite_when_the_untaken_branch_overflows() {
    // if x < 1 then exp(1000 x) + sqrt(x) else x, at points where the untaken branch is not finite.
    let mut build = Build::new();
    let x = build.input("x", Elem::Float, &[B]);
    let one = build.num(1.0);
    let k = build.num(1000.0);
    let small = build.bin(Binary::Lt, x, one);
    let scaled = build.bin(Binary::Mul, k, x);
    let exp = build.un(Unary::Exp, scaled);
    let root = build.un(Unary::Sqrt, x);
    let both = build.bin(Binary::Add, exp, root);
    let y = build.select(small, both, x);

    // A selection inside a branch of another.
    let zero = build.num(0.0);
    let positive = build.bin(Binary::Gt, x, zero);
    let outer = build.select(positive, y, zero);
    let loss = build.reduce(Reduce::Sum, outer, &[B]);

    let grad = gradient(&build, loss, &[("x", json!([5.0, 0.0, -1.0, 0.25]))], "x");
    let expected = 1000.0 * (250f64).exp() + 1.0;
    assert_eq!(grad[0], json!(1.0));
    assert_eq!(grad[1], json!(0.0));
    assert_eq!(grad[2], json!(0.0));
    assert!((grad[3].as_f64().unwrap() / expected - 1.0).abs() < 1e-12);
}

#[test]
fn number_parsing_handles_signs_separators_and_fractions() {
    let both = |x: f64| (Some(x), Some(x));
    let last = |x: f64| (None, Some(x));
    for (text, expected) in [
        ("12", both(12.0)),
        (" -3 ", both(-3.0)),
        ("+3", both(3.0)),
        (".5", both(0.5)),
        ("-.5", both(-0.5)),
        ("2e3", both(2000.0)),
        ("1e999", (None, None)),
        ("12.", both(12.0)),
        ("no number", (None, None)),
        ("", (None, None)),
        ("12 apples", last(12.0)),
        ("so 7 + 5 = 12.", last(12.0)),
        ("7 - 5 = 2, then 3", last(3.0)),
        ("été 4 ½", last(4.0)),
        ("v1.5", last(1.5)),
        ("1.2.3", last(3.0)),
        // Every minus, on either side of a currency.
        ("= -3", last(-3.0)),
        ("so it is −5.", last(-5.0)),
        ("x = –5", last(-5.0)),
        ("－5", both(-5.0)),
        ("-$4.50", both(-4.5)),
        ("−$5", both(-5.0)),
        ("$-5", both(-5.0)),
        ("€ -5", both(-5.0)),
        ("-\\$1,200", both(-1200.0)),
        ("$-5$", both(-5.0)),
        ("**-5**", last(-5.0)),
        // A hyphen that joins or separates is no minus.
        ("x-3", last(3.0)),
        ("5-3", last(3.0)),
        ("x^{2}-3", last(3.0)),
        ("10–12", last(12.0)),
        ("10 – 12", last(12.0)),
        ("5%-10%", last(10.0)),
        ("5€–10€", last(10.0)),
        ("$5-$3", last(3.0)),
        ("GPT-4", last(4.0)),
        ("été-4", last(4.0)),
        ("2024-05-12", last(12.0)),
        ("- 5", last(5.0)),
        ("it is 5--7 comes later", last(7.0)),
        // Thousands.
        ("1,234.5", both(1234.5)),
        ("12,345,678", both(12_345_678.0)),
        ("1,23", last(23.0)),
        ("$1,250.50", both(1250.5)),
        ("10{,}000", both(10_000.0)),
        ("10,\\!080", both(10_080.0)),
        ("1\u{202f}234", both(1234.0)),
        ("1 000", both(1000.0)),
        ("7 100", last(100.0)),
        // Units and fractions.
        ("$12.", both(12.0)),
        ("5 €", both(5.0)),
        ("-10%", both(-10.0)),
        ("10\\%", both(10.0)),
        ("1/2", both(0.5)),
        ("-3/4", both(-0.75)),
        ("2 1/2", both(2.5)),
        ("5/12/2024", last(2024.0)),
        ("1/0", last(0.0)),
    ] {
        let (whole, last) = expected;
        assert_eq!(parse_number(text), whole, "number({text:?})");
        assert_eq!(last_number(text), last, "last_number({text:?})");
    }
}

/// The fixture holds math-verify's results, from `tests/reference/signed_numbers.py`.
#[test]
fn last_number_matches_math_verify() {
    let cases: Vec<(String, f64)> = serde_json::from_str(include_str!("../fixtures/numbers.json")).unwrap();
    for (text, expected) in cases {
        assert_eq!(last_number(&text), Some(expected), "{text}");
    }
}

#[test]
fn text_operations_apply_to_each_element_including_none() {
    let mut build = Build::new();
    let text = build.input("t", Elem::Text, &[B]);
    let pattern = build.text(r"####\s*(-?\d+)");
    let part = build.text("So");
    let ops = [
        (TextOp::Extract, vec![text, pattern], Elem::Text, json!(["42", null, null])),
        (TextOp::Matches, vec![text, pattern], Elem::Bool, json!([true, false, false])),
        (TextOp::Contains, vec![text, part], Elem::Bool, json!([true, false, false])),
        (TextOp::StartsWith, vec![text, part], Elem::Bool, json!([true, false, false])),
        (TextOp::EndsWith, vec![text, part], Elem::Bool, json!([false, false, false])),
        (TextOp::Trim, vec![text], Elem::Text, json!(["So #### 42", "é b", null])),
        (TextOp::Upper, vec![text], Elem::Text, json!(["SO #### 42", " É B", null])),
        (TextOp::Lower, vec![text], Elem::Text, json!(["so #### 42", " é b", null])),
        (TextOp::Words, vec![text], Elem::Int, json!([3, 2, null])),
        (TextOp::Chars, vec![text], Elem::Int, json!([10, 4, null])),
        (TextOp::Concat, vec![part, text], Elem::Text, json!(["SoSo #### 42", "So é b", null])),
    ];

    for (op, args, elem, expected) in ops {
        let y = build.on_text(op, &args, elem);
        let texts = json!(["So #### 42", " é b", null]);
        assert_eq!(value(&build, y, &[("t", texts)]), expected, "{op:?}");
    }
}

#[test]
fn matches_function_reports_an_invalid_regular_expression() {
    let mut build = Build::new();
    let text = build.input("t", Elem::Text, &[B]);
    let pattern = build.text("(unclosed");
    let y = build.on_text(TextOp::Matches, &[text, pattern], Elem::Bool);

    let inputs = vec![(build.id("t"), json!(["a"]))];
    let fault = run(&EvalRequest { graph: build.graph.clone(), root: y, inputs, grad: vec![] });
    let message = fault.unwrap_err().to_string();
    assert_eq!(message, "`(unclosed` is not a regular expression: unclosed group");
}

#[test]
fn first_nan_of_a_ragged_value_is_located_by_its_indices() {
    let mut build = Build::new();
    let x = build.input("x", Elem::Float, &[B, G, T]);
    let inputs = [(build.id("x"), json!([[[1.0], [2.0, 3.0]], [[], [4.0, null, 6.0]]]))];
    let env = read(&build.graph, &inputs).unwrap();
    let evaluated = eval(&build.graph, x, &env).unwrap();

    let is_bad = evaluated.tensor().unwrap().isfinite().logical_not();
    let element = Element::first(&is_bad, &evaluated.axes, &env.shapes).unwrap().unwrap();
    assert_eq!(Vec::from_iter(element.indices().map(|(_, index)| index)), [1, 1, 1]);
}

#[test]
fn eval_names_inputs_of_the_wrong_shape_or_type() {
    let mut build = Build::new();
    let x = build.input("lp", Elem::Float, &[B, G, T]);
    let r = build.input("adv", Elem::Float, &[B]);
    let y = build.bin(Binary::Mul, x, r);

    for (lp, adv, expected) in [
        (json!([[[1.0]], [[2.0]]]), json!([1.0]), "`adv` has 1 elements along `B`; `lp` has 2"),
        (json!([[[1.0]], [2.0]]), json!([1.0, 2.0]), "`lp[1][0]` is the number 2.0; expected a list along `T`"),
        (json!([[["a"]]]), json!([1.0]), "`lp[0][0][0]` is text; expected a number"),
        (
            json!([[[1.0], [2.0]], [[1.0]]]),
            json!([1.0, 2.0]),
            "`lp[1]` has 1 elements along `G`; `the list before` has 2",
        ),
    ] {
        let inputs = vec![(build.id("lp"), lp), (build.id("adv"), adv)];
        let fault = run(&EvalRequest { graph: build.graph.clone(), root: y, inputs, grad: vec![] });
        assert_eq!(fault.unwrap_err().to_string(), expected);
    }
}

#[test]
fn eval_returns_gradients_by_name_and_zeros_for_unused_inputs() {
    let mut build = Build::new();
    let x = build.input("x", Elem::Float, &[B]);
    let d = build.input("d", Elem::Float, &[B]);
    build.input("h", Elem::Float, &[B]);
    let product = build.bin(Binary::Mul, x, d);
    let sum = build.reduce(Reduce::Sum, product, &[B]);

    let inputs = vec![
        (build.id("x"), json!([1.0, 2.0])),
        (build.id("d"), json!([3.0, 4.0])),
        (build.id("h"), json!([5.0, 6.0])),
    ];
    let grad = vec![build.id("x"), build.id("h"), build.id("d")];
    let actual = answer(&build, sum, inputs, grad);
    let grad = json!({ "x": [3.0, 4.0], "h": [0.0, 0.0], "d": [1.0, 2.0] });
    assert_eq!(actual, json!({ "value": 11.0, "grad": grad }));
}

#[test]
fn eval_rejects_gradients_of_non_numeric_values() {
    let mut build = Build::new();
    let x = build.input("x", Elem::Float, &[]);
    let t = build.input("t", Elem::Text, &[]);
    let one = build.num(1.0);
    let above = build.bin(Binary::Gt, x, one);

    let inputs = vec![(build.id("x"), json!(2.0)), (build.id("t"), json!("a"))];
    for (root, by, expected) in [
        (above, "x", "a gradient needs a scalar, and this is bool"),
        (t, "x", "a gradient needs a scalar, and this is text"),
        (x, "t", "`t` holds text, so there is no gradient with respect to it"),
    ] {
        let fault =
            run(&EvalRequest { graph: build.graph.clone(), root, inputs: inputs.clone(), grad: vec![build.id(by)] });
        assert_eq!(fault.unwrap_err().to_string(), expected);
    }
}
