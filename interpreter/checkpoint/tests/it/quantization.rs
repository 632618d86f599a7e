//! The `quantization_config`s that load, and the refusal of the others.

use rlhf_checkpoint::quantization::Quantization;
use rlhf_checkpoint::{Config, Error};
use serde_json::{Value, json};

fn compressed(weights: Value) -> Value {
    json!({
        "quant_method": "compressed-tensors",
        "config_groups": { "group_0": { "targets": ["Linear"], "weights": weights } },
        "sparsity_config": {},
        "transform_config": {},
    })
}

/// A plain checkpoint's `config.json`, and a composite one's with the key outside and inside `text_config`.
fn configs(quantization: &Value) -> [Value; 3] {
    [
        json!({ "model_type": "llama", "quantization_config": quantization }),
        json!({ "model_type": "gemma3", "text_config": {}, "quantization_config": quantization }),
        json!({ "model_type": "gemma3", "text_config": { "quantization_config": quantization } }),
    ]
}

#[test]
fn quantization_reads_fp8_and_mxfp4_with_their_block_size() -> Result<(), Error> {
    let fp8 = |block| Some(Quantization::Fp8 { block });
    let cases = [
        (Value::Null, None),
        (json!({ "quant_method": "mxfp4" }), Some(Quantization::Mxfp4)),
        (json!({ "quant_method": "fp8", "weight_block_size": null }), fp8([128, 128])),
        (json!({ "quant_method": "fp8", "fmt": "e4m3", "weight_block_size": [64, 32] }), fp8([64, 32])),
        (
            compressed(json!({ "type": "float", "num_bits": 8, "strategy": "block", "block_structure": [64, 64] })),
            fp8([64, 64]),
        ),
        (compressed(json!({ "type": "float", "num_bits": 8, "strategy": "group", "group_size": 32 })), fp8([1, 32])),
    ];

    for (quantization, expected) in cases {
        for config in configs(&quantization) {
            Config::from_json(&config)?;
            assert_eq!(Quantization::from_json(&config)?, expected, "{config}");
        }
    }
    Ok(())
}

#[test]
fn quantization_rejects_other_formats_by_name() {
    let float8 = |key: &str, value: Value| {
        let mut config = compressed(json!({ "type": "float", "num_bits": 8 }));
        config[key] = value;
        config
    };
    let group = |size| json!({ "weights": { "type": "float", "block_structure": [size, size] } });
    let cases = [
        (json!({ "quant_method": "awq" }), "`quant_method` `awq`"),
        (json!({ "quant_method": "bitsandbytes" }), "bitsandbytes in int8"),
        (json!({ "quant_method": "bitsandbytes", "load_in_4bit": true }), "bitsandbytes in fp4"),
        (json!({ "load_in_4bit": true }), "a format without `quant_method`"),
        (json!({ "quant_method": "fp8", "fmt": "e5m2" }), "`fmt` \"e5m2\""),
        (json!({ "quant_method": "fp8", "expert_dtype": "fp4" }), "`expert_dtype` \"fp4\""),
        (compressed(json!({ "type": "int", "num_bits": 4 })), "compressed-tensors in int4"),
        (compressed(json!({ "type": "float", "num_bits": 4 })), "compressed-tensors in float4"),
        (compressed(json!({ "type": "float", "symmetric": false })), "`symmetric` false"),
        (float8("transform_config", json!({ "config_groups": {} })), "`transform_config`"),
        (float8("sparsity_config", json!({ "format": "sparse-24-bitmask" })), "`format` \"sparse-24-bitmask\""),
        (float8("config_groups", json!({ "a": group(64), "b": group(128) })), "more than one block size"),
    ];

    for (quantization, what) in cases {
        for config in configs(&quantization) {
            let error = Config::from_json(&config).expect_err(what);
            assert_eq!(error.message, format!("`quantization_config`: {what} is not supported"));
            assert!(error.help.is_some_and(|help| help.contains("bf16")));
        }
    }
}

#[test]
fn quantization_rejects_an_invalid_block_size() {
    for block in [json!([0, 128]), json!([128]), json!("128x128")] {
        let [config, ..] = configs(&json!({ "quant_method": "fp8", "weight_block_size": block }));
        assert_eq!(
            Config::from_json(&config).expect_err("no block size").message,
            format!("`quantization_config`: `weight_block_size` should be two positive numbers; it is {block}")
        );
    }
}
