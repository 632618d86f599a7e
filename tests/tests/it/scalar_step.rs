//! A critic's training step: its loss equals that from transformers' values, and does not depend on micro-batches.

use std::path::PathBuf;
use std::sync::Arc;

use rlhf_lang::compile::{Request, compile};
use rlhf_lang::graph::{Graph, NodeKind, Train};
use rlhf_runtime::batch::TokenBatch;
use rlhf_runtime::expr::Env;
use rlhf_runtime::frame::Rollout;
use rlhf_runtime::model::{AdamW, Dtype, Model, WeightInit};
use rlhf_runtime::train::{OptimizerStep, Update, update};
use tch::{Kind, Tensor};

/// Token values and end values have different weights in the loss, so that confusing them changes it.
const PROGRAM: &str = r#"
data d = jsonl("d.jsonl") { question: text }
model policy = causal("here")
model critic = scalar("here", per: token, optim: adamw(1e-3))
step over d[B: 2], iterations: 1 {
  roll = generate(policy, question)[G: 3, T: ..8]
  train critic {
    v = value(critic, roll)
    minimize mean((v - 1) * (v - 1)) + 3 * mean((v.end - 2) * (v.end - 2))
    log level: mean(v), end: mean(v.end)
  }
}
"#;

const WEIGHT_INIT: WeightInit = WeightInit { seed: 1, model: "critic" };

fn folder() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../interpreter/runtime/tests/fixtures/llama-classifier")
}

fn graph() -> Graph {
    let request = Request { name: "critic.rlhf", text: PROGRAM, overrides: &[], load: &|_| None };
    let compiled = compile(&request);
    compiled.graph.unwrap_or_else(|| panic!("the program is sound: {:?}", compiled.diagnostics))
}

fn training(graph: &Graph) -> Train {
    let nodes = graph.dag.order().map(|id| graph.dag.node(id));
    let mut trains = nodes.filter_map(|node| match &node.kind {
        NodeKind::Train(train) => Some(train.clone()),
        _ => None,
    });
    trains.next().expect("the program trains")
}

/// The rollout of the fixture.
fn fixture_rollout(train: &Train) -> Rollout {
    let text = std::fs::read_to_string(folder().join("rows.json")).expect("a committed fixture");
    let json: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    let lists = |key: &str| -> Vec<Vec<u32>> { serde_json::from_value(json[key].clone()).expect("lists of tokens") };
    let rows = TokenBatch {
        prompts: lists("prompts").into_iter().map(Arc::from).collect(),
        group: 3,
        responses: lists("responses"),
        env_tokens: vec![],
        routing: vec![],
    };
    let logp = Tensor::zeros([rows.tokens() as i64], (Kind::Float, tch::Device::Cpu));
    Rollout::whole(train.forwards[0].rollout, &rows, &logp).expect("a rollout")
}

/// Two updates with passes of at most `micro_tokens`, and the parameters after them.
fn run(mut model: Model, micro_tokens: usize) -> (Vec<Update>, Tensor) {
    let graph = graph();
    let train = training(&graph);
    assert_eq!(train.forwards.len(), 1, "value and end are one pass");
    let rollouts = [fixture_rollout(&train)];

    let mut env = Env { iteration: 1.0, iterations: 1.0, ..Env::default() };
    let rollout = graph.rollout(train.forwards[0].rollout);
    let group = rollout.group.expect("the program has a group");
    let rows = &rollouts[0];
    env.shapes.set(rollout.rows, rows.infos.len() / rows.group);
    env.shapes.set(group, rows.group);
    let parents = vec![rollout.rows, group];
    env.shapes.set_ragged(rollout.tokens, parents, rows.offsets());

    let mut optimizer = AdamW::new(&model, (0.9, 0.95), 1e-4, 0.1);
    let mut step = || {
        let step = OptimizerStep { optimizer: &mut optimizer, lr: 1e-2, clip_norm: Some(1.0) };
        let mut env = env.clone();
        update(&graph, &train, &mut env, &rollouts, &mut model, step, micro_tokens).expect("a sound step")
    };
    let updates = vec![step(), step()];
    (updates, model.flat().copy())
}

fn critic() -> Model {
    Model::load_scalar(&folder(), Dtype::F32, &WEIGHT_INIT).expect("a committed checkpoint")
}

fn adapted() -> Model {
    let lora = rlhf_runtime::model::LoraConfig { rank: 2, alpha: 2.0, targets: vec![], tokens: vec![] };
    let mut model = critic();
    model.adapt(&model.config.clone(), &lora, &WEIGHT_INIT).expect("layers to adapt");
    model
}

#[test]
fn critic_loss_matches_transformers() {
    let tensors = Tensor::read_safetensors(folder().join("expected.safetensors"));
    let tensors = tensors.expect("a committed fixture");
    let tensor_named = |name: &str| {
        let entry = tensors.iter().find(|(n, _)| n == name);
        entry.expect("in the fixture").1.to_kind(Kind::Double)
    };
    let mean = |t: Tensor| t.mean(None).double_value(&[]);
    let before = tensor_named("before");
    let after = tensor_named("after");
    let expected = mean((&before - 1.0).square()) + 3.0 * mean((&after - 2.0).square());

    let (updates, _) = run(critic(), usize::MAX);
    let assert_close = |a: f64, b: f64| assert!((a - b).abs() < 1e-5, "{a} {b}");
    assert_close(updates[0].loss, expected);
    assert_close(updates[0].metrics[0], mean(before));
    assert_close(updates[0].metrics[1], mean(after));
    assert!(updates[0].drift.is_none());
    assert!(updates[1].loss < updates[0].loss);
}

#[test]
fn critic_update_is_independent_of_micro_batches() {
    for model in [critic, adapted] {
        let (whole, weights) = run(model(), usize::MAX);
        let (split, split_weights) = run(model(), 1);
        for (a, b) in split.iter().zip(&whole) {
            assert!((a.loss / b.loss - 1.0).abs() < 1e-5, "{a:?} {b:?}");
            assert!((a.grad_norm / b.grad_norm - 1.0).abs() < 1e-4, "{a:?} {b:?}");
        }
        let worst = (weights - split_weights).abs().max().double_value(&[]);
        assert!(worst < 1e-5, "weights differ by {worst:e}");
    }
}
