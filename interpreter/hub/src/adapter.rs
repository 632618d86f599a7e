//! PEFT adapters used as checkpoints: a directory that names its base model.

use std::path::Path;

use rlhf_checkpoint::adapter::Adapter;
use rlhf_checkpoint::{Error, Result, files};

use super::is_id;

/// Whether a directory is an adapter rather than a whole checkpoint. Some tools leave the configuration of the model
/// beside one, but never its weights.
pub fn is_adapter(dir: &Path) -> bool {
    let has = |name: &str| dir.join(name).is_file();
    let is_whole = has(files::CONFIG) && (has(files::WEIGHTS) || has(files::INDEX));
    has(files::ADAPTER_CONFIG) && !is_whole
}

/// Returns an adapter's base model: a hub id with the adapter's `revision`, or a path that is absolute or relative to the adapter's
/// directory or to the program's `folder`. Fails for an unsupported adapter type.
pub fn base(dir: &Path, folder: &Path) -> Result<String> {
    let adapter = Adapter::load(dir)?;
    let base_name = adapter.base.ok_or_else(|| {
        let error = Error::new("the adapter has no `base_model_name_or_path`");
        error.help("that key in its adapter_config.json must name the base checkpoint")
    })?;
    let relative_to_adapter = dir.join(&base_name);
    if relative_to_adapter.is_dir() {
        return Ok(relative_to_adapter.display().to_string());
    }

    let takes_revision = is_id(&base_name, folder) && !base_name.contains('@');
    let Some(revision) = adapter.revision.filter(|_| takes_revision) else {
        return Ok(base_name);
    };
    let id = format!("{base_name}@{revision}");
    if !is_id(&id, folder) {
        let error =
            Error::new(format!("the adapter's `revision` {revision:?} is not the name of a branch, tag or commit"));
        return Err(error.help("correct it in adapter_config.json, or remove it to use `main`"));
    }
    Ok(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_model_is_read_from_the_adapter_config() {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let dir = folder.path().join("adapter");
        std::fs::create_dir_all(folder.path().join("base")).expect("a folder");
        std::fs::create_dir_all(&dir).expect("a folder");
        assert!(!is_adapter(&dir));

        let write = |text: &str| std::fs::write(dir.join(files::ADAPTER_CONFIG), text).expect("a small file");
        write(r#"{"peft_type": "LORA", "base_model_name_or_path": "org/model"}"#);
        assert!(is_adapter(&dir));
        assert_eq!(base(&dir, folder.path()), Ok("org/model".into()));
        write(r#"{"peft_type": "LORA", "base_model_name_or_path": "../base"}"#);
        let base_path = base(&dir, folder.path()).expect("it is beside the adapter");
        assert!(Path::new(&base_path).is_dir(), "{base_path}");

        for (config, text) in [
            (r#"{"peft_type": "LORA", "base_model_name_or_path": "org/model", "revision": "../x"}"#, "is not the name"),
            (r#"{"peft_type": "LORA"}"#, "no `base_model_name_or_path`"),
            (r#"{"peft_type": "IA3"}"#, "IA3 adapters are not supported"),
        ] {
            write(config);
            let failure = base(&dir, folder.path()).expect_err("it cannot be used");
            assert!(failure.message.contains(text), "{failure}");
            assert!(failure.help.is_some());
        }
    }
}
