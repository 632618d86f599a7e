//! Readers name the settings that they do not consume.

use std::path::Path;

use rlhf_checkpoint::Config;
use rlhf_checkpoint::adapter::Adapter;
use rlhf_checkpoint::vision::processor::Processor;
use serde_json::json;

type Outcome = Result<(), Box<dyn std::error::Error>>;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../runtime/tests/fixtures");

#[test]
fn unread_settings_are_empty_for_the_files_of_peft_and_transformers() -> Outcome {
    for name in ["biases", "dora", "embedding", "patterns", "pissa", "two-layers", "whole-head"] {
        assert_eq!(Adapter::load(&Path::new(FIXTURES).join("adapters").join(name))?.unread, [""; 0], "{name}");
    }

    for name in ["idefics3", "qwen2_5_vl", "qwen3_5", "qwen3_vl"] {
        let dir = Path::new(FIXTURES).join("vision").join(name);
        let tower = Config::load(&dir)?.tower?;
        assert_eq!(Processor::load_with_unread(&[&dir], &tower)?.1, [""; 0], "{name}");
    }
    Ok(())
}

#[test]
fn unknown_adapter_settings_are_listed_only_if_enabled() -> Outcome {
    let config = json!({"peft_type": "LORA", "r": 4, "lora_dropout": 0.1, "use_new": true, "use_newer": false});
    assert_eq!(Adapter::from_json(&config)?.unread, ["use_new: true"]);
    Ok(())
}

#[test]
fn unread_image_processor_settings_are_listed_even_if_nested() -> Outcome {
    let tower = Config::load(&Path::new(FIXTURES).join("vision/idefics3"))?.tower?;
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("unread-processor");
    let settings =
        json!({"image_processor": {"do_pad": true, "size": {"longest_edge": 64, "step": 2}}, "image_seq_len": 7});
    std::fs::create_dir_all(&dir)?;
    std::fs::write(dir.join("processor_config.json"), settings.to_string())?;

    let (_, unread) = Processor::load_with_unread(&[&dir], &tower)?;
    assert_eq!(unread, ["image_processor.size.step: 2", "image_seq_len: 7"]);
    Ok(())
}
