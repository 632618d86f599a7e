//! Configurations of Gemma 4 and Qwen4, whose layers differ in more than their window.

use rlhf_checkpoint::kv_heads::KvHeads;
use rlhf_checkpoint::layers::{Layer, Param};
use rlhf_checkpoint::shard::ModelShard;
use rlhf_checkpoint::{Config, Error};
use serde_json::{Value, json};

fn config(model_type: &str, mut entries: Value) -> Result<Config, Error> {
    entries["model_type"] = model_type.into();
    Config::from_json(&entries)
}

#[test]
fn gemma4_reads_the_heads_of_full_attention_in_both_spellings() -> Result<(), Error> {
    let published = json!({ "num_hidden_layers": 6, "attention_k_eq_v": true, "num_global_key_value_heads": 2 });
    let saved =
        json!({ "num_hidden_layers": 6, "per_layer_config": { "05": { "head_dim": 512, "num_key_value_heads": 2 } } });
    for entries in [published, saved] {
        let config = config("gemma4_text", entries)?;
        assert_eq!(
            [4, 5].map(|layer| config.kv_heads_of(layer)),
            [KvHeads { count: 4, dim: 256 }, KvHeads { count: 2, dim: 512 }]
        );
    }
    Ok(())
}

#[test]
fn distinct_layers_add_up_to_all_layers() -> Result<(), Error> {
    let elements = |layer: &Layer| layer.params.iter().map(Param::elements).sum::<u64>();
    for config in [
        config("gemma4_text", json!({ "num_kv_shared_layers": 10, "use_double_wide_mlp": true }))?,
        config("qwen4_moe_text", json!({ "ple_layer_ids": [2, 7], "eos_token_id": 1 }))?,
    ] {
        let all = (0..config.layers).map(|index| elements(&Layer::of(&config, &ModelShard::WHOLE, index)));
        let distinct = Layer::distinct(&config).into_iter().map(|(layer, count)| elements(&layer) * count as u64);
        assert_eq!(distinct.sum::<u64>(), all.sum::<u64>());
    }
    Ok(())
}

#[test]
fn ngrams_stop_at_the_end_token_of_the_decoder() -> Result<(), Error> {
    let text = json!({ "ple_layer_ids": [2], "eos_token_id": [7, 8] });
    let tables = config("qwen4_moe", json!({ "eos_token_id": 8, "text_config": text }))?.frozen_tables();
    let rows = |recent: &[u32]| Vec::from_iter(tables[0].hash.as_ref().expect("a hash").rows(recent));

    assert_eq!(rows(&[5, 7, 9]), rows(&[5]));
    assert_ne!(rows(&[5, 8, 9]), rows(&[5]));
    assert_ne!(rows(&[7, 9]), rows(&[7]));
    Ok(())
}

#[test]
fn config_names_what_it_cannot_compute() {
    for (model_type, entries, expected) in [
        ("gemma4_text", json!({ "enable_moe_block": true }), "Gemma 4's MoE is not supported"),
        ("gemma4_text", json!({ "use_bidirectional_attention": "all" }), "`use_bidirectional_attention` is \"all\""),
        ("gemma4_text", json!({ "num_kv_shared_layers": 27 }), "leaves layer 5 no earlier layer"),
        ("gemma4_text", json!({ "per_layer_config": { "3": { "head_dim": 64 } } }), "a shape of its own for layer 3"),
        ("gemma4_text", json!({ "per_layer_config": { "5": { "rms_norm_eps": 1 } } }), "rms_norm_eps"),
        ("gemma4_text", json!({ "vocab_size": 300_000 }), "`vocab_size_per_layer_input` is 262144"),
        ("qwen4_text", json!({ "indexer_budget": 10 }), "`indexer_budget` is 10"),
        ("qwen4_text", json!({ "indexer_head_dim": 64 }), "RoPE rotates 256"),
        ("qwen4_moe_text", json!({ "ple_layer_ids": [0] }), "`ple_layer_ids` has 0"),
        ("qwen4_moe_text", json!({ "ple_layer_ids": [2] }), "need a token in `eos_token_id`"),
        ("qwen4_moe_text", json!({ "ple_layer_ids": [2], "ngram_size": 1 }), "0 n-gram heads"),
    ] {
        let message = config(model_type, entries).expect_err(expected).message;
        assert!(message.contains(expected), "{message}");
    }
}
