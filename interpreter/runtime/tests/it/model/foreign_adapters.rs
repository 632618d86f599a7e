//! PEFT's adapters on an NF4 base and on a vision tower, which `tests/reference/foreign_fixtures.py` wrote.

use std::collections::HashMap;
use std::path::Path;

use rlhf_checkpoint::bitsandbytes::DenseMatrices;
use rlhf_checkpoint::parameters::WholeParameter;
use rlhf_runtime::fault::Fault;
use rlhf_runtime::model::{
    AdapterBase, BaseFormat, Checkpoint, Config, Dtype, LoraConfig, Model, ModelPart, ModelShard, ParameterMap,
    WeightInit,
};
use tch::Tensor;

use super::checkpoint::copied;
use super::{FAMILIES, Outcome, folder, max_difference};

const NF4: &str = "quantized/llama-nf4";
const SEQUENCE: [u32; 8] = [5, 9, 31, 7, 22, 40, 3, 18];

fn continued(base: &Path, adapter: &Path, format: BaseFormat) -> Result<Model, Fault> {
    let part = ModelPart { base: format, ..ModelPart::whole() };
    let mut model = Checkpoint::open(base, Some(adapter))?.unmerged().language(Dtype::F32, &part)?;
    let lora = LoraConfig { rank: 2, alpha: 7.0, targets: vec![], tokens: vec![] };
    model.adapt(&model.config.clone(), &lora, &WeightInit { seed: 0, model: "policy" })?;
    model.continue_from(adapter)?;
    Ok(model)
}

fn tensors(path: &Path) -> Result<HashMap<String, Tensor>, Fault> {
    Ok(Tensor::read_safetensors(path)?.into_iter().collect())
}

#[test]
fn adapter_on_an_nf4_base_has_the_logits_of_peft_in_any_storage() -> Outcome {
    let adapter = folder("adapters/on-nf4");
    let expected = tensors(&adapter.join("expected.safetensors"))?;
    let models = [
        Checkpoint::open(&folder(NF4), Some(&adapter))?.language(Dtype::F32, &ModelPart::whole())?,
        continued(&folder(NF4), &adapter, BaseFormat::Full)?,
        continued(&folder(NF4), &adapter, BaseFormat::Nf4)?,
    ];

    for model in models {
        let error = max_difference(&model.forward_logits(&SEQUENCE), &expected["logits"]);
        assert!(error < 2e-5, "{error}");
    }
    Ok(())
}

#[test]
fn nf4_checkpoint_keeps_its_bits_under_bits_4() -> Outcome {
    for dtype in [Dtype::F32, Dtype::Bf16] {
        let compact =
            Model::load_part(&folder(NF4), dtype, &ModelPart { base: BaseFormat::Nf4, ..ModelPart::whole() })?;
        assert!(compact.snapshot().flat().equal(Model::load(&folder(NF4), dtype)?.flat()), "{dtype:?}");
    }
    Ok(())
}

#[test]
fn dense_matrices_are_the_unquantized_ones_and_those_fused_with_them() -> Outcome {
    let without_weights = copied(NF4)?;
    std::fs::remove_file(without_weights.path().join("model.safetensors"))?;
    let modules = ["0.self_attn.q_proj", "0.self_attn.k_proj", "0.self_attn.v_proj", "1.mlp.down_proj"];

    for dir in [&folder(NF4), without_weights.path()] {
        let dense = DenseMatrices::of(dir, &Config::load(dir)?)?;
        assert_eq!(dense.names, modules.map(|module| format!("model.layers.{module}.weight")).into());
        assert_eq!((dense.elements, dense.expert_elements), ((64 + 32 + 32 + 64) * 64, 0));
    }
    Ok(())
}

#[test]
fn adapter_on_a_tower_is_merged_as_in_peft_also_after_it_was_continued() -> Outcome {
    let base = folder("vision/qwen3_vl");
    let original = folder("adapters/on-tower");
    let model = continued(&base, &original, BaseFormat::Full)?;
    let saved = tempfile::tempdir()?;
    model.adapters().ok_or("adapters")?.save(saved.path(), &AdapterBase::of_continued(&original, &model.config)?)?;

    for adapter in [&original, saved.path()] {
        let dir = tempfile::tempdir()?;
        let files = Checkpoint::open(&base, Some(adapter))?.weight_files(&model.config, Dtype::F32, 1)?;
        files.write_all(dir.path(), &model)?;

        let merged = tensors(&dir.path().join("model.safetensors"))?;
        for (name, expected) in tensors(&original.join("expected.safetensors"))? {
            assert!(max_difference(&merged[&name], &expected) < 1e-6, "{name}");
        }
    }
    Ok(())
}

/// Adapters are checked against the first, and merged into the second.
#[test]
fn whole_parameters_cover_the_parameter_map_of_every_family() -> Outcome {
    for family in FAMILIES {
        let config = Config::load(&folder(family))?;
        let known = WholeParameter::all(&config);
        for parameter in ParameterMap::new(&config, &ModelShard::WHOLE).parameters {
            let whole = WholeParameter { name: parameter.name, shape: parameter.extent.whole, form: parameter.form };
            assert!(known.contains(&whole), "{family}: {whole:?}");
        }
    }
    Ok(())
}
