//! Models against transformers' numbers, packing against plain sequences, and broken checkpoints.

mod checkpoint;
mod ema;
mod families;
mod foreign_adapters;
mod frozen;
mod lora;
mod packing;
mod parity;
mod quantized;
mod scalar;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use rlhf_runtime::batch::TokenBatch;
use rlhf_runtime::model::{Dtype, Model, ModelPart, Rounding};
use tch::{Kind, Tensor};

use crate::family_fixtures::FAMILIES;

type Outcome = Result<(), Box<dyn std::error::Error>>;

const FIXTURES: [&str; 5] = ["llama-tied-gqa", "llama-untied-biases", "llama3-scaled-sharded", "qwen2", "mistral"];

/// The temperature of `tests/reference/llama_parity.py`.
const TEMPERATURE: f64 = 0.7;

fn folder(name: &str) -> PathBuf {
    let tests = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests");
    tests.join("fixtures").join(name)
}

struct Fixture {
    model: Model,
    sequence: Vec<u32>,
    rows: TokenBatch,
    expected: HashMap<String, Tensor>,
}

/// A fixture's inputs and reference outputs.
struct Expected {
    sequence: Vec<u32>,
    rows: TokenBatch,
    tensors: HashMap<String, Tensor>,
}

fn expected(name: &str) -> Result<Expected, Box<dyn std::error::Error>> {
    let dir = folder(name);
    let json: serde_json::Value = serde_json::from_str(&std::fs::read_to_string(dir.join("rows.json"))?)?;
    let prompts: Vec<Vec<u32>> = serde_json::from_value(json["prompts"].clone())?;
    let rows = TokenBatch {
        prompts: prompts.into_iter().map(Arc::from).collect(),
        group: serde_json::from_value(json["group"].clone())?,
        responses: serde_json::from_value(json["responses"].clone())?,
        env_tokens: vec![],
        routing: vec![],
    };

    let tensors = Tensor::read_safetensors(dir.join("expected.safetensors"))?;
    Ok(Expected {
        sequence: serde_json::from_value(json["sequence"].clone())?,
        rows,
        tensors: tensors.into_iter().collect(),
    })
}

fn fixture(name: &str) -> Result<Fixture, Box<dyn std::error::Error>> {
    let reference = expected(name)?;
    Ok(Fixture {
        model: Model::load(&folder(name), Dtype::F32)?,
        sequence: reference.sequence,
        rows: reference.rows,
        expected: reference.tensors,
    })
}

/// The largest absolute difference.
fn max_difference(a: &Tensor, b: &Tensor) -> f64 {
    assert_eq!(a.size(), b.size());
    let difference = a.to_kind(Kind::Double) - b.to_kind(Kind::Double);
    match difference.numel() {
        0 => 0.0,
        _ => difference.abs().max().double_value(&[]),
    }
}

/// The L2 norm of the difference, relative to that of `b`.
fn relative_error(a: &Tensor, b: &Tensor) -> f64 {
    let difference = (a.to_kind(Kind::Double) - b.to_kind(Kind::Double)).norm();
    difference.double_value(&[]) / b.to_kind(Kind::Double).norm().double_value(&[]).max(1e-12)
}

/// Loads a fixture with PyTorch's rounding to bf16.
fn load_nearest(name: &str, dtype: Dtype) -> Result<Model, rlhf_runtime::fault::Fault> {
    Model::load_part(&folder(name), dtype, &ModelPart { rounding: Rounding::Nearest, ..ModelPart::whole() })
}
