//! The row evaluator of `rlhf check` against the ranks' evaluation, on seeded random programs.

use rlhf_data::Extent;
use rlhf_lang::compile::{Request, compile};
use rlhf_lang::graph::show::formula;
use rlhf_lang::graph::{ExprRef, Graph, NodeKind, Op, Scope};
use rlhf_runtime::data::{permutation, values};
use rlhf_runtime::expr::{Env, eval};
use rlhf_text::row::{RowCompiler, Scalar};
use serde_json::json;

const PROGRAMS: u64 = 150;
const ROWS: usize = 24;

/// Forms of expressions, leaves first; `T`, `N`, `P` and `C` stand for a text, a number, a predicate and a conversation.
/// `+ 0` removes the sign of a zero, which libtorch's `min` and `max` do not define.
#[rustfmt::skip]
const GRAMMAR: [(char, &[&str], &[&str]); 4] = [
    ('T', &["a", "b", "a", "\"é 1\"", "text(l)", "text(j)", "text(n)", "text(f)"], &[
        "(T + T)", "trim(T)", "lower(T)", "upper(T)", "extract(T, \"([0-9]+)|x\")", "extract(T, \"[a-z]+\", otherwise: T)",
        "common_prefix(T, T)", "remove_prefix(T, T)", "join(l, T)", "text(N + 0)", "text(N + 0, decimals: 2)", "(if P then T else T)",
    ]),
    ('N', &["n", "x", "x", "2", "iterations", "chars(a)"], &[
        "(N + N)", "(N - N)", "(N * N)", "(N / (N + 0))", "(N % (x + 0))", "(-N)", "min(N, N)", "max(N, N)", "clamp(N, n, x)", "abs(N)",
        "relu(N)", "sign(N)", "floor(N)", "ceil(N)", "round(N)", "stop(N)", "number(T)", "last_number(T)", "number(T, otherwise: N)",
        "words(T)", "chars(T)", "(if P then N else N)",
    ]),
    ('P', &["f", "(n > 1)"], &[
        "(N == N)", "(N != N)", "(N < N)", "(N <= N)", "(N > N)", "(N >= N)", "(T == T)", "(T != T)", "(P and P)", "(P or P)", "(not P)",
        "(P == P)", "contains(T, T)", "starts_with(T, T)", "ends_with(T, T)", "matches(T, \"[0-9]$\")", "(if P then P else P)",
    ]),
    ('C', &["c", "d"], &["opening(C)", "common_prefix(C, C)", "remove_prefix(C, C)", "(if P then C else C)"]),
];

const PROMPTS: [&str; 4] = ["C", "chat(T + a, system: T)", "chat(C, system: T)", "chat(T + a, enable_thinking: false)"];

/// Functions whose last digit depends on the math library; no other expression reads their results.
#[rustfmt::skip]
const INEXACT: [&str; 10] = [
    "exp(N)", "log(N)", "log1p(N)", "expm1(N)", "sqrt(N)", "sigmoid(N)", "log_sigmoid(N)", "softplus(N)", "tanh(N)", "(abs(N) ^ N)",
];

struct Random {
    seed: u64,
    draws: u64,
}

impl Random {
    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        self.draws += 1;
        items[permutation(&[self.seed, self.draws], items.len())[0]].clone()
    }

    fn expand(&mut self, form: &str, depth: usize) -> String {
        let part = |c: char| match GRAMMAR.iter().find(|(symbol, ..)| *symbol == c) {
            Some((_, leaves, _)) if depth == 0 => self.pick(leaves).to_string(),
            Some((.., forms)) => {
                let form = self.pick(forms);
                let depth = self.pick(&[0, depth - 1, depth - 1]);
                self.expand(form, depth)
            }
            None => c.to_string(),
        };
        form.chars().map(part).collect()
    }

    fn program(&mut self) -> String {
        let forms = ["(P or n == 3)", "T + a", self.pick(&PROMPTS), self.pick(&INEXACT)];
        let [filter, text, prompt, number] = forms.map(|form| self.expand(form, 3));
        format!(
            "data rows = jsonl(\"rows.jsonl\") {{ a: text, b: text, n: int, x: float, f: bool, c: chat, d: chat, l: text[], j: json }}
            model policy = causal(\"model\")
            step over rows[B: 1] where {filter}, iterations: 3 {{
              bound = {text}
              roll = generate(policy, {prompt})[W: ..1]
              log same: mean(roll.text == trim(bound)), inexact: mean({number} + 0 * n)
            }}"
        )
    }

    fn row(&mut self) -> String {
        let texts = json!([null, "", " 12 ", "x", "Éa 1,250.5", "ab 3", "ab 4", 7, "-2.5"]);
        let texts = texts.as_array().expect("a list");
        let roles = ["user", "assistant", "user", "assistant"];
        let mut chat = || {
            let roles = &roles[..self.pick(&[1, 2, 4])];
            Vec::from_iter(roles.iter().map(|role| json!({"role": role, "content": self.pick(&["u", "u", "v"])})))
        };
        let row = json!({
            "c": chat(), "d": chat(), "a": self.pick(texts), "b": self.pick(texts), "f": self.pick(&[true, false]),
            "n": self.pick(&[json!(null), json!(0), json!(3), json!(-7), json!("2")]),
            "x": self.pick(&[None, Some(0.0), Some(2.5), Some(-1.5), Some(3.0), Some(-40.0), Some(1e-7)]),
            "l": self.pick(&[json!([]), json!(["p", "q"]), json!(null)]),
            "j": self.pick(&[json!(null), json!({"k": [1, 2.0]}), json!("s")]),
        });
        format!("{row}\n")
    }
}

fn agree(ours: &Scalar, theirs: &Scalar) -> bool {
    match (ours, theirs) {
        (Scalar::Num(a), Scalar::Num(b)) if a.is_nan() => b.is_nan(),
        (Scalar::Num(a), Scalar::Num(b)) => a == b || (a - b).abs() < 1e-13 * b.abs().max(1e-290),
        _ => ours == theirs,
    }
}

/// The columns and the bindings of all rows, as a rank has them.
fn loaded(graph: &Graph, folder: &std::path::Path) -> Env {
    let table = rlhf_data::load(&graph.data[0], folder, folder).expect("the rows fit");
    let mut env = Env { iterations: 3.0, ..Env::default() };
    for id in graph.dag.order() {
        match &graph.dag.node(id).kind {
            NodeKind::Load { axis, columns, .. } => {
                let (columns, ids): (Vec<_>, Vec<_>) = columns.iter().copied().unzip();
                let cells = values(&table, &columns, *axis, &Vec::from_iter(0..ROWS));
                env.shapes.set(*axis, ROWS);
                env.values.extend(ids.into_iter().zip(cells.expect("the rows exist")));
            }
            NodeKind::Map { expr, value } => {
                let computed = eval(graph, *expr, &env).expect("it reads columns alone");
                env.values.insert(*value, computed);
            }
            _ => {}
        }
    }
    env
}

#[test]
fn row_evaluator_matches_the_ranks_on_random_programs() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let path = folder.path().join("rows.jsonl");
    let mut compared = 0;
    for seed in 0..PROGRAMS {
        let mut random = Random { seed, draws: 0 };
        std::fs::write(&path, String::from_iter((0..ROWS).map(|_| random.row()))).expect("a small file");
        let text = random.program();
        let compiled = compile(&Request { name: "p.rlhf", text: &text, overrides: &[], load: &|_| None });
        let graph = compiled.graph.unwrap_or_else(|| panic!("{text}\n{:#?}", compiled.diagnostics));

        let rows = rlhf_data::read(&graph.data[0], &path, Extent::All).expect("JSON lines").rows;
        let env = loaded(&graph, folder.path());
        let compiler = RowCompiler::new(&graph);
        let eval_on_rank = |id| eval(&graph, id, &env).and_then(|value| value.scalars());
        let (.., filter) = graph.loads(Scope::Step).next().expect("one dataset");
        let kept = eval_on_rank(filter.expect("a `where`")).expect("it reads columns alone");

        for id in (0..graph.exprs.len() as u32).map(ExprRef) {
            let expr = compiler.compile(id);
            let shown = formula(&graph, id);
            // Without the rollout the rank evaluates all that a row determines.
            let Ok(expected) = eval_on_rank(id) else {
                let unknown = expr.unknown().map(|id| &graph.expr(id).op);
                assert!(matches!(unknown, Some(Op::Value(_) | Op::Reduce { .. })), "{shown}");
                continue;
            };
            if matches!(graph.expr(id).op, Op::Reduce { .. }) {
                assert_eq!(expr.unknown(), Some(id), "{shown}");
                continue;
            }

            for ((row, expected), kept) in rows.iter().zip(expected.iter().cycle()).zip(&kept) {
                let actual = expr.eval(row);
                let is_right = actual.value.as_ref().is_some_and(|value| agree(value, expected));
                assert!(is_right, "seed {seed}: {shown} is {expected:?}, not {actual:?}, in {row:?}");
                let is_dropped = expr.data().is_some() && *kept == Scalar::Bool(false);
                assert_eq!(actual.is_filtered_out, is_dropped, "seed {seed}: {shown} in {row:?}");
                compared += 1;
            }
        }
    }
    assert!(compared > 50_000, "{compared}");
}
