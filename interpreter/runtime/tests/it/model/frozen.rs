//! The parts of Gemma 4 and Qwen4 that training leaves unchanged: tables, indexers and the layers' scalars.

use std::collections::BTreeMap;
use std::fs;

use rlhf_runtime::model::{AdamW, Dtype, HeadKind, LivePass, Model, WeightInit};
use tch::Tensor;
use tempfile::TempDir;

use super::{Outcome, fixture, folder, max_difference};

type Tensors = BTreeMap<String, Tensor>;

const TABLE: &str = "model.layers.2.ple.ple_embedding";

/// A copy of a fixture with changed tensors.
fn edited(name: &str, edit: impl FnOnce(&mut Tensors)) -> Result<TempDir, Box<dyn std::error::Error>> {
    let mut tensors = Tensors::from_iter(Tensor::read_safetensors(folder(name).join("model.safetensors"))?);
    edit(&mut tensors);

    let dir = tempfile::tempdir()?;
    Tensor::write_safetensors(&Vec::from_iter(tensors), dir.path().join("model.safetensors"))?;
    fs::copy(folder(name).join("config.json"), dir.path().join("config.json"))?;
    Ok(dir)
}

/// The largest difference from transformers' logits of the unchanged fixture.
fn logit_error(name: &str, edit: impl FnOnce(&mut Tensors)) -> Result<f64, Box<dyn std::error::Error>> {
    let case = fixture(name)?;
    let model = Model::load(edited(name, edit)?.path(), Dtype::F32)?;
    Ok(max_difference(&model.forward_logits(&case.sequence), &case.expected["logits"]))
}

#[test]
fn weight_decay_spares_indexers_and_layer_scalars() -> Outcome {
    for (name, dtype) in [("gemma4", Dtype::Bf16), ("qwen4", Dtype::F32)] {
        let case = fixture(name)?;
        let mut model = Model::load(&folder(name), dtype)?;
        let before = model.flat().copy();
        let mut optimizer = AdamW::new(&model, (0.9, 0.99), 1e-8, 0.5);
        LivePass::forward(&model, &case.rows, 1.0, false).backward(&mut model, &case.expected["weight"], None);
        optimizer.step(&mut model, 0.1, None);

        for parameter in &model.layout().parameters {
            let is_frozen = parameter.name.contains("indexer") || parameter.name.ends_with("layer_scalar");
            assert_eq!(
                parameter.stored(model.flat()).equal(&parameter.stored(&before)),
                is_frozen,
                "{}",
                parameter.name
            );
        }
    }
    Ok(())
}

#[test]
fn ngram_hash_follows_from_the_configuration_unless_it_is_stored() -> Outcome {
    let without_hash = logit_error("qwen4-moe", |tensors| tensors.retain(|_, tensor| tensor.is_floating_point()))?;
    assert!(without_hash < 1e-4, "{without_hash}");

    let other_hash = logit_error("qwen4-moe", |tensors| {
        tensors.insert(format!("{TABLE}.layer_multipliers"), Tensor::from_slice(&[3i64, 5, 7]));
    })?;
    assert!(other_hash > 1e-2, "{other_hash}");
    Ok(())
}

#[test]
fn load_names_the_broken_part_of_a_table() -> Outcome {
    let shard = format!("{TABLE}.ngram_embedding.shard_1.weight");
    let missing = edited("qwen4-moe", |tensors| drop(tensors.remove(&shard)))?;
    let outside = edited("qwen4-moe", |tensors| {
        tensors.insert(format!("{TABLE}.ngram_heads_offsets"), Tensor::from_slice(&[0i64, 0, 0, 250]));
    })?;

    for (dir, expected) in [(missing, format!("has no tensor `{shard}`")), (outside, "outside its 256 rows".into())] {
        let message = Model::load(dir.path(), Dtype::F32).err().ok_or("it loads")?.to_string();
        assert!(message.contains(&expected), "{message}");
    }
    Ok(())
}

#[test]
fn load_accepts_keys_of_layers_that_share_them() -> Outcome {
    let error = logit_error("gemma4", |tensors| {
        let keys = tensors["model.layers.0.self_attn.k_proj.weight"].copy();
        tensors.insert("model.layers.4.self_attn.k_proj.weight".into(), keys);
    })?;
    assert!(error < 1e-4, "{error}");
    Ok(())
}

#[test]
fn random_tables_are_saved_as_they_were_read() -> Outcome {
    for name in ["gemma4", "qwen4-moe"] {
        let model = Model::draw(&folder(name), HeadKind::Language, Dtype::F32, &WeightInit { seed: 1, model: name })?;
        let dir = edited(name, |_| ())?;
        model.save(dir.path())?;

        let tokens = [5, 9, 2, 31, 7, 7, 40];
        assert!(Model::load(dir.path(), Dtype::F32)?.forward_logits(&tokens).equal(&model.forward_logits(&tokens)));
    }
    Ok(())
}

/// Otherwise the comparisons with transformers would pass with dense attention, or without the end of a document.
#[test]
fn qwen4_fixtures_depend_on_the_indexer_and_the_end_token() -> Outcome {
    for (name, key, value) in
        [("qwen4", "indexer_budget", 96), ("qwen4-moe", "indexer_budget", 96), ("qwen4-moe", "eos_token_id", 3)]
    {
        let case = fixture(name)?;
        let dir = edited(name, |_| ())?;
        let mut config: serde_json::Value = serde_json::from_slice(&fs::read(dir.path().join("config.json"))?)?;
        config[key] = value.into();
        fs::write(dir.path().join("config.json"), config.to_string())?;

        let logits = Model::load(dir.path(), Dtype::F32)?.forward_logits(&case.sequence);
        assert!(max_difference(&logits, &case.expected["logits"]) > 1e-2, "{name}: {key}");
    }
    Ok(())
}
