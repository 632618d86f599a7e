//! A GRPO training step of a program equals PyTorch's, and does not move with micro-batches.
//!
//! The rollout, the expected losses, gradient norms and weights come from `tests/reference/grpo_step.py`.

use std::path::PathBuf;
use std::sync::Arc;

use rlhf_lang::compile::{Request, compile};
use rlhf_lang::graph::{Graph, Member, NodeKind, Train, ValueId};
use rlhf_runtime::batch::TokenBatch;
use rlhf_runtime::expr::Env;
use rlhf_runtime::frame::Rollout;
use rlhf_runtime::model::{AdamW, Dtype, Model};
use rlhf_runtime::train::{OptimizerStep, Update, update};
use rlhf_runtime::value::Value;
use serde::Deserialize;
use tch::Tensor;

const PROGRAM: &str = r#"
use std.kl { k3 }
use std.ppo { clipped }
data d = jsonl("d.jsonl") { question: text }
model policy = causal("here", optim: adamw(5e-4))
model anchor = frozen(policy)
step over d[B: 3], iterations: 1 {
  roll = generate(policy, question, temperature: 0.8)[G: 4, T: ..16]
  ref  = logp(anchor, roll)
  adv  = mean(roll.logp, T)
  train policy {
    lp   = logp(policy, roll)
    loss = 0.04 * k3(lp, ref) - clipped(exp(lp - roll.logp), adv, 0.2)
    minimize mean(mean(loss, T), [B, G])
    log kl: mean(k3(lp, ref))
  }
}
"#;

#[derive(Deserialize)]
struct Fixture {
    temperature: f64,
    group: usize,
    prompts: Vec<Vec<u32>>,
    responses: Vec<Vec<u32>>,
    logp: Vec<Vec<f64>>,
    ref_logp: Vec<Vec<f64>>,
    advantage: Vec<f64>,
    optimizer: Optimizer,
    updates: Vec<Expected>,
}

#[derive(Deserialize)]
struct Optimizer {
    lr: f64,
    betas: (f64, f64),
    eps: f64,
    weight_decay: f64,
    max_norm: f64,
}

#[derive(Deserialize)]
struct Expected {
    loss: f64,
    grad_norm: f64,
    kl: f64,
}

fn folder() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../interpreter/runtime/tests/fixtures/grpo_step")
}

fn fixture() -> Fixture {
    let text = std::fs::read_to_string(folder().join("step.json")).expect("a committed fixture");
    serde_json::from_str(&text).expect("the fixture's own format")
}

fn graph() -> Graph {
    let request = Request { name: "step.rlhf", text: PROGRAM, overrides: &[], load: &|_| None };
    let compiled = compile(&request);
    compiled.graph.unwrap_or_else(|| panic!("the program is sound: {:?}", compiled.diagnostics))
}

/// The values that a rank would have before training: by the name they have in the program.
struct Prepared {
    graph: Graph,
    train: Train,
    env: Env,
    fixture: Fixture,
}

impl Prepared {
    fn new() -> Self {
        let graph = graph();
        let fixture = fixture();
        let nodes: Vec<NodeKind> = graph.dag.order().map(|id| graph.dag.node(id).kind.clone()).collect();
        let train = nodes.iter().find_map(|n| if let NodeKind::Train(t) = n { Some(t.clone()) } else { None });
        let train = train.expect("the program trains");

        let mut env = Env { iteration: 1.0, iterations: 1.0, ..Env::default() };
        let rollout = graph.rollout(train.forwards[0].rollout).clone();
        let group = rollout.group.expect("the program has a group");
        env.shapes.set(rollout.rows, fixture.prompts.len());
        env.shapes.set(group, fixture.group);
        let rows = rows(&fixture);
        env.shapes.set_ragged(rollout.tokens, vec![rollout.rows, group], rows.offsets());

        let flat = |nested: &[Vec<f64>]| nested.iter().flatten().copied().collect::<Vec<f64>>();
        for node in &nodes {
            let (id, numbers): (ValueId, Vec<f64>) = match node {
                NodeKind::Generate { members, .. } => {
                    let logp = members.iter().find(|(m, _)| *m == Member::Logp).expect("the loss reads it");
                    (logp.1, flat(&fixture.logp))
                }
                NodeKind::Forward(forward) => (forward.outputs[0].1, flat(&fixture.ref_logp)),
                NodeKind::Map { value, .. } => (*value, fixture.advantage.clone()),
                _ => continue,
            };
            let axes = graph.value(id).ty.axes.clone();
            let value = Value::from_f64(axes, &numbers, &env.shapes).expect("the fixture's shapes agree");
            env.values.insert(id, value);
        }

        Prepared { graph, train, env, fixture }
    }

    /// Runs both updates in passes of at most `micro_tokens`. Returns their results and the weights after each.
    fn run(&self, micro_tokens: usize) -> (Vec<Update>, Vec<Tensor>) {
        let mut model = Model::load(&folder(), Dtype::F32).expect("a committed checkpoint");
        let settings = &self.fixture.optimizer;
        let mut optimizer = AdamW::new(&model, settings.betas, settings.eps, settings.weight_decay);

        let mut weights = vec![];
        let mut updates = vec![];
        for _ in &self.fixture.updates {
            let mut env = self.env.clone();
            let step = OptimizerStep { optimizer: &mut optimizer, lr: settings.lr, clip_norm: Some(settings.max_norm) };
            let rollouts = [self.rollout()];
            let result = update(&self.graph, &self.train, &mut env, &rollouts, &mut model, step, micro_tokens);
            updates.push(result.expect("a sound step"));
            weights.push(model.flat().copy());
        }
        (updates, weights)
    }

    fn rollout(&self) -> Rollout {
        let rows = rows(&self.fixture);
        let flat: Vec<f64> = self.fixture.logp.iter().flatten().copied().collect();
        Rollout::whole(self.train.forwards[0].rollout, &rows, &Tensor::from_slice(&flat)).expect("a rollout")
    }
}

fn rows(fixture: &Fixture) -> TokenBatch {
    TokenBatch {
        prompts: fixture.prompts.iter().map(|p| Arc::from(p.as_slice())).collect(),
        group: fixture.group,
        responses: fixture.responses.clone(),
        env_tokens: vec![],
        routing: vec![],
    }
}

fn assert_close(actual: f64, expected: f64, what: &str) {
    let error = (actual - expected).abs() / expected.abs().max(1e-3);
    assert!(error < 1e-4, "{what}: {actual} instead of {expected}, relative error {error:e}");
}

#[test]
fn grpo_step_matches_pytorch() {
    let prepared = Prepared::new();
    assert_eq!(prepared.train.forwards[0].temperature, prepared.fixture.temperature);

    let (updates, weights) = prepared.run(usize::MAX);
    for (i, (actual, expected)) in updates.iter().zip(&prepared.fixture.updates).enumerate() {
        assert_close(actual.loss, expected.loss, &format!("loss of update {}", i + 1));
        assert_close(actual.grad_norm, expected.grad_norm, &format!("gradient norm of update {}", i + 1));
        assert_close(actual.metrics[0], expected.kl, &format!("kl of update {}", i + 1));

        let model = Model::load(&checkpoint_after(i + 1), Dtype::F32).expect("a committed checkpoint");
        let difference = &weights[i] - model.flat();
        let scale = model.flat().abs().max().double_value(&[]);
        let worst = difference.abs().max().double_value(&[]) / scale;
        assert!(worst < 1e-4, "weights after update {}: relative error {worst:e}", i + 1);
    }
}

/// The updated weights as a checkpoint directory of their own.
fn checkpoint_after(update: usize) -> PathBuf {
    let directory = std::env::temp_dir().join(format!("rlhf-grpo-step-{}-{update}", std::process::id()));
    std::fs::create_dir_all(&directory).expect("a temporary directory");
    let copy = |from: &str, to: &str| std::fs::copy(folder().join(from), directory.join(to)).expect("a small copy");
    copy("config.json", "config.json");
    copy(&format!("after_{update}.safetensors"), "model.safetensors");
    directory
}

#[test]
fn importance_ratio_is_one_before_the_first_update() {
    let prepared = Prepared::new();
    let drift = prepared.run(usize::MAX).0[0].drift.expect("the rollout is the policy's own");
    assert!(drift.mean < 1e-3 && drift.outside == 0.0, "{drift:?}");
}

#[test]
fn micro_batches_do_not_change_the_numbers() {
    let prepared = Prepared::new();
    let (whole, weights) = prepared.run(usize::MAX);
    // A budget of one token makes each group a micro-batch; 64 tokens leave two of them.
    for budget in [1, 64] {
        let (split, split_weights) = prepared.run(budget);
        for (a, b) in split.iter().zip(&whole) {
            assert_close(a.loss, b.loss, "loss");
            assert_close(a.grad_norm, b.grad_norm, "gradient norm");
        }
        for (a, b) in split_weights.iter().zip(&weights) {
            let worst = (a - b).abs().max().double_value(&[]);
            assert!(worst < 1e-6, "weights differ by {worst:e}");
        }
    }
}
