//! Defaults of `config.json` against transformers' configuration classes, as recorded by
//! `tests/reference/config_defaults.py`.

use rlhf_checkpoint::config::Config;
use rlhf_checkpoint::{Activation, Error};
use serde_json::{Value, json};

const CASES: &str = include_str!("../defaults.json");

fn activation(config: &Config) -> &'static str {
    match config.gate.activation() {
        Activation::Silu => "silu",
        Activation::Gelu => "gelu",
        Activation::GeluTanh => "gelu_pytorch_tanh",
    }
}

/// A parsed configuration's values, in the fixture's format.
fn values(config: &Config) -> Value {
    let rope = |layer| {
        let rope = &config.ropes()[config.rope_of(layer)?];
        Some(json!([rope.theta, rope.width]))
    };
    let experts = config
        .routing
        .as_ref()
        .map(|routing| json!({ "experts": routing.experts, "chosen": routing.top_k, "width": routing.width }));
    json!({
        "vocab": config.vocab,
        "hidden": config.hidden,
        "intermediate": config.intermediate,
        "layers": config.layers,
        "heads": config.heads,
        "kv_heads": config.kv_heads,
        "head_dim": config.head_dim,
        "eps": config.norm.eps,
        "activation": activation(config),
        "windows": config.windows,
        "attention_cap": config.attention_cap,
        "logit_cap": config.logit_cap,
        "tied": config.tied,
        "init_range": config.init_range,
        "ropes": (0..config.layers).map(rope).collect::<Vec<_>>(),
        "positions": config.positions,
        "biases": [config.qkv_bias, config.o_bias, config.mlp_bias],
        "experts": experts,
    })
}

/// Adapts transformers' values to the format of `values`.
fn expected(theirs: &Value) -> Value {
    let mut values = theirs.clone();
    let entries = values.as_object_mut().expect("values by name");
    entries.remove("query_scalar");
    if theirs["activation"] == "gelu_new" {
        entries["activation"] = "gelu_pytorch_tanh".into();
    }
    values
}

/// Converts numbers to f64, so that 1 equals 1.0.
fn as_floats(value: &Value) -> Value {
    match value {
        Value::Number(n) => json!(n.as_f64()),
        Value::Array(list) => list.iter().map(as_floats).collect(),
        Value::Object(entries) => entries.iter().map(|(k, v)| (k.clone(), as_floats(v))).collect(),
        other => other.clone(),
    }
}

#[test]
fn config_defaults_match_transformers() -> Result<(), Error> {
    let cases: Vec<Value> = serde_json::from_str(CASES).expect("the script writes JSON");
    for family in rlhf_checkpoint::families::FAMILIES {
        let name = family.model_type;
        assert!(
            cases.iter().any(|case| case["config"]["model_type"] == name),
            "{name} needs an entry in tests/reference/config_defaults.py"
        );
    }

    for case in &cases {
        let config = Config::from_json(&case["config"])?;
        let ours = values(&config);
        let theirs = expected(&case["values"]);
        for (key, value) in theirs.as_object().into_iter().flatten() {
            assert_eq!(as_floats(&ours[key]), as_floats(value), "`{key}` of {}", case["config"]);
        }
        if let Some(scalar) = case["values"]["query_scalar"].as_f64() {
            assert_eq!(config.query_scale, 1.0 / scalar.sqrt());
        }
    }
    Ok(())
}

#[test]
fn config_errors_name_the_key_and_its_value() {
    let cases = [
        (json!({ "num_hidden_layers": -2 }), "`num_hidden_layers` should be a positive number; it is -2"),
        (json!({ "num_attention_heads": "8" }), "`num_attention_heads` should be a positive number; it is \"8\""),
        (json!({ "vocab_size": 0 }), "`vocab_size` should be a positive number; it is 0"),
        (json!({ "hidden_size": 4096.5 }), "`hidden_size` should be a positive number; it is 4096.5"),
        (json!({ "rms_norm_eps": "1e-5" }), "`rms_norm_eps` should be a number; it is \"1e-5\""),
        (json!({ "tie_word_embeddings": "yes" }), "`tie_word_embeddings` should be true or false; it is \"yes\""),
        (json!({ "rope_theta": -1.0 }), "`rope_theta` should be a positive number; it is -1.0"),
        (json!({ "rope_scaling": "linear" }), "`rope_scaling` should be an object; it is \"linear\""),
        (
            json!({ "hidden_size": 100, "num_attention_heads": 8 }),
            "`hidden_size` is 100, which is not divisible by 8 heads (`num_attention_heads`)",
        ),
        (json!({ "num_key_value_heads": 5 }), "32 attention heads are not a multiple of 5 key-value heads"),
        (
            json!({ "model_type": "smollm3", "no_rope_layers": [1, 0] }),
            "`no_rope_layers` should have a 0 or 1 for each of 36 layers; it is [1,0]",
        ),
        (
            json!({ "model_type": "mistral3", "text_config": { "model_type": "mamba" } }),
            "`text_config`: `model_type` `mamba` is not supported",
        ),
        (
            json!({ "model_type": "gemma3", "text_config": {}, "quantization_config": {} }),
            "`quantization_config`: a format without `quant_method` is not supported",
        ),
        (
            json!({ "model_type": "granitemoehybrid", "layer_types": ["attention", "mamba"] }),
            "`layer_types`: \"mamba\" is not supported",
        ),
        (
            json!({ "model_type": "granitemoehybrid", "layer_types": ["attention"], "num_local_experts": 64 }),
            "`num_local_experts` is 64; Granite's experts are not supported",
        ),
        (
            json!({ "model_type": "deepseek_v3", "scoring_func": "softmax" }),
            "`scoring_func` is \"softmax\", which is not supported",
        ),
        (
            json!({ "model_type": "granite", "residual_multiplier": 0 }),
            "`residual_multiplier` should be a positive number; it is 0",
        ),
        (
            json!({ "num_hidden_layers": 1u64 << 30 }),
            "`num_hidden_layers` is 1073741824; no model has more than 1048576",
        ),
    ];

    for (given, message) in cases {
        let mut config = given;
        if config["model_type"].is_null() {
            config["model_type"] = "llama".into();
        }
        let refused = Config::from_json(&config).map_err(|error| error.message);
        assert_eq!(refused.err().as_deref(), Some(message));
    }
}

#[test]
fn latent_attention_keeps_its_yarn_temperature_with_empty_rope_scaling() -> Result<(), Error> {
    let config = Config::from_json(&json!({
        "model_type": "deepseek_v3",
        "rope_scaling": {},
        "rope_parameters": { "rope_type": "yarn", "factor": 40, "mscale": 1, "mscale_all_dim": 1 },
    }))?;
    let expected = (0.1 * 40f64.ln() + 1.0).powi(2) / 192f64.sqrt();
    assert!((config.query_scale - expected).abs() < 1e-12);
    Ok(())
}
