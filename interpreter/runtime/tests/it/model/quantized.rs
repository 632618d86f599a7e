//! FP8 and MXFP4 checkpoints load as their dequantized copies, which `tests/reference/quantized.py` checks against transformers.

use std::fs;

use rlhf_runtime::model::{Dtype, Model, fingerprint};

use super::checkpoint::{copied, edit_config, load_error};
use super::{Outcome, folder, load_nearest};

const MODELS: [&str; 5] = ["qwen3-moe", "mistral", "gemma3-vision", "deepseek-v3", "gpt-oss"];
const FP8: &str = "quantized/qwen3-moe/quantized";
const SCALES: &str = "model-00002-of-00002.safetensors";

#[test]
fn quantized_checkpoint_loads_like_its_dequantized_copy() -> Outcome {
    for name in MODELS {
        for dtype in [Dtype::F32, Dtype::Bf16] {
            let quantized = load_nearest(&format!("quantized/{name}/quantized"), dtype)?;
            let dequantized = load_nearest(&format!("quantized/{name}/dequantized"), dtype)?;
            assert!(quantized.flat().equal(dequantized.flat()), "{name} in {dtype:?}");
        }
    }
    Ok(())
}

#[test]
fn quantized_weights_round_to_nearest_by_default() -> Outcome {
    let default = Model::load(&folder(FP8), Dtype::Bf16)?;
    let nearest = load_nearest(FP8, Dtype::Bf16)?;
    let expert = default.layout().parameters.iter().find(|p| p.name.contains(".experts.")).ok_or("an expert")?;
    assert!(expert.slot.view(default.flat()).equal(&expert.slot.view(nearest.flat())));
    Ok(())
}

#[test]
fn load_names_missing_or_mismatched_scales() -> Outcome {
    let tensor = "tensor `model.layers.0.mlp.experts.0.down_proj.weight` in `DIR/model-00001-of-00002.safetensors`";
    let scales = "`model.layers.0.mlp.experts.0.down_proj.weight_scale_inv`";
    let dir = copied(FP8)?;
    edit_config(dir.path(), "[4, 4]", "[8, 8]")?;
    assert_eq!(
        load_error(dir.path())?,
        format!(
            "{tensor} has shape [16, 12], which does not fit its scales {scales} of shape [4, 3] [FP8 has a scale per tensor, \
             per channel or per block of [8, 8], the size in `quantization_config`]"
        )
    );

    let index = r#"{"weight_map": {"all": "model-00001-of-00002.safetensors"}}"#;
    fs::write(dir.path().join("model.safetensors.index.json"), index)?;
    let message = load_error(dir.path())?;
    assert!(message.starts_with(&format!("{tensor} has no scales {scales} [copy")), "{message}");

    edit_config(dir.path(), "quantization_config", "forgotten")?;
    let message = load_error(dir.path())?;
    assert!(
        message.ends_with("is stored as F8_E4M3 [FP8 weights need their `quantization_config` in config.json]"),
        "{message}"
    );
    Ok(())
}

#[test]
fn fingerprint_covers_the_scales() -> Outcome {
    let dir = copied(FP8)?;
    let before = fingerprint(dir.path(), None)?;
    let mut bytes = fs::read(dir.path().join(SCALES))?;
    *bytes.last_mut().ok_or("a scale")? ^= 1;
    fs::write(dir.path().join(SCALES), bytes)?;
    assert_ne!(fingerprint(dir.path(), None)?, before);
    Ok(())
}
