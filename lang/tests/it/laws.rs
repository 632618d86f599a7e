//! Laws of axes: what holds of every expression and every function, tried on random ones.
//!
//! Terms are over a number `s`, values over `[B]` and `[B, G]`, and tokens over `[B, G, T]`. A model of a
//! few lines says which axes a term has; the language must agree.

use std::collections::BTreeSet;

use proptest::prelude::*;
use rlhf_lang::compile::{Compiled, Expression, Input, Request, compile, compile_expression};
use rlhf_lang::graph::{Elem, show};

/// Axes in the order in which they are introduced.
const AXES: [&str; 3] = ["B", "G", "T"];

/// Inputs and how many of the axes each has.
const INPUTS: [(&str, usize); 4] = [("s", 0), ("q", 1), ("r", 2), ("x", 3)];

type Axes = BTreeSet<usize>;

/// A well-typed expression.
#[derive(Clone, Debug)]
enum Term {
    /// One of the inputs, or of the parameters of a function.
    Leaf(usize),
    Number(&'static str),
    Call(&'static str, Box<Term>),
    Pair(&'static str, Box<Term>, Box<Term>),
    If(&'static str, [Box<Term>; 4]),
    /// A reduction, with a bit mask of the axes to remove. Axes that cannot be reduced are ignored.
    Reduce(&'static str, u8, Box<Term>),
    /// A sequence operator along `T`, applied only if the term has that axis.
    Along(&'static str, Box<Term>),
}

impl Term {
    /// The term's axes, given those of each leaf.
    fn axes(&self, leaves: &[Axes]) -> Axes {
        match self {
            Term::Leaf(i) => leaves[*i].clone(),
            Term::Number(_) => Axes::new(),
            Term::Call(_, a) => a.axes(leaves),
            Term::Pair(_, a, b) => &a.axes(leaves) | &b.axes(leaves),
            Term::If(_, parts) => parts.iter().flat_map(|p| p.axes(leaves)).collect(),
            Term::Reduce(_, wanted, a) => {
                let present = a.axes(leaves);
                &present - &removed(*wanted, &present)
            }
            Term::Along(_, a) => a.axes(leaves),
        }
    }

    /// The expression's text, where leaves and axes are written as given.
    fn text(&self, leaves: &[Axes], names: &[String], axes: &[&str]) -> String {
        let write = |t: &Term| t.text(leaves, names, axes);
        match self {
            Term::Leaf(i) => names[*i].clone(),
            Term::Number(n) => n.to_string(),
            Term::Call(f, a) => format!("{f}({})", write(a)),
            Term::Pair(op @ ("min" | "max"), a, b) => format!("{op}({}, {})", write(a), write(b)),
            Term::Pair(op, a, b) => format!("({} {op} {})", write(a), write(b)),
            Term::If(op, [a, b, c, d]) => {
                format!("(if {} {op} {} then {} else {})", write(a), write(b), write(c), write(d))
            }
            Term::Reduce(op, wanted, a) => {
                let reduced = removed(*wanted, &a.axes(leaves));
                if reduced.is_empty() { write(a) } else { format!("{op}({}, {})", write(a), list(&reduced, axes)) }
            }
            Term::Along(f, a) => {
                if a.axes(leaves).contains(&2) {
                    format!("{f}({}, {})", write(a), axes[2])
                } else {
                    write(a)
                }
            }
        }
    }
}

/// The wanted axes that can be reduced: while `T` remains, the axes that it is ragged over remain.
fn removed(wanted: u8, present: &Axes) -> Axes {
    let reduced: Axes = present.iter().copied().filter(|a| wanted >> a & 1 == 1).collect();
    if present.contains(&2) && !reduced.contains(&2) { Axes::new() } else { reduced }
}

fn list(axes: &Axes, names: &[&str]) -> String {
    let names: Vec<&str> = axes.iter().map(|a| names[*a]).collect();
    format!("[{}]", names.join(", "))
}

/// The first `n` axes.
fn first(n: usize) -> Axes {
    (0..n).collect()
}

fn input_axes() -> Vec<Axes> {
    INPUTS.iter().map(|(_, n)| first(*n)).collect()
}

fn input_names() -> Vec<String> {
    INPUTS.iter().map(|(n, _)| n.to_string()).collect()
}

fn inputs(names: &[String], axes: &[&str]) -> Vec<Input> {
    let lengths = [Some(2), Some(3), None];
    let input = |(name, (_, n)): (&String, &(&str, usize))| Input {
        name: name.clone(),
        axes: (0..*n).map(|a| (axes[a].to_string(), lengths[a])).collect(),
        elem: Elem::Float,
    };
    names.iter().zip(&INPUTS).map(input).collect()
}

/// Terms over `leaves` leaves; element-wise operators alone, or reductions and sequences too.
fn term(leaves: usize, reduces: bool) -> BoxedStrategy<Term> {
    let leaf = prop_oneof![
        4 => (0..leaves).prop_map(Term::Leaf),
        1 => prop::sample::select(vec!["0.5", "-1.5", "3.25"]).prop_map(Term::Number),
    ];
    let calls = prop::sample::select(vec!["exp", "abs", "sigmoid", "tanh", "relu", "stop", "-"]);
    let pairs = prop::sample::select(vec!["+", "-", "*", "/", "min", "max"]);
    let compares = prop::sample::select(vec!["<", "<=", ">", ">=", "==", "!="]);
    let reduces_by = prop::sample::select(vec!["mean", "sum", "min", "max", "std", "var"]);
    let along = prop::sample::select(vec!["suffix_sum", "prefix_sum", "shift"]);
    let deeper = leaf.prop_recursive(3, 14, 4, move |inner| {
        let boxed = inner.prop_map(Box::new).boxed();
        let four = [boxed.clone(), boxed.clone(), boxed.clone(), boxed.clone()];
        let elementwise = prop_oneof![
            2 => (calls.clone(), boxed.clone()).prop_map(|(f, a)| Term::Call(f, a)),
            4 => (pairs.clone(), boxed.clone(), boxed.clone()).prop_map(|(o, a, b)| Term::Pair(o, a, b)),
            1 => (compares.clone(), four).prop_map(|(o, parts)| Term::If(o, parts)),
        ];
        if !reduces {
            return elementwise.boxed();
        }
        prop_oneof![
            3 => elementwise,
            2 => (reduces_by.clone(), 1..8u8, boxed.clone()).prop_map(|(o, w, a)| Term::Reduce(o, w, a)),
            1 => (along.clone(), boxed).prop_map(|(f, a)| Term::Along(f, a)),
        ]
        .boxed()
    });
    deeper.boxed()
}

fn expression(text: &str, library: &str, inputs: &[Input]) -> Expression {
    let uses = match library {
        "" => vec![],
        _ => vec!["lib.rlhf".to_string()],
    };
    let load = |path: &str| (path == "lib.rlhf").then(|| library.to_string());
    match compile_expression(text, &uses, inputs, &load) {
        Ok(e) => e,
        Err((_, errors)) => panic!("{text}\n{library}\n{errors:#?}"),
    }
}

/// The formula and the type.
fn meaning(e: &Expression) -> String {
    let ty = &e.graph.expr(e.value).ty;
    format!("{}: {}", show::formula(&e.graph, e.value), e.graph.show_type(ty))
}

/// The names of the axes of the result.
fn result_axes(e: &Expression) -> Vec<String> {
    let axes = &e.graph.expr(e.value).ty.axes;
    axes.iter().map(|a| e.graph.axis(*a).name.clone()).collect()
}

fn named(axes: &Axes, names: &[&str]) -> Vec<String> {
    axes.iter().map(|a| names[*a].to_string()).collect()
}

/// A function of four parameters, the last along `T`, and of the other axes.
fn function(body: &Term, params: &[&str], leaves: &[Axes]) -> String {
    let names: Vec<String> = params.iter().map(|p| p.to_string()).collect();
    let [a, b, c, d] = params else {
        panic!("four parameters");
    };
    format!(
        "fn f({a}: float[..], {b}: float[..], {c}: float[..], {d}: float[.., T], B: axis, G: axis) -> float[..] = {}\n",
        body.text(leaves, &names, &AXES)
    )
}

fn program(metric: &str, items: &str) -> Compiled {
    let text = format!(
        "data d = jsonl(\"d.jsonl\") {{ question: text, answer: text }}\n\
         model policy = causal(\"model\", optim: adamw(lr: 1e-5))\n{items}\
         step over d[B: 4], iterations: 10 {{\n  \
         roll = generate(policy, question)[G: 4, T: ..32]\n  \
         r = (if roll.text == answer then 1 else 0) * 1.0\n  \
         q = mean(r, G)\n  x = roll.logp\n  t = 0.25\n  \
         train policy {{ minimize -mean(mean(clamp(exp(logp(policy, roll) - x), 0, 2) * r, T)) }}\n  \
         log m: mean({metric})\n}}\n"
    );
    compile(&Request { name: "law.rlhf", text: &text, overrides: &[], load: &|_| None })
}

/// The metric that the program logs.
fn metric(compiled: &Compiled) -> String {
    let Some(graph) = &compiled.graph else {
        panic!("{:#?}", compiled.diagnostics);
    };
    show::formula(graph, graph.metrics[0].expr)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn inferred_axes_match_the_reference_rules(t in term(4, true)) {
        let leaves = input_axes();
        let names = input_names();
        let text = t.text(&leaves, &names, &AXES);
        let e = expression(&text, "", &inputs(&names, &AXES));
        prop_assert_eq!(result_axes(&e), named(&t.axes(&leaves), &AXES), "{}", text);
    }

    #[test]
    fn function_call_equals_its_inlined_body(
        body in term(4, true),
        args in prop::array::uniform3(term(4, false)),
    ) {
        let leaves = input_axes();
        let names = input_names();
        // The last argument has the axis `T`, as the signature wants.
        let mut given: Vec<String> = args.iter().map(|a| a.text(&leaves, &names, &AXES)).collect();
        given.push("x".into());
        let mut given_axes: Vec<Axes> = args.iter().map(|a| a.axes(&leaves)).collect();
        given_axes.push(first(3));
        let library = function(&body, &["a", "b", "c", "d"], &given_axes);
        let call = format!("f({}, B, G)", given.join(", "));
        let inlined: Vec<String> = given.iter().map(|g| format!("({g})")).collect();
        let inlined = body.text(&given_axes, &inlined, &AXES);
        let declared = inputs(&names, &AXES);
        let (call, inlined) = (expression(&call, &library, &declared), expression(&inlined, "", &declared));
        prop_assert_eq!(meaning(&call), meaning(&inlined), "{}", library);
    }

    #[test]
    fn function_call_in_a_step_equals_its_inlined_body(body in term(4, true)) {
        let leaves = [Axes::new(), first(1), first(2), first(3)];
        let library = function(&body, &["a", "b", "c", "d"], &leaves);
        let names = ["t", "q", "r", "x"].map(str::to_string);
        let inlined = body.text(&leaves, &names, &AXES);
        let call = program("f(t, q, r, x, B, G)", &library);
        prop_assert_eq!(metric(&call), metric(&program(&inlined, "")), "{}", library);
    }

    #[test]
    fn block_body_equals_its_inlined_bindings(
        parts in prop::array::uniform3(term(4, false)),
        op in prop::sample::select(vec!["+", "-", "*", "/"]),
    ) {
        let (leaves, params) = (input_axes(), ["a", "b", "c", "d"].map(str::to_string));
        let [p, q, r] = parts.map(|t| t.text(&leaves, &params, &AXES));
        let head = "fn f(a: float[..], b: float[..], c: float[..], d: float[.., T]) -> float[..]";
        let plain = format!("{head} = ({p} {op} ({q})) * ({r})\n");
        let bound = format!("{head} {{\n  u = {p} {op} ({q})\n  v = {r}\n  return u * v\n}}\n");
        let declared = inputs(&input_names(), &AXES);
        let call = "f(s, q, r, x)";
        let (plain, bound) = (expression(call, &plain, &declared), expression(call, &bound, &declared));
        prop_assert_eq!(meaning(&plain), meaning(&bound));
    }

    #[test]
    fn parameter_names_do_not_affect_the_result(body in term(4, true)) {
        let leaves = input_axes();
        let declared = inputs(&input_names(), &AXES);
        let call = "f(s, q, r, x, B, G)";
        let one = expression(call, &function(&body, &["a", "b", "c", "d"], &leaves), &declared);
        // The names of the caller's own values, in another order.
        let two = expression(call, &function(&body, &["x", "r", "q", "s"], &leaves), &declared);
        prop_assert_eq!(meaning(&one), meaning(&two));
    }

    #[test]
    fn axis_and_input_names_do_not_affect_the_result(t in term(4, true)) {
        let leaves = input_axes();
        let names = input_names();
        let others = ["u1", "u2", "u3", "u4"].map(str::to_string);
        let axes = ["Z", "Y", "X"];
        let one = expression(&t.text(&leaves, &names, &AXES), "", &inputs(&names, &AXES));
        let two = expression(&t.text(&leaves, &others, &axes), "", &inputs(&others, &axes));
        let mut renamed = meaning(&two);
        for (from, to) in others.iter().zip(&names) {
            renamed = renamed.replace(from.as_str(), to);
        }
        for (from, to) in axes.iter().zip(AXES) {
            renamed = renamed.replace(from, to);
        }
        prop_assert_eq!(meaning(&one), renamed);
    }

    #[test]
    fn operand_order_does_not_affect_axes(
        a in term(4, true),
        b in term(4, true),
        op in prop::sample::select(vec!["+", "-", "*", "/", "<", "=="]),
    ) {
        let leaves = input_axes();
        let names = input_names();
        let (x, y) = (a.text(&leaves, &names, &AXES), b.text(&leaves, &names, &AXES));
        let declared = inputs(&names, &AXES);
        let one = expression(&format!("({x}) {op} ({y})"), "", &declared);
        let two = expression(&format!("({y}) {op} ({x})"), "", &declared);
        prop_assert_eq!(result_axes(&one), result_axes(&two));
        let union = &a.axes(&leaves) | &b.axes(&leaves);
        prop_assert_eq!(result_axes(&one), named(&union, &AXES));
    }

    #[test]
    fn reduction_ignores_the_order_of_axes(
        t in term(4, false),
        op in prop::sample::select(vec!["mean", "sum", "std", "var", "min", "max", "count"]),
        order in Just(vec![0usize, 1, 2]).prop_shuffle(),
    ) {
        let leaves = input_axes();
        let names = input_names();
        let has = t.axes(&leaves);
        prop_assume!(!has.is_empty());
        let text = t.text(&leaves, &names, &AXES);
        let declared = inputs(&names, &AXES);
        let shuffled: Vec<&str> = order.iter().filter(|a| has.contains(a)).map(|a| AXES[*a]).collect();
        let written = format!("{op}({text}, [{}])", shuffled.join(", "));
        let sorted = format!("{op}({text}, {})", list(&has, &AXES));
        let none = format!("{op}({text})");
        let meant = meaning(&expression(&sorted, "", &declared));
        prop_assert_eq!(&meaning(&expression(&written, "", &declared)), &meant);
        prop_assert_eq!(&meaning(&expression(&none, "", &declared)), &meant);
    }

    #[test]
    fn elementwise_function_preserves_any_axes(
        body in term(2, false),
        which in 0..4usize,
        other in 0..4usize,
    ) {
        let names = ["a", "b"].map(str::to_string);
        let library = format!(
            "fn f(a: float[..], b: float[..]) -> float[..] = {}\n",
            body.text(&[Axes::new(), Axes::new()], &names, &AXES)
        );
        let declared = inputs(&input_names(), &AXES);
        let call = format!("f({}, {})", INPUTS[which].0, INPUTS[other].0);
        let e = expression(&call, &library, &declared);
        let axes = body.axes(&[first(INPUTS[which].1), first(INPUTS[other].1)]);
        prop_assert_eq!(result_axes(&e), named(&axes, &AXES), "{}", library);
    }

    #[test]
    fn compile_gives_a_deterministic_graph(body in term(4, true)) {
        let names = ["t", "q", "r", "x"].map(str::to_string);
        let leaves = [Axes::new(), first(1), first(2), first(3)];
        let text = body.text(&leaves, &names, &AXES);
        let json = |c: Compiled| serde_json::to_string(&c.graph).expect("graphs are written");
        let one = json(program(&text, ""));
        prop_assert!(one.len() > 100);
        prop_assert_eq!(one, json(program(&text, "")));
    }

    #[test]
    fn compile_gives_deterministic_diagnostics(at in 0..600usize, c in "[(){}=a1]") {
        let text = include_str!("sema/grpo.rlhf");
        let at = (0..=at.min(text.len())).rev().find(|i| text.is_char_boundary(*i)).unwrap_or(0);
        let broken = format!("{}{c}{}", &text[..at], &text[at..]);
        let errors = || {
            let request = Request { name: "law.rlhf", text: &broken, overrides: &[], load: &|_| None };
            compile(&request).diagnostics
        };
        prop_assert_eq!(errors(), errors());
    }
}
