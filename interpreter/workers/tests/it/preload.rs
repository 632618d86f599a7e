//! The option `preload:` of an agent. Only on Linux are episodes forks, which share imports.

#![cfg(target_os = "linux")]

use rlhf_workers::episodes::{Request, RewardUse};
use serde_json::json;

use crate::common::{Folder, ask};

const AGENT: &str = r#"
import os, random, sys
sys.path.append(os.path.dirname(__file__) + "/site-packages")
def run():
    import large
    return random.random()
"#;

/// A package that has many modules, and draws a random number.
const LARGE: &str = r#"
import random, sys
sys.modules.update({f"large.part{index}": sys for index in range(400)})
random.random()
"#;

/// Plays one episode. Returns its reward, and the help of its warnings.
fn play(options: &str) -> Result<(f64, String), String> {
    let folder = Folder::new("RLHF_PYTHON", &[("user.py", AGENT), ("site-packages/large.py", LARGE)]);
    let mut env = folder.start(&format!(r#"env e() = agent("user.py:run", turns: 1, {options})"#), RewardUse::Read)?;

    let result = ask(&mut env, Request::Reset { arguments: json!({}), seed: 1 })?;
    Ok((result.reward, env.warnings.iter().filter_map(|warning| warning.help.clone()).collect()))
}

#[test]
fn preload_option_is_suggested_and_changes_no_random_number() {
    let option = r#"preload: ["large"]"#;
    let (reward, help) = play("").unwrap();

    assert!(help.contains(option), "{help}");
    assert_eq!(play(option), Ok((reward, String::new())));
}

#[test]
fn preload_of_a_missing_module_fails_at_the_start() {
    let message = play(r#"preload: ["absent"]"#).unwrap_err();
    assert!(message.contains("cannot start") && message.contains("'absent'"), "{message}");
}
