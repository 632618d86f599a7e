//! LoRA: steps equal PyTorch's, the base is shared, and adapters are saved in PEFT's format.

use std::collections::HashMap;
use std::path::Path;

use rlhf_checkpoint::shard::ShardIndex;
use rlhf_runtime::fault::Fault;
use rlhf_runtime::model::{
    AdamW, AdapterBase, BaseFormat, Checkpoint, Dtype, LivePass, LoraConfig, Model, ModelPart, ModelShard, ScalarPass,
    ScalarValues, ValuedStates, WeightInit,
};
use tch::{Kind, Tensor};

use super::{Expected, Outcome, expected, folder, load_nearest, max_difference, relative_error};

/// The initialisation of `tests/reference/lora_steps.py`.
const INIT: WeightInit = WeightInit { seed: 3, model: "policy" };

fn lora(targets: &[&str]) -> LoraConfig {
    LoraConfig { rank: 4, alpha: 6.0, targets: targets.iter().map(|t| t.to_string()).collect(), tokens: vec![] }
}

fn language(dtype: Dtype) -> Result<Model, Box<dyn std::error::Error>> {
    with_lora(Model::load(&folder("llama-tied-gqa"), dtype)?)
}

fn with_lora(mut model: Model) -> Result<Model, Box<dyn std::error::Error>> {
    model.adapt(&model.config.clone(), &lora(&[]), &INIT)?;
    Ok(model)
}

fn classifier(dtype: Dtype) -> Result<Model, Box<dyn std::error::Error>> {
    let mut model = Model::load_scalar(&folder("llama-classifier"), dtype, &INIT)?;
    model.adapt(&model.config.clone(), &lora(&["q_proj", "mlp.down_proj"]), &INIT)?;
    Ok(model)
}

fn merged(model: &Model) -> Tensor {
    model.merged(model.dtype(), model.device())
}

fn adamw(model: &Model) -> AdamW {
    AdamW::new(model, (0.9, 0.95), 1e-4, 0.1)
}

/// Takes the reference's three steps, and returns the gradient norms.
fn language_steps(model: &mut Model) -> Result<Vec<f64>, Box<dyn std::error::Error>> {
    let Expected { rows, tensors, .. } = expected("llama-tied-gqa")?;
    let mut adamw = adamw(model);
    let step = |_| {
        LivePass::forward(model, &rows, 1.0, false).backward(model, &tensors["weight"], None);
        adamw.step(model, 1e-2, Some(1.0))
    };
    Ok((0..3).map(step).collect())
}

fn classifier_steps(model: &mut Model) -> Result<Vec<f64>, Box<dyn std::error::Error>> {
    let Expected { rows, tensors, .. } = expected("llama-classifier")?;
    let grads = ScalarValues {
        before: Tensor::zeros([0], (Kind::Float, tch::Device::Cpu)),
        after: tensors["weight_after"].shallow_clone(),
    };
    let mut adamw = adamw(model);
    let step = |_| {
        ScalarPass::forward(model, &rows, ValuedStates::After).backward(model, &grads);
        adamw.step(model, 1e-2, Some(1.0))
    };
    Ok((0..3).map(step).collect())
}

/// The tensors of the saved adapter.
fn saved(model: &Model) -> Result<HashMap<String, Tensor>, Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    model.adapters().ok_or("adapters")?.save(dir.path(), &AdapterBase::named("org/base"))?;
    let tensors = Tensor::read_safetensors(dir.path().join("adapter_model.safetensors"))?;
    Ok(tensors.into_iter().collect())
}

fn assert_matches_reference(name: &str, model: &Model, norms: &[f64]) -> Outcome {
    let path = folder(name).join("lora.safetensors");
    let mut theirs: HashMap<_, _> = Tensor::read_safetensors(path)?.into_iter().collect();
    let expected = Vec::<f64>::try_from(theirs.remove("norms").ok_or("norms")?)?;
    for (norm, expected) in norms.iter().zip(&expected) {
        assert!((norm / expected - 1.0).abs() < 1e-4, "{name}: {norms:?} {expected}");
    }

    let ours = saved(model)?;
    let sorted = |tensors: &HashMap<String, Tensor>| {
        let mut names: Vec<String> = tensors.keys().cloned().collect();
        names.sort();
        names
    };
    assert_eq!(sorted(&ours), sorted(&theirs));
    for (tensor, expected) in &theirs {
        let error = max_difference(&ours[tensor], expected);
        assert!(error < 2e-5, "{name}: {tensor} {error}");
    }
    Ok(())
}

#[test]
fn lora_steps_of_a_language_model_match_pytorch() -> Outcome {
    let mut model = language(Dtype::F32)?;
    let norms = language_steps(&mut model)?;
    assert_matches_reference("llama-tied-gqa", &model, &norms)
}

#[test]
fn lora_steps_of_a_classifier_with_a_full_head_match_pytorch() -> Outcome {
    let mut model = classifier(Dtype::F32)?;
    let norms = classifier_steps(&mut model)?;
    assert_matches_reference("llama-classifier", &model, &norms)
}

#[test]
fn lora_model_equals_its_base_before_training() -> Outcome {
    for dtype in [Dtype::F32, Dtype::Bf16] {
        let plain = Model::load(&folder("llama-tied-gqa"), dtype)?;
        assert!(merged(&language(dtype)?).equal(plain.flat()));
    }
    Ok(())
}

#[test]
fn lora_step_changes_only_the_targets() -> Outcome {
    for dtype in [Dtype::F32, Dtype::Bf16] {
        let plain = Model::load_scalar(&folder("llama-classifier"), dtype, &INIT)?;
        let mut model = classifier(dtype)?;
        let anchor = model.anchor(dtype);
        classifier_steps(&mut model)?;

        for parameter in &model.layout().parameters {
            let name = parameter.name.trim_end_matches(".weight");
            let is_target = ["q_proj", "mlp.down_proj", "score"].iter().any(|t| name.ends_with(t));
            let trained = parameter.slot.view(&merged(&model));
            let initial = parameter.slot.view(plain.flat());
            assert_eq!(!trained.equal(&initial), is_target, "{}", parameter.name);
        }
        assert!(anchor.flat().equal(plain.flat()));
    }
    Ok(())
}

#[test]
fn reference_copy_shares_the_lora_base_of_the_same_dtype() -> Outcome {
    let model = language(Dtype::F32)?;
    let anchor = model.anchor(Dtype::F32);
    assert_eq!(anchor.flat().data_ptr(), model.anchor(Dtype::F32).flat().data_ptr());
    assert_eq!(anchor.flat().data_ptr(), model.flat().data_ptr());

    let half = model.anchor(Dtype::Bf16);
    assert_eq!((half.dtype(), half.flat().kind()), (Dtype::Bf16, Kind::BFloat16));

    let plain = Model::load(&folder("llama-tied-gqa"), Dtype::F32)?;
    let copy = plain.anchor(Dtype::F32);
    assert_ne!(copy.flat().data_ptr(), plain.flat().data_ptr());
    Ok(())
}

#[test]
fn merged_weights_are_base_plus_adapters_rounded_once() -> Outcome {
    for (dtype, tolerance) in [(Dtype::F32, 1e-6), (Dtype::Bf16, 0.0)] {
        let mut model = with_lora(load_nearest("llama-tied-gqa", dtype)?)?;
        language_steps(&mut model)?;
        let adapter = saved(&model)?;
        let plain = load_nearest("llama-tied-gqa", dtype)?;

        let mut adapted = 0;
        for parameter in &model.layout().parameters {
            let base = parameter.slot.view(plain.flat());
            let module = parameter.name.trim_end_matches(".weight");
            let part = |p: &str| adapter.get(&format!("base_model.model.{module}.lora_{p}.weight"));
            let expected = match (part("A"), part("B")) {
                (Some(a), Some(b)) => {
                    adapted += 1;
                    let sum = base.to_kind(Kind::Float) + b.mm(a) * 1.5;
                    sum.to_kind(dtype.kind())
                }
                _ => base,
            };
            let error = max_difference(&parameter.slot.view(&merged(&model)), &expected);
            assert!(error <= tolerance, "{} {error}", parameter.name);
        }
        assert_eq!(adapted, 2 * 7);
    }
    Ok(())
}

#[test]
fn lora_allocates_gradients_only_for_adapters() -> Outcome {
    let mut model = language(Dtype::F32)?;
    language_steps(&mut model)?;
    let gradient = model.gradient().ok_or("a gradient")?;
    // The gradients of fused projections are padded.
    assert!(gradient.numel() < 2 * model.trained().numel());
    Ok(())
}

#[test]
fn expert_adapters_are_held_only_for_local_layers_and_experts() -> Outcome {
    let held = |shard, targets: &[&str]| -> Result<usize, Fault> {
        let mut model = Model::load_part(&folder("mixtral"), Dtype::F32, &ModelPart { shard, ..ModelPart::whole() })?;
        model.adapt(&model.config.clone(), &lora(targets), &INIT)?;
        Ok(model.trained().numel())
    };
    let half = ShardIndex { index: 1, count: 2 };
    let quarter = ModelShard { tp: half, pp: half, ep: 2, ..ModelShard::WHOLE };

    let experts = held(ModelShard::WHOLE, &["w1", "w2", "w3"])?;
    assert_eq!(held(quarter, &[])?, held(ModelShard::WHOLE, &[])? - experts + experts / 4);
    Ok(())
}

#[test]
fn lora_on_nf4_trains_like_its_dequantized_base() -> Outcome {
    for name in ["llama-tied-gqa", "gpt2", "gpt-neox", "phi3", "qwen3-moe", "qwen3-5-moe"] {
        let part = ModelPart { base: BaseFormat::Nf4, ..ModelPart::whole() };
        let mut quantized = Model::load_part(&folder(name), Dtype::F32, &part)?;
        let mut full = quantized.snapshot();
        let error = relative_error(full.flat(), Model::load(&folder(name), Dtype::F32)?.flat());
        assert!((0.01..0.1).contains(&error), "{name}: {error}");

        let Expected { rows, tensors, sequence, .. } = expected(name)?;
        for model in [&mut quantized, &mut full] {
            model.adapt(&model.config.clone(), &lora(&[]), &INIT)?;
            let mut adamw = adamw(model);
            for _ in 0..2 {
                LivePass::forward(model, &rows, 1.0, false).backward(model, &tensors["weight"], None);
                adamw.step(model, 1e-2, Some(1.0));
            }
        }

        assert!(quantized.trained().equal(full.trained()), "{name}");
        let logits = quantized.forward_logits(&sequence);
        let error = max_difference(&quantized.snapshot().forward_logits(&sequence), &logits);
        assert!(error < 2e-4, "{name}: {error}");
        assert!(max_difference(&quantized.anchor(Dtype::F32).forward_logits(&sequence), &logits) > 0.01, "{name}");
    }
    Ok(())
}

#[test]
fn lora_in_f32_on_a_base_kept_in_bf16_changes_no_bit() -> Outcome {
    for name in ["llama-tied-gqa", "gpt2", "qwen3-moe", "qwen3-5-moe"] {
        let dir = tempfile::tempdir()?;
        std::fs::copy(folder(name).join("config.json"), dir.path().join("config.json"))?;
        for dtype in [Dtype::F32, Dtype::Bf16] {
            Model::load(&folder(name), dtype)?.save(dir.path())?;
            assert_eq!(Checkpoint::open(dir.path(), None)?.is_bf16(), dtype == Dtype::Bf16, "{name}");
        }

        let Expected { rows, tensors, .. } = expected(name)?;
        let trained = |base| -> Result<Model, Box<dyn std::error::Error>> {
            let mut model =
                with_lora(Model::load_part(dir.path(), Dtype::F32, &ModelPart { base, ..ModelPart::whole() })?)?;
            let mut adamw = adamw(&model);
            for _ in 0..2 {
                LivePass::forward(&model, &rows, 1.0, false).backward(&mut model, &tensors["weight"], None);
                adamw.step(&mut model, 1e-2, Some(1.0));
            }
            Ok(model)
        };

        let compact = trained(BaseFormat::Bf16)?;
        let full = trained(BaseFormat::Full)?;
        assert!(compact.flat().numel() < full.flat().numel(), "{name}");
        assert!(merged(&compact).equal(&merged(&full)), "{name}");
    }
    Ok(())
}

#[test]
fn lora_on_bf16_trains_adapters_in_f32() -> Outcome {
    let mut full = language(Dtype::F32)?;
    let mut half = language(Dtype::Bf16)?;
    let norms = language_steps(&mut full)?;
    let half_norms = language_steps(&mut half)?;
    for (a, b) in norms.iter().zip(&half_norms) {
        assert!((a / b - 1.0).abs() < 0.1, "{norms:?} {half_norms:?}");
    }

    let full = saved(&full)?;
    let half = saved(&half)?;
    for (name, tensor) in &half {
        assert_eq!(tensor.kind(), Kind::Float);
        // Adam's first steps follow the gradient's sign, so single elements may diverge.
        let error = relative_error(tensor, &full[name]);
        assert!(error < 0.3, "{name} {error}");
    }
    Ok(())
}

#[test]
fn adapter_config_has_the_fields_that_peft_needs() -> Outcome {
    let dir = tempfile::tempdir()?;
    let read = |model: &Model| -> Result<serde_json::Value, Box<dyn std::error::Error>> {
        model.adapters().ok_or("adapters")?.save(dir.path(), &AdapterBase::named("org/base"))?;
        let text = std::fs::read_to_string(dir.path().join("adapter_config.json"))?;
        Ok(serde_json::from_str(&text)?)
    };

    let config = read(&language(Dtype::F32)?)?;
    assert_eq!(config["peft_type"], "LORA");
    assert_eq!(config["task_type"], "CAUSAL_LM");
    assert_eq!(config["base_model_name_or_path"], "org/base");
    assert_eq!((&config["r"], &config["lora_alpha"]), (&4.into(), &6.0.into()));
    assert_eq!(config["target_modules"].as_array().map(Vec::len), Some(7));

    let config = read(&classifier(Dtype::F32)?)?;
    assert_eq!(config["task_type"], "SEQ_CLS");
    assert_eq!(config["modules_to_save"], serde_json::json!(["score"]));
    assert_eq!(config["target_modules"], serde_json::json!(["down_proj", "q_proj"]));
    Ok(())
}

#[test]
fn lora_on_embeddings_changes_the_chosen_rows_and_survives_saving() -> Outcome {
    let with_tokens = LoraConfig { tokens: vec![3, 7], ..lora(&["q_proj"]) };
    for config in [with_tokens, lora(&["q_proj", "lm_head"])] {
        let base = folder("llama-tied-gqa");
        let mut model = Model::load(&base, Dtype::F32)?;
        model.adapt(&model.config.clone(), &config, &INIT)?;
        language_steps(&mut model)?;

        let plain = model.snapshot();
        let changed = plain.weights.embed.ne_tensor(&model.weights.embed).any_dim(1, false).nonzero().view(-1);
        let wanted = if config.tokens.is_empty() { Vec::from_iter(0..model.config.vocab as i64) } else { vec![3, 7] };
        assert_eq!(Vec::<i64>::try_from(changed)?, wanted);

        let dir = tempfile::tempdir()?;
        model.adapters().ok_or("adapters")?.save(dir.path(), &AdapterBase::named("base"))?;
        let loaded = Checkpoint::open(&base, Some(dir.path()))?.language(Dtype::F32, &ModelPart::whole())?;
        assert!(loaded.config.tied);
        for other in [plain, loaded] {
            assert!(other.forward_logits(&[3, 5, 7]).allclose(&model.forward_logits(&[3, 5, 7]), 1e-4, 1e-4, false));
        }
    }
    Ok(())
}

#[test]
fn adapt_rejects_an_unknown_target_and_lists_the_valid_ones() -> Outcome {
    let mut model = Model::load(&folder("llama-tied-gqa"), Dtype::F32)?;
    for target in ["c_attn", "_proj", "layers.9.mlp.up_proj"] {
        let fault =
            model.adapt(&model.config.clone(), &lora(&["q_proj", target]), &INIT).err().ok_or("no such layer")?;
        assert_eq!(fault.to_string(), format!("`policy` has no linear layer `{target}` to adapt"));
        assert_eq!(
            fault.diagnostic.help.as_deref(),
            Some(
                "its linear layers are q_proj, k_proj, v_proj, o_proj, gate_proj, up_proj, down_proj; \
                 other targets are all-linear, embed_tokens and lm_head"
            )
        );
    }
    assert!(model.is_plain());
    Ok(())
}

#[test]
fn adapt_rejects_a_target_that_gets_no_gradient() -> Outcome {
    let mut model = Model::load(&folder("qwen4"), Dtype::F32)?;
    let config = model.config.clone();
    for target in ["index_qk_proj", "indexer.index_qk_proj"] {
        let fault = model.adapt(&config, &lora(&["q_proj", target]), &INIT).err().ok_or("it is accepted")?;
        assert!(fault.to_string().starts_with(&format!("`{target}` of `policy` gets no gradient")), "{fault}");
    }

    model.adapt(&config, &lora(&["all-linear"]), &INIT)?;
    Ok(())
}

fn with_adapter(base: &str, adapter: &Path) -> Result<Checkpoint, Fault> {
    Checkpoint::open(&folder(base), Some(adapter))
}

#[test]
fn saved_adapter_reloads_as_the_merged_model() -> Outcome {
    let dir = tempfile::tempdir()?;
    for dtype in [Dtype::F32, Dtype::Bf16] {
        let mut model = language(dtype)?;
        language_steps(&mut model)?;
        model.adapters().ok_or("adapters")?.save(dir.path(), &AdapterBase::named("base"))?;
        let reloaded = with_adapter("llama-tied-gqa", dir.path())?.language(dtype, &ModelPart::whole())?;
        assert!(reloaded.flat().equal(&merged(&model)));
    }

    // The head of a classifier comes from the adapter too.
    let mut model = classifier(Dtype::F32)?;
    classifier_steps(&mut model)?;
    model.adapters().ok_or("adapters")?.save(dir.path(), &AdapterBase::named("base"))?;
    let reloaded = with_adapter("llama-classifier", dir.path())?;
    let reloaded = reloaded.scalar(Dtype::F32, &INIT, &ModelPart::whole())?;
    assert!(reloaded.flat().equal(&merged(&model)));
    Ok(())
}

#[test]
fn adapter_loading_rejects_unsupported_kinds_and_wrong_shapes() -> Outcome {
    let dir = tempfile::tempdir()?;
    let model = language(Dtype::F32)?;
    model.adapters().ok_or("adapters")?.save(dir.path(), &AdapterBase::named("base"))?;
    let path = dir.path().join("adapter_config.json");
    let valid = std::fs::read_to_string(&path)?;
    let refused = |from: &str, to: &str| -> Result<String, Box<dyn std::error::Error>> {
        assert!(valid.contains(from), "{from}");
        std::fs::write(&path, valid.replace(from, to))?;
        let opened = with_adapter("llama-tied-gqa", dir.path());
        let read = opened.and_then(|checkpoint| checkpoint.language(Dtype::F32, &ModelPart::whole()));
        let fault = read.err().ok_or("refused")?;
        let message = fault.to_string();
        Ok(message.replace(&dir.path().display().to_string(), "DIR"))
    };

    let init = "\"init_lora_weights\": true";
    let cases = [
        ("LORA", "IA3", "config.json`: IA3 adapters are not supported"),
        ("\"r\": 4", "\"r\": 0", "config.json`: `r` should be a positive number; it is 0"),
        (
            "\"r\": 4",
            "\"r\": 5",
            "has rank 4 in `base_model.model.model.layers.0.self_attn.q_proj.lora_A.weight`; adapter_config.json says 5",
        ),
        (
            init,
            "\"init_lora_weights\": \"loftq\"",
            "`init_lora_weights` is \"loftq\": the weights that this adapter was trained on are not those of its base",
        ),
        (init, "\"init_lora_weights\": \"pissa_niter_4\"", "`init_lora_weights` is \"pissa_niter_4\""),
        (init, "\"layer_replication\": [[0, 2]]", "LoRA with `layer_replication` adapters are not supported"),
        ("\"use_dora\": false", "\"use_dora\": true", "has no magnitudes for `model.layers.0.self_attn.q_proj`"),
    ];
    for (from, to, expected) in cases {
        let message = refused(from, to)?;
        assert!(message.contains(expected), "{message}");
    }

    std::fs::write(&path, &valid)?;
    // Wider layers than the adapter's.
    let other = with_adapter("grpo_step", dir.path());
    let fault = other.and_then(|checkpoint| checkpoint.language(Dtype::F32, &ModelPart::whole()));
    let fault = fault.err().ok_or("refused")?;
    assert!(fault.to_string().contains("has shape"), "{fault}");
    Ok(())
}

/// A base and an adapter of PEFT's on it, from `tests/reference/peft_adapters.py`.
const ADAPTERS: [(&str, &str); 11] = [
    ("llama-tied-gqa", "patterns"),
    ("llama-tied-gqa", "pissa"),
    ("llama-tied-gqa", "olora"),
    ("llama-tied-gqa", "dora"),
    ("llama-tied-gqa", "whole-head"),
    ("llama-untied-biases", "embedding"),
    ("llama-untied-biases", "biases"),
    ("gpt2", "gpt2"),
    ("gpt2", "gpt2-pissa"),
    ("gpt-neox", "gpt-neox"),
    ("mistral", "two-layers"),
];

#[test]
fn peft_adapters_reproduce_the_logits_of_peft() -> Outcome {
    for (base, name) in ADAPTERS {
        let dir = folder("adapters").join(name);
        let model = with_adapter(base, &dir)?.language(Dtype::F32, &ModelPart::whole())?;
        let theirs = Tensor::read_safetensors(dir.join("expected.safetensors"))?;
        let theirs: HashMap<_, _> = theirs.into_iter().collect();
        let Expected { sequence, .. } = expected(base)?;

        let error = max_difference(&model.forward_logits(&sequence), &theirs["logits"]);
        assert!(error < 2e-4, "{name}: {error}");
        let plain = Model::load(&folder(base), Dtype::F32)?.forward_logits(&sequence);
        assert!(max_difference(&plain, &theirs["logits"]) > 0.05, "{name} changes something");
    }
    Ok(())
}
