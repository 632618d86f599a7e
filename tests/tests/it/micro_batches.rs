//! Micro-batching: the loss, the metrics and the gradient of an update do not depend on the token budget of a pass, whatever
//! the shape of the loss.

use std::collections::HashMap;
use std::sync::Arc;

use proptest::prelude::*;
use rlhf_lang::compile::{Request, compile};
use rlhf_lang::graph::{AxisId, Elem, ForwardOutput, Graph, Member, NodeKind, RolloutId, Scope, Train, ValueId};
use rlhf_plan::coupling::Coupling;
use rlhf_runtime::batch::TokenBatch;
use rlhf_runtime::expr::{self, Env};
use rlhf_runtime::frame::Rollout;
use rlhf_runtime::model::{Dtype, Model};
use rlhf_runtime::train::{Update, forward_backward};
use rlhf_runtime::value::Value;
use rlhf_test_support::Checkpoint;
use tch::Tensor;

const ROWS: usize = 5;

const HEAD: &str = r#"
use std.kl { k3 }
data d = jsonl("d.jsonl") { question: text, answer: text, other: text, x: float }
model policy = causal("here", optim: adamw(1e-3))
model anchor = frozen(policy)
step over d[B: 5], iterations: 1 {
  roll = generate(policy, question)[G: 3, T: ..12]
  ref  = logp(anchor, roll)
  s    = mean(roll.logp, T)
  adv  = s - mean(s, G)
"#;

const RATIO: &str = "lp = logp(policy, roll)\n ratio = exp(lp - roll.logp)\n";

/// The losses under test: a name, the statements before `train`, and the body of `train`.
fn losses() -> Vec<(&'static str, &'static str, String)> {
    let ratio = |rest: &str| format!("{RATIO}{rest}\n log kl: mean(k3(lp, ref))");
    vec![
        ("tokens", "", ratio("minimize -mean(ratio * adv, [B, G, T])")),
        ("responses", "", ratio("minimize -mean(mean(min(ratio * adv, clamp(ratio, 0.8, 1.2) * adv), T), [B, G])")),
        ("constant", "", ratio("minimize -mean(sum(ratio * adv, T) / 16, [B, G])")),
        ("sequence", "", ratio("minimize -mean(exp(mean(lp - roll.logp, T)) * adv)")),
        ("group", "", ratio("minimize mean(log(mean(exp(mean(lp - ref, T)), G)))")),
        ("odds", "", ratio("minimize mean(suffix_sum(lp - log(1 - exp(lp)), T))")),
        ("weighted", "", ratio("minimize mean(lp * stop(mean(ratio, [G, T])))")),
        ("entropy", "", ratio("minimize -mean(mean(ratio * adv, T)) - 0.01 * mean(entropy(policy, roll))")),
        ("part", "rows D = B where x > 0", ratio("minimize -mean(mean(ratio * adv, T), [D, G])")),
        (
            "part alone",
            "rows D = B where x > 0, limit: 2",
            format!("{RATIO} minimize -mean(ratio * adv + lp, [D, G, T])\n log kl: mean(k3(lp, ref), [D, G, T])"),
        ),
        (
            "picked",
            "best = pick(roll, G, argmax(s, G))\n two = top(roll, G, by: s, k: 2)",
            "minimize -mean(mean(logp(policy, best), T)) - mean(logp(policy, two), [B, G, T])".into(),
        ),
        (
            "picked numbers",
            "i = argmax(s, G)",
            ratio("minimize -mean(mean(pick(lp, G, i), T)) - mean(top(ratio * adv, G, by: s, k: 2))"),
        ),
        ("whole-batch constants", "", ratio("minimize mean(exp(lp * std(s)) * (s - mean(s)) + x * ratio / sum(len(roll, T)) / (1 + len(lp, T)))")),
        ("shared term", "", ratio("minimize mean(ratio) + mean(sum(ratio, T) ^ 2) - 3 * sum(lp)")),
        ("untaken overflow", "", ratio("minimize mean(if index(T) < 100 then lp else exp(-1000 * lp))")),
        ("untaken overflow above", "", ratio("minimize mean(if x < 100 then mean(lp, [G, T]) else exp(-1000 * mean(lp, T)))")),
        ("two passes", "", ratio("minimize mean(ratio * adv) + mean(logp(policy, roll, temperature: 2) ^ 2)")),
        ("live choice", "", ratio("minimize -mean(pick(lp, G, argmax(sum(lp, T), G)))")),
        ("live choice of totals", "", ratio("total = sum(lp, T)\n minimize -mean(pick(total, G, argmax(total, G)))")),
        ("fixed choice", "two = top(roll, G, by: mean(s, B), k: 2)", "minimize mean(logp(policy, two) ^ 2)".into()),
        (
            "pairs",
            "win = answer(question, answer)[W: ..12]\n lose = answer(question, other)[L: ..12]\n rw = logp(anchor, win)\n rl = logp(anchor, lose)",
            "m = sum(logp(policy, win) - rw, W) - sum(logp(policy, lose) - rl, L)\n minimize -mean(log_sigmoid(0.1 * m))\n log m: mean(m)".into(),
        ),
    ]
}

fn graph(above: &str, inside: &str) -> Graph {
    let text = format!("{HEAD} {above}\n train policy {{\n {inside}\n }}\n log s: mean(s)\n}}\n");
    let request = Request { name: "law.rlhf", text: &text, overrides: &[], load: &|_| None };
    let compiled = compile(&request);
    compiled.graph.unwrap_or_else(|| panic!("{text}: {:?}", compiled.diagnostics))
}

/// Random lengths and tokens of one case.
#[derive(Clone, Debug)]
struct RandomBatch {
    /// Prompts of 1 to 6 tokens.
    prompts: Vec<Vec<u32>>,
    /// Responses of 0 to 12 tokens, enough for every rollout.
    responses: Vec<Vec<u32>>,
    x: Vec<f64>,
}

fn draw() -> impl Strategy<Value = RandomBatch> {
    let ids = |lengths| prop::collection::vec(0u32..258, lengths);
    (
        prop::collection::vec(ids(1..7), ROWS),
        prop::collection::vec(ids(0..13), 3 * ROWS),
        prop::collection::vec(-1.0..1.0f64, ROWS),
    )
        .prop_map(|(prompts, responses, x)| RandomBatch { prompts, responses, x })
}

/// The values before training, as a rank would have them.
struct Prepared {
    graph: Graph,
    train: Train,
    env: Env,
    rollouts: HashMap<RolloutId, Rollout>,
    rows: AxisId,
    policy: Model,
}

impl Prepared {
    fn new(graph: Graph, draw: &RandomBatch, policy: &Model, anchor: &Model) -> Prepared {
        let mut env = Env { iteration: 1.0, iterations: 1.0, ..Env::default() };
        for (i, axis) in graph.axes.iter().enumerate() {
            if let rlhf_lang::graph::AxisSize::Fixed(n) = axis.size {
                env.shapes.set(AxisId(i as u32), n);
            }
        }

        let mut rollouts = HashMap::new();
        let mut train = None;
        let mut rows = AxisId(0);
        for id in graph.order(Scope::Step) {
            match &graph.dag.node(id).kind {
                NodeKind::Load { axis, columns, .. } => {
                    rows = *axis;
                    for (_, value) in columns {
                        if graph.value(*value).ty.elem == Elem::Float {
                            let x = Value::from_f64(vec![*axis], &draw.x, &env.shapes);
                            env.values.insert(*value, x.expect("one number a row"));
                        }
                    }
                }
                NodeKind::Generate { rollout, members, .. } => {
                    let batch = sampled(&graph, *rollout, draw, policy);
                    bind(&graph, batch, members, &mut env, &mut rollouts);
                }
                NodeKind::Answer { rollout, members, .. } => {
                    let batch = sampled(&graph, *rollout, draw, policy);
                    bind(&graph, batch, members, &mut env, &mut rollouts);
                }
                NodeKind::Select { from, by, rollout, members } => {
                    let axes = |r: RolloutId| graph.axis(graph.rollout(r).tokens).parents.clone();
                    let chosen = expr::responses(&graph, by, &axes(*from), &axes(*rollout), &mut env);
                    let group =
                        graph.rollout(*rollout).group.map_or(1, |g| env.shapes.length(g).expect("a fixed axis"));
                    let batch = rollouts[from].pick(*rollout, &chosen.expect("sound"), group);
                    bind(&graph, batch, members, &mut env, &mut rollouts);
                }
                NodeKind::Forward(forward) => {
                    let scores = anchor.score(&token_batch(&rollouts[&forward.rollout]), forward.temperature, false);
                    for (output, value) in &forward.outputs {
                        assert_eq!(*output, ForwardOutput::Logp);
                        let axes = graph.value(*value).ty.axes.clone();
                        env.values.insert(*value, Value::num(axes, &scores.logp));
                    }
                }
                NodeKind::Map { expr, value } => {
                    let computed = expr::eval_kept(&graph, *expr, &mut env);
                    env.values.insert(*value, computed.expect("a sound expression"));
                }
                NodeKind::Train(t) => train = Some(t.clone()),
                other => panic!("{other:?}"),
            }
            env.settle(&graph).expect("conditions of data");
        }

        Prepared { train: train.expect("the program trains"), graph, env, rollouts, rows, policy: policy.snapshot() }
    }

    fn measure(&self, rows: &[usize], micro_tokens: usize) -> (Update, Tensor) {
        let mut model = self.policy.snapshot();
        let rollouts: Vec<Rollout> =
            self.train.forwards.iter().map(|f| self.rollouts[&f.rollout].select(rows)).collect();
        let mut env = self.env.restrict(self.rows, rows).expect("these rows");

        let update = forward_backward(&self.graph, &self.train, &mut env, &rollouts, &mut model, micro_tokens);
        let update = update.expect("a sound loss");
        let gradient = match model.gradient() {
            Some(gradient) => gradient.copy(),
            None => model.flat().zeros_like(),
        };
        (update, gradient)
    }

    fn whole(&self, micro_tokens: usize) -> (Update, Tensor) {
        self.measure(&(0..ROWS).collect::<Vec<_>>(), micro_tokens)
    }
}

fn sampled(graph: &Graph, rollout: RolloutId, draw: &RandomBatch, policy: &Model) -> Rollout {
    let group = if graph.rollout(rollout).group.is_some() { 3 } else { 1 };
    // Rollouts of one response per row take different ones.
    let skip = match group {
        1 => rollout.0 as usize,
        _ => 0,
    };
    let rows = TokenBatch {
        prompts: draw.prompts.iter().map(|p| Arc::from(p.as_slice())).collect(),
        group,
        responses: draw.responses[skip..skip + ROWS * group].to_vec(),
        env_tokens: vec![],
        routing: vec![],
    };

    let logp = policy.score(&rows, 1.0, false).logp;
    // Perturb the log-probabilities, as if older weights had sampled the tokens.
    let tokens: Vec<f32> = rows.responses.iter().flatten().map(|t| *t as f32).collect();
    let shift = Tensor::from_slice(&tokens).sin() * 0.1;
    Rollout::whole(rollout, &rows, &(logp + shift)).expect("a rollout")
}

fn token_batch(rollout: &Rollout) -> TokenBatch {
    TokenBatch {
        prompts: rollout.own().step_by(rollout.group).map(|(_, response)| response.prompt.clone()).collect(),
        group: rollout.group,
        responses: rollout.own().map(|(_, response)| response.tokens.clone()).collect(),
        env_tokens: vec![],
        routing: vec![],
    }
}

fn bind(
    graph: &Graph,
    batch: Rollout,
    members: &[(Member, ValueId)],
    env: &mut Env,
    rollouts: &mut HashMap<RolloutId, Rollout>,
) {
    let tokens = graph.rollout(batch.id).tokens;
    let parents = graph.axis(tokens).parents.clone();
    env.shapes.set_ragged(tokens, parents, batch.offsets());
    for (member, value) in members {
        assert_eq!(*member, Member::Logp);
        let axes = graph.value(*value).ty.axes.clone();
        env.values.insert(*value, Value::num(axes, &batch.logp()));
    }
    rollouts.insert(batch.id, batch);
}

fn load(seed: u64) -> Model {
    // On a tiny model threads only wait for each other.
    tch::set_num_threads(1);
    let folder = tempfile::tempdir().expect("a temporary directory");
    Checkpoint::new(seed).write(folder.path());
    Model::load(folder.path(), Dtype::F32).expect("a tiny model")
}

/// The largest difference, relative to the largest number.
fn relative_error(a: &Tensor, b: &Tensor) -> f64 {
    let largest = |t: &Tensor| t.abs().max().double_value(&[]);
    largest(&(a - b)) / largest(b).max(1e-6)
}

fn assert_close(actual: f64, expected: f64, what: &str) {
    let error = (actual - expected).abs() / expected.abs().max(1e-2);
    assert!(error <= 1e-5, "{what}: {actual} instead of {expected}");
}

fn assert_budget_has_no_effect(draw: &RandomBatch, budget: usize) {
    let policy = load(7);
    let anchor = load(8);
    for (name, above, inside) in losses() {
        let prepared = Prepared::new(graph(above, &inside), draw, &policy, &anchor);
        let (whole, gradient) = prepared.whole(usize::MAX);
        for budget in [1, budget] {
            let (split, split_gradient) = prepared.whole(budget);
            assert_close(split.loss, whole.loss, name);
            for (a, b) in split.metrics.iter().zip(&whole.metrics) {
                assert_close(*a, *b, name);
            }
            let worst = relative_error(&split_gradient, &gradient);
            assert!(worst <= 1e-5, "{name}: gradients differ by {worst:e}");
        }
    }
}

#[test]
fn coupling_arises_only_from_non_additive_losses() {
    for (name, above, inside) in losses() {
        let graph = graph(above, &inside);
        let actual = graph.dag.order().find_map(|id| match &graph.dag.node(id).kind {
            NodeKind::Train(train) => Some(Coupling::of(&graph, train)),
            _ => None,
        });
        let expected = match name {
            "group" | "weighted" | "pairs" | "live choice of totals" => Coupling::Row,
            "live choice" => Coupling::All,
            _ => Coupling::Response,
        };
        assert_eq!(actual, Some(expected), "{name}");
    }
}

#[test]
fn micro_batches_differentiate_each_token_once() {
    let policy = load(7);
    let anchor = load(8);
    let draw = RandomBatch {
        prompts: vec![vec![1, 2]; ROWS],
        responses: (0..3 * ROWS as u32).map(|r| vec![r; 1 + r as usize % 7]).collect(),
        x: vec![1.0; ROWS],
    };
    let tokens: usize = draw.responses.iter().map(Vec::len).sum();

    let chosen = |name: &str| ["tokens", "responses", "sequence", "group", "whole-batch constants"].contains(&name);
    for (name, above, inside) in losses().into_iter().filter(|(name, ..)| chosen(name)) {
        let prepared = Prepared::new(graph(above, &inside), &draw, &policy, &anchor);
        // One response, about one group, and everything in a micro-batch.
        for budget in [1, 20, usize::MAX] {
            assert_eq!(prepared.whole(budget).0.differentiated, tokens, "{name} in passes of {budget}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn slow_update_is_independent_of_the_token_budget(draw in draw(), budget in 2usize..80) {
        assert_budget_has_no_effect(&draw, budget);
    }

    #[test]
    fn excluded_rows_affect_neither_loss_nor_gradient(draw in draw()) {
        let policy = load(7);
        let anchor = load(8);
        let above = "rows D = B where x > 0";
        let inside = format!("{RATIO} minimize -mean(ratio * s, [D, G, T])");
        let prepared = Prepared::new(graph(above, &inside), &draw, &policy, &anchor);
        let (whole, gradient) = prepared.whole(usize::MAX);

        let mut other = draw.clone();
        for row in (0..ROWS).filter(|r| draw.x[*r] <= 0.0) {
            other.prompts[row] = vec![1, 2, 3];
            for response in &mut other.responses[row * 3..row * 3 + 3] {
                *response = vec![5; 4];
            }
        }

        let changed = Prepared::new(graph(above, &inside), &other, &policy, &anchor);
        let (after, changed_gradient) = changed.whole(usize::MAX);
        assert_close(after.loss, whole.loss, "loss");
        prop_assert!(relative_error(&changed_gradient, &gradient) <= 1e-5);
    }

    #[test]
    fn losses_of_minibatches_average_to_the_loss_of_all_rows(mut draw in draw()) {
        // With no empty response, all rows have the same weight in the mean.
        draw.responses.iter_mut().for_each(|r| r.push(9));
        let policy = load(7);
        let anchor = load(8);
        let inside = format!("{RATIO} minimize -mean(mean(ratio * s, T), [B, G])");
        let prepared = Prepared::new(graph("", &inside), &draw, &policy, &anchor);
        let (whole, gradient) = prepared.whole(usize::MAX);

        let parts: Vec<(Update, Tensor)> = (0..ROWS).map(|r| prepared.measure(&[r], usize::MAX)).collect();
        let loss = parts.iter().map(|(u, _)| u.loss).sum::<f64>() / ROWS as f64;
        assert_close(loss, whole.loss, "loss");

        let mut sum = gradient.zeros_like();
        for (_, part) in &parts {
            sum += part;
        }
        prop_assert!(relative_error(&(sum / ROWS as f64), &gradient) <= 1e-5);
    }
}
