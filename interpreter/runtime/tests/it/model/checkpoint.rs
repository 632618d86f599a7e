//! Checkpoints: errors name the faulty field or tensor, and saving replaces a file atomically.

use std::fs;
use std::path::Path;

use rlhf_plan::shape::ModelShape;
use rlhf_runtime::model::{Checkpoint, Config, Dtype, Model, ModelPart, parameter_count};
use tch::{Kind, Tensor};

use super::{FIXTURES, Outcome, fixture, folder, max_difference};

/// A copy of a fixture to break.
pub(super) fn copied(name: &str) -> Result<tempfile::TempDir, std::io::Error> {
    let dir = tempfile::tempdir()?;
    for entry in fs::read_dir(folder(name))? {
        let entry = entry?;
        fs::copy(entry.path(), dir.path().join(entry.file_name()))?;
    }
    Ok(dir)
}

/// The message and the help with which loading fails.
pub(super) fn load_error(dir: &Path) -> Result<String, String> {
    match Model::load(dir, Dtype::F32) {
        Ok(_) => Err(format!("{} should not load", dir.display())),
        Err(fault) => {
            let help = fault.diagnostic.help.clone().unwrap_or_default();
            Ok(format!("{fault} [{help}]").replace(&format!("{}", dir.display()), "DIR"))
        }
    }
}

/// Replaces text in config.json.
pub(super) fn edit_config(dir: &Path, from: &str, to: &str) -> std::io::Result<()> {
    let path = dir.join("config.json");
    let text = fs::read_to_string(&path)?;
    assert!(text.contains(from), "{from}");
    fs::write(path, text.replace(from, to))
}

/// Rewrites the weights after a change.
pub(super) fn edit_weights(dir: &Path, change: impl Fn(&mut Vec<(String, Tensor)>)) -> Outcome {
    let path = dir.join("model.safetensors");
    let mut tensors = Tensor::read_safetensors(&path)?;
    change(&mut tensors);
    Ok(Tensor::write_safetensors(&tensors, path)?)
}

#[test]
fn load_rejects_a_directory_without_a_checkpoint() -> Outcome {
    assert_eq!(load_error(Path::new("no/such/place"))?, "no checkpoint directory `DIR` []");

    let dir = tempfile::tempdir()?;
    let message = load_error(dir.path())?;
    assert!(message.starts_with("cannot read `DIR/config.json`: No such file"), "{message}");

    fs::copy(folder("qwen2").join("config.json"), dir.path().join("config.json"))?;
    let message = load_error(dir.path())?;
    assert!(message.starts_with("no weights in `DIR` [expected model.safetensors"), "{message}");
    Ok(())
}

#[test]
fn load_names_invalid_config_fields() -> Outcome {
    let cases = [
        (
            "LlamaForCausalLM",
            "MambaForCausalLM",
            "`DIR/config.json`: architecture `MambaForCausalLM` is not supported [supported: DeepseekV3, GPT2, GPTNeoX, Gemma, ",
        ),
        (
            "\"silu\"",
            "\"relu\"",
            "`DIR/config.json`: `hidden_act`: activation `relu` is not supported [supported: silu, gelu, gelu_new, gelu_pytorch_tanh]",
        ),
        (
            "\"hidden_size\": 24",
            "\"hidden_size\": \"wide\"",
            "`DIR/config.json`: `hidden_size` should be a positive number; it is \"wide\" []",
        ),
        (
            "\"vocab_size\"",
            "\"vocabulary\"",
            "tensor `model.embed_tokens.weight` in `DIR/model.safetensors` has shape [48, 24]; config.json implies [32000, 24] [a size that config.json leaves out is its family's default]",
        ),
        (
            "\"num_key_value_heads\": 2",
            "\"num_key_value_heads\": 3",
            "`DIR/config.json`: 4 attention heads are not a multiple of 3 key-value heads []",
        ),
        (
            "\"default\"",
            "\"spiral\"",
            "`DIR/config.json`: rotary scaling `spiral` is not supported [supported: default, linear, dynamic, llama3, yarn, longrope]",
        ),
    ];

    for (from, to, expected) in cases {
        let dir = copied("llama-tied-gqa")?;
        edit_config(dir.path(), from, to)?;
        let message = load_error(dir.path())?;
        assert!(message.starts_with(expected), "{message}");
    }
    Ok(())
}

#[test]
fn load_names_unsupported_options_and_their_values() -> Outcome {
    let cases = [
        (
            "gpt2",
            "\"scale_attn_by_inverse_layer_idx\": false",
            "\"scale_attn_by_inverse_layer_idx\": true",
            "`scale_attn_by_inverse_layer_idx` is true, which is not supported",
        ),
        (
            "mistral",
            "\"sliding_window\": 64",
            "\"sliding_window\": 64, \"attention_bias\": true",
            "`attention_bias` is true, which is not supported",
        ),
        (
            "mistral",
            "\"sliding_window\": 64",
            "\"sliding_window\": \"wide\"",
            "`sliding_window` should be a positive number; it is \"wide\"",
        ),
        (
            "qwen2",
            "\"use_cache\"",
            "\"quantization_config\": {\"quant_method\": \"gptq\", \"bits\": 4}, \"use_cache\"",
            "`quantization_config`: `quant_method` `gptq` is not supported",
        ),
        (
            "gemma2",
            "\"full_attention\"",
            "\"chunked_attention\"",
            "`layer_types`: \"chunked_attention\" is not supported",
        ),
        (
            "gemma2",
            "\"attn_logit_softcapping\": 2.0",
            "\"attn_logit_softcapping\": -2.0",
            "`attn_logit_softcapping` should be a positive number; it is -2.0",
        ),
        (
            "llama-linear",
            "\"rope_theta\"",
            "\"partial_rotary_factor\": 0.5, \"rope_theta\"",
            "`partial_rotary_factor` is 0.5; LlamaForCausalLM rotates whole heads",
        ),
        ("llama-linear", "\"factor\": 3.0", "\"factor\": null", "rotary scaling `linear` needs a number `factor`"),
        ("phi3-longrope", "1.3", "1.3, 1.4", "rotary scaling `longrope` needs 1 numbers in `short_factor`; it has 2"),
        (
            "mixtral",
            "\"num_experts_per_tok\": 2",
            "\"num_experts_per_tok\": 9",
            "`num_experts_per_tok` is 9; a layer has 4 experts",
        ),
    ];

    for (name, from, to, expected) in cases {
        let dir = copied(name)?;
        edit_config(dir.path(), from, to)?;
        let message = load_error(dir.path())?;
        let detail = message.strip_prefix("`DIR/config.json`: ");
        let detail = detail.ok_or("config.json is named")?;
        assert!(detail.starts_with(expected), "{detail}");
    }
    Ok(())
}

#[test]
fn load_accepts_unprefixed_names_and_legacy_mask_buffers() -> Outcome {
    let dir = copied("gpt2")?;
    edit_weights(dir.path(), |tensors| {
        for (name, _) in tensors.iter_mut() {
            *name = name.replace("transformer.", "");
        }
        let mask = Tensor::ones([1, 1, 4, 4], tch::kind::FLOAT_CPU);
        tensors.push(("h.0.attn.bias".into(), mask));
    })?;

    let bare = Model::load(dir.path(), Dtype::F32)?;
    let full = Model::load(&folder("gpt2"), Dtype::F32)?;
    assert_eq!(max_difference(bare.flat(), full.flat()), 0.0);
    Ok(())
}

#[test]
fn config_limits_positions_to_constant_rope_frequencies() -> Outcome {
    assert_eq!(Config::load(&folder("llama-dynamic"))?.positions, 128);
    assert_eq!(Config::load(&folder("phi3-longrope"))?.positions, 64);
    assert_eq!(Config::load(&folder("mistral-window"))?.positions, 128);
    Ok(())
}

#[test]
fn load_names_missing_extra_and_mismatched_tensors() -> Outcome {
    let dir = copied("llama-tied-gqa")?;
    edit_weights(dir.path(), |tensors| tensors.retain(|(name, _)| name != "model.norm.weight"))?;
    assert_eq!(
        load_error(dir.path())?,
        "`DIR` has no tensor `model.norm.weight` [copy or download the checkpoint again, or save it again in full]"
    );

    let dir = copied("llama-tied-gqa")?;
    let extra = Tensor::zeros([2], tch::kind::FLOAT_CPU);
    edit_weights(dir.path(), |tensors| tensors.push(("model.extra.weight".into(), extra.copy())))?;
    assert_eq!(
        load_error(dir.path())?,
        "`DIR` holds a tensor `model.extra.weight` that LlamaForCausalLM does not have []"
    );

    let dir = copied("llama-tied-gqa")?;
    edit_config(dir.path(), "\"intermediate_size\": 40", "\"intermediate_size\": 41")?;
    assert_eq!(
        load_error(dir.path())?,
        "tensor `model.layers.0.mlp.gate_proj.weight` in `DIR/model.safetensors` has shape [40, 24]; config.json implies [41, 24] [a size that config.json leaves out is its family's default]"
    );

    let dir = copied("llama-tied-gqa")?;
    edit_weights(dir.path(), |tensors| tensors[3].1 = tensors[3].1.to_kind(Kind::Int))?;
    let message = load_error(dir.path())?;
    assert!(message.ends_with("is stored as I32 [supported: F32, BF16, F16, F64]"), "{message}");

    let dir = copied("llama-tied-gqa")?;
    edit_config(dir.path(), "\"tie_word_embeddings\": true", "\"tie_word_embeddings\": false")?;
    let message = load_error(dir.path())?;
    assert!(message.starts_with("`DIR` has no tensor `lm_head.weight` [`tie_word"), "{message}");
    Ok(())
}

#[test]
fn load_rejects_truncated_missing_and_foreign_files() -> Outcome {
    for keep in [3, 100, 30_000] {
        let dir = copied("llama-tied-gqa")?;
        let path = dir.path().join("model.safetensors");
        fs::OpenOptions::new().write(true).open(&path)?.set_len(keep)?;
        let message = load_error(dir.path())?;
        assert!(message.starts_with("`DIR/model.safetensors` is truncated: "), "{message}");
    }

    // A download that was resumed wrongly has some bytes twice.
    let dir = copied("llama-tied-gqa")?;
    let path = dir.path().join("model.safetensors");
    let whole = fs::read(&path)?;
    fs::write(&path, [&whole[..30_000], &whole[29_000..]].concat())?;
    let message = load_error(dir.path())?;
    assert!(message.starts_with("`DIR/model.safetensors` is damaged: "), "{message}");

    let dir = copied("llama3-scaled-sharded")?;
    fs::remove_file(dir.path().join("model-00002-of-00003.safetensors"))?;
    assert_eq!(
        load_error(dir.path())?,
        "`DIR/model.safetensors.index.json` names `model-00002-of-00003.safetensors`, which is missing [copy or download the file as well]"
    );

    let dir = copied("llama-tied-gqa")?;
    fs::write(dir.path().join("model.safetensors"), [b"\x10\0\0\0\0\0\0\0".as_slice(), &[b'x'; 64]].concat())?;
    let message = load_error(dir.path())?;
    assert!(message.starts_with("`DIR/model.safetensors` is not a safetensors file"), "{message}");

    for (text, expected) in [
        ("version https://git-lfs.github.com/spec/v1\noid sha256:0\nsize 9\n", "is a Git LFS pointer [`git lfs pull`"),
        ("<!DOCTYPE html><html></html>", "is a web page, not weights"),
    ] {
        fs::write(dir.path().join("model.safetensors"), text)?;
        let message = load_error(dir.path())?;
        assert!(message.contains(expected), "{message}");
    }
    Ok(())
}

/// Checks that `dir` loads with the weights of the fixture `name`.
fn assert_same_weights(dir: &Path, name: &str) -> Outcome {
    let read = Model::load(dir, Dtype::F32)?;
    let whole = Model::load(&folder(name), Dtype::F32)?;
    assert_eq!(max_difference(read.flat(), whole.flat()), 0.0);
    Ok(())
}

#[test]
fn load_strips_wrapper_prefixes_from_tensor_names() -> Outcome {
    type Rename = fn(&str) -> String;
    let cases: [Rename; 4] = [
        |name| format!("_orig_mod.{name}"),
        |name| format!("module.{name}"),
        |name| name.replace("layers.0.", "layers.0._fsdp_wrapped_module."),
        |name| format!("model.{name}"),
    ];

    for rename in cases {
        let dir = copied("llama-untied-biases")?;
        edit_weights(dir.path(), |tensors| {
            tensors.iter_mut().for_each(|(name, _)| *name = rename(name));
            // TRL's value head is no part of the language model.
            let head = Tensor::zeros([1, 24], tch::kind::FLOAT_CPU);
            tensors.push(("v_head.summary.weight".into(), head));
        })?;
        assert_same_weights(dir.path(), "llama-untied-biases")?;
    }
    Ok(())
}

#[test]
fn load_accepts_a_duplicate_tensor_only_if_equal() -> Outcome {
    let twice = |change: f64| -> Result<tempfile::TempDir, Box<dyn std::error::Error>> {
        let dir = copied("llama-untied-biases")?;
        edit_weights(dir.path(), |tensors| {
            let embed = tensors.iter().find(|(n, _)| n == "model.embed_tokens.weight");
            let copy = embed.map(|(_, t)| t + change).expect("an embedding");
            tensors.push(("embed_tokens.weight".into(), copy));
        })?;
        Ok(dir)
    };
    assert_same_weights(twice(0.0)?.path(), "llama-untied-biases")?;
    assert_eq!(
        load_error(twice(0.5)?.path())?,
        "`model.embed_tokens.weight` is stored twice with different values: as `embed_tokens.weight` in \
         `DIR/model.safetensors` and as `model.embed_tokens.weight` in `DIR/model.safetensors` [remove the one that is \
         out of date]"
    );

    // One tensor in two shards.
    let dir = copied("llama3-scaled-sharded")?;
    let [first, last] = [1, 3].map(|i| format!("model-0000{i}-of-00003.safetensors"));
    let first_shard = Tensor::read_safetensors(dir.path().join(&first))?;
    let mut last_shard = Tensor::read_safetensors(dir.path().join(&last))?;
    let (name, tensor) = first_shard.first().ok_or("a tensor")?;
    last_shard.push((name.clone(), tensor.copy()));
    Tensor::write_safetensors(&last_shard, dir.path().join(&last))?;
    assert_same_weights(dir.path(), "llama3-scaled-sharded")?;

    last_shard.last_mut().ok_or("a tensor")?.1 = tensor + 1.0;
    Tensor::write_safetensors(&last_shard, dir.path().join(&last))?;
    let message = load_error(dir.path())?;
    assert!(
        message.starts_with(&format!("`{name}` is stored twice"))
            && message.contains(&first)
            && message.contains(&last),
        "{message}"
    );
    Ok(())
}

#[test]
fn load_unties_a_stored_lm_head_that_differs() -> Outcome {
    let case = fixture("llama-tied-gqa")?;
    let tied = case.model.forward_logits(&case.sequence);
    let with_head = |factor: f64| -> Result<tempfile::TempDir, Box<dyn std::error::Error>> {
        let dir = copied("llama-tied-gqa")?;
        edit_weights(dir.path(), |tensors| {
            let embed = tensors.iter().find(|(n, _)| n == "model.embed_tokens.weight");
            let head = embed.map(|(_, t)| t * factor).expect("an embedding");
            tensors.push(("lm_head.weight".into(), head));
        })?;
        Ok(dir)
    };

    let same = with_head(1.0)?;
    let checkpoint = Checkpoint::open(same.path(), None)?;
    assert!(checkpoint.config.tied && checkpoint.remark().is_none());
    assert_same_weights(same.path(), "llama-tied-gqa")?;

    // Logits are linear in the head.
    let other = with_head(2.0)?;
    let checkpoint = Checkpoint::open(other.path(), None)?;
    let remark = checkpoint.remark().ok_or("a remark")?.to_string();
    assert!(remark.contains("its own `lm_head.weight`"), "{remark}");
    let model = checkpoint.language(Dtype::F32, &ModelPart::whole())?;
    assert!(!model.config.tied);
    assert!(max_difference(&model.forward_logits(&case.sequence), &(tied * 2.0)) < 1e-4);

    // A file may have the head alone, and then it is the embedding.
    let dir = copied("llama-tied-gqa")?;
    edit_weights(dir.path(), |tensors| {
        let embed = tensors.iter_mut().find(|(n, _)| n == "model.embed_tokens.weight");
        embed.expect("an embedding").0 = "lm_head.weight".into();
    })?;
    assert_same_weights(dir.path(), "llama-tied-gqa")
}

#[test]
fn save_and_load_round_trip() -> Outcome {
    for name in FIXTURES {
        for dtype in [Dtype::F32, Dtype::Bf16] {
            let model = Model::load(&folder(name), dtype)?;
            let dir = tempfile::tempdir()?;
            fs::copy(folder(name).join("config.json"), dir.path().join("config.json"))?;
            model.save(dir.path())?;

            let reloaded = Model::load(dir.path(), dtype)?;
            assert_eq!(max_difference(model.flat(), reloaded.flat()), 0.0);
            let stored = Tensor::read_safetensors(dir.path().join("model.safetensors"))?;
            assert!(stored.iter().all(|(_, t)| t.kind() == dtype.kind()));
            assert_eq!(stored.len(), model.layout().parameters.len());
            assert_eq!(fs::read_dir(dir.path())?.count(), 2, "nothing else is left behind");
        }
    }
    Ok(())
}

#[test]
fn failed_save_keeps_the_earlier_file() -> Outcome {
    let case = fixture("qwen2")?;
    // A directory in the file's place makes the rename fail after everything was written.
    let dir = tempfile::tempdir()?;
    let blocked = dir.path().join("model.safetensors");
    fs::create_dir_all(blocked.join("inside"))?;
    let fault = case.model.save(dir.path()).err().ok_or("the place is taken")?;
    assert!(fault.to_string().starts_with("cannot write `"), "{fault}");
    assert!(blocked.join("inside").is_dir());
    assert_eq!(fs::read_dir(dir.path())?.count(), 1, "nothing else is left behind");

    let fault = case.model.save(Path::new("/dev/null/x")).err().ok_or("not a directory")?;
    assert!(fault.to_string().starts_with("cannot write `/dev/null/x`"), "{fault}");
    Ok(())
}

#[cfg(target_os = "linux")]
#[test]
fn save_reports_a_full_disk_and_keeps_the_earlier_file() -> Outcome {
    // /dev/full answers every write as a full disk does.
    let case = fixture("qwen2")?;
    let dir = copied("qwen2")?;
    let before = fs::read(dir.path().join("model.safetensors"))?;
    let partial = format!(".model.safetensors.{}", std::process::id());
    std::os::unix::fs::symlink("/dev/full", dir.path().join(&partial))?;

    let fault = case.model.save(dir.path()).err().ok_or("the disk is full")?;
    assert!(fault.to_string().contains("No space left"), "{fault}");
    assert!(fault.diagnostic.help.is_some());
    assert_eq!(fs::read(dir.path().join("model.safetensors"))?, before);
    assert!(!dir.path().join(&partial).exists());
    Ok(())
}

#[test]
fn parameter_count_matches_the_loaded_model() -> Outcome {
    for name in FIXTURES {
        let config = Config::load(&folder(name))?;
        let model = Model::load(&folder(name), Dtype::F32)?;
        assert_eq!(parameter_count(&config), model.flat().numel() as u64);
    }
    Ok(())
}

#[test]
fn parameter_count_matches_the_planner() -> Outcome {
    for name in FIXTURES.iter().chain(super::FAMILIES) {
        let config = Config::load(&folder(name))?;
        let planned = ModelShape::of(&config)?.parameters();
        assert_eq!(planned, parameter_count(&config), "{name}");
    }
    Ok(())
}

#[test]
fn snapshot_is_independent_of_later_updates() -> Outcome {
    let case = fixture("qwen2")?;
    let frozen = case.model.snapshot();
    let before = frozen.forward_logits(&case.sequence);

    let mut flat = case.model.flat().shallow_clone();
    flat *= 1.5;
    assert_eq!(max_difference(&frozen.forward_logits(&case.sequence), &before), 0.0);
    assert!(max_difference(&case.model.forward_logits(&case.sequence), &before) > 1e-3);
    Ok(())
}
