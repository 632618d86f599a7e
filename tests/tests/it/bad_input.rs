//! Mistakes in a program, its data, its checkpoint or its reward script. Each diagnostic names the problem, its
//! location and a fix.

use std::process::Command;

use rlhf_test_support::{Checkpoint, Scene};

const PROGRAM: &str = r#"param base: checkpoint = "./model"
param clip: float in 0..1 = 0.2
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal(base, dtype: f32, optim: adamw(1e-3))
step over sums[B: 2], iterations: 1 {
  roll = generate(policy, chat(question), temperature: 1)[G: 2, T: ..4]
  r    = if roll.text == answer then 1 else 0
  train policy {
    minimize -mean(mean((r - clip) * logp(policy, roll), T), [B, G])
  }
  log reward: mean(r)
}
"#;

fn scene() -> Scene {
    Scene::with(&[("p.rlhf", PROGRAM)])
}

/// Runs the program, and asserts exit code 1 and that the output contains all `words`.
fn assert_fails(scene: &Scene, arguments: &[&str], words: &[&str]) {
    let args: Vec<&str> =
        ["run", "p.rlhf", "--threads", "1", "--out", "run"].iter().chain(arguments).copied().collect();
    let ran = scene.rlhf(&args);
    let printed = unwrap_lines(&format!("{}{}", ran.out, ran.err));

    assert_eq!(ran.code, 1, "{printed}");
    for word in words {
        assert!(printed.contains(word), "`{word}` is not said:\n{printed}");
    }
    assert!(!printed.contains("panicked"), "{printed}");
}

/// Undoes the wrapping of diagnostics: joins the lines and removes their margin.
fn unwrap_lines(text: &str) -> String {
    let words = text.split_whitespace().filter(|word| *word != "│");
    words.collect::<Vec<_>>().join(" ")
}

/// The program with a part replaced.
fn edited(from: &str, to: &str) -> Scene {
    let scene = scene();
    assert!(PROGRAM.contains(from), "{from}");
    scene.write("p.rlhf", &PROGRAM.replace(from, to));
    scene
}

/// The checkpoint after a change.
fn with_checkpoint(change: impl Fn(&mut Checkpoint)) -> Scene {
    let scene = scene();
    let mut checkpoint = Checkpoint::new(7);
    change(&mut checkpoint);
    checkpoint.write(&scene.path("model"));
    scene
}

fn without_model_file(file: &str) -> Scene {
    let scene = scene();
    std::fs::remove_file(scene.path("model").join(file)).expect("the file was there");
    scene
}

/// The program with a reward in Python, whose file has this text.
fn with_reward(options: &str, script: &str) -> Scene {
    let declared = format!("reward points(response: text) -> float = python(\"reward.py:score\"{options})\nstep over");
    let scene = scene();
    let text =
        PROGRAM.replace("step over", &declared).replace("if roll.text == answer then 1 else 0", "points(roll.text)");
    scene.write("p.rlhf", &text);
    scene.write("reward.py", script);
    scene
}

#[test]
fn missing_param_value_is_reported() {
    let scene = edited("param clip: float in 0..1 = 0.2", "param clip: float in 0..1");
    assert_fails(&scene, &[], &["`clip`", "p.rlhf:2:7", "clip="]);
}

#[test]
fn misspelt_param_suggests_the_nearest_name() {
    assert_fails(&scene(), &["clpi=0.1"], &["no parameter `clpi`", "similar: `clip: float in 0..1"]);
}

#[test]
fn param_out_of_range_shows_the_range() {
    assert_fails(&scene(), &["clip=3"], &["`clip=3` is outside `0..1`", "p.rlhf:2:"]);
}

#[test]
fn param_of_wrong_type_shows_the_expected_type() {
    assert_fails(&scene(), &["clip=wide"], &["`clip=wide` is not a number", "p.rlhf:2:7"]);
}

#[test]
fn unknown_name_suggests_the_nearest_name() {
    let scene = edited("log reward: mean(r)", "log reward: mean(rol.finished)");
    assert_fails(&scene, &[], &["no `rol` in this step", "`roll`", "p.rlhf:11:"]);
}

#[test]
fn unknown_column_lists_the_available_columns() {
    let scene = edited("answer: text }", "anser: text }");
    scene.write("p.rlhf", &scene.read("p.rlhf").replace("== answer", "== anser"));
    let words = ["`sums.jsonl` has no column `anser`", "`answer`", "p.rlhf:3:"];
    assert_fails(&scene, &[], &words);
}

#[test]
fn malformed_row_is_shown_with_its_file_and_line() {
    let scene = scene();
    let text = scene.read("sums.jsonl") + "{\"question\": \"9 + 9 =\", answer: 18}\n";
    scene.write("sums.jsonl", &text);
    assert_fails(&scene, &[], &["sums.jsonl:7", "not a JSON object"]);
}

#[test]
fn mistyped_late_row_is_found_before_training() {
    let scene = scene();
    let rows = "{\"question\": \"1 + 1 =\", \"answer\": \"2\"}\n".repeat(300);
    scene.write("sums.jsonl", &(rows + "{\"question\": [4], \"answer\": \"2\"}\n"));
    assert_fails(&scene, &[], &["sums.jsonl", "301"]);
}

#[test]
fn empty_data_set_is_refused() {
    let scene = scene();
    scene.write("sums.jsonl", "");
    assert_fails(&scene, &[], &["sums.jsonl", "no rows", "p.rlhf:3:"]);
}

#[test]
fn missing_data_file_is_reported() {
    let scene = edited("sums.jsonl", "summs.jsonl");
    assert_fails(&scene, &[], &["no file `summs.jsonl`", "`sums.jsonl`", "p.rlhf:3:"]);
}

#[test]
fn missing_checkpoint_is_reported() {
    assert_fails(&scene(), &["base=./modle"], &["no directory `./modle`", "`./model`", "p.rlhf:4:"]);
}

#[test]
fn incomplete_checkpoint_names_the_missing_file() {
    for (file, words) in [
        ("config.json", "config.json"),
        ("model.safetensors", "weights (model.safetensors, or"),
        ("tokenizer.json", "tokenizer.json"),
    ] {
        assert_fails(&without_model_file(file), &[], &[words, "p.rlhf:"]);
    }
}

#[test]
fn truncated_weights_file_is_refused() {
    let scene = scene();
    let bytes = scene.bytes("model/model.safetensors");
    let short = &bytes[..bytes.len() - 100];
    std::fs::write(scene.path("model/model.safetensors"), short).expect("a small file");
    assert_fails(&scene, &[], &["model.safetensors", "p.rlhf:"]);
}

#[test]
fn unexpected_tensor_is_reported() {
    let extra = "model.layers.0.self_attn.gate.weight";
    let scene = with_checkpoint(|checkpoint| {
        checkpoint.tensors.insert(extra.into(), (vec![2], vec![0.0, 1.0]));
    });
    assert_fails(&scene, &[], &[extra, "LlamaForCausalLM", "p.rlhf:"]);
}

#[test]
fn missing_tensor_is_reported() {
    let scene = with_checkpoint(|checkpoint| {
        checkpoint.tensors.remove("model.norm.weight");
    });
    assert_fails(&scene, &[], &["model.norm.weight", "p.rlhf:"]);
}

#[test]
fn tensor_shape_mismatch_shows_both_shapes() {
    let scene = with_checkpoint(|checkpoint| {
        checkpoint.tensors.insert("model.norm.weight".into(), (vec![31], vec![1.0; 31]));
    });
    assert_fails(&scene, &[], &["model.norm.weight", "31", "32"]);
}

#[test]
fn unsupported_architecture_lists_the_supported_ones() {
    let scene =
        with_checkpoint(|checkpoint| checkpoint.config["architectures"] = serde_json::json!(["MambaForCausalLM"]));
    assert_fails(&scene, &[], &["MambaForCausalLM", "not supported", "Gemma2, Gemma3", "p.rlhf:"]);
}

#[test]
fn chat_without_a_template_is_refused() {
    let scene = with_checkpoint(|checkpoint| {
        let config = checkpoint.tokenizer_config.as_object_mut().expect("an object");
        config.remove("chat_template");
    });
    assert_fails(&scene, &[], &["needs a chat template and this checkpoint has none", "p.rlhf:6:"]);
}

#[test]
fn context_overflow_is_refused_before_training() {
    let scene = edited("T: ..4", "T: ..120");
    assert_fails(&scene, &[], &["128 positions", "p.rlhf:6:"]);
    assert!(!scene.path("run").exists());
}

#[test]
fn missing_reward_script_is_reported() {
    let scene = with_reward("", "");
    std::fs::remove_file(scene.path("reward.py")).expect("it was there");
    assert_fails(&scene, &[], &["no file `reward.py`", "p.rlhf:5:"]);
}

#[test]
fn missing_reward_function_suggests_the_nearest_name() {
    let scene = with_reward("", "def scores(response):\n    return 1.0\n");
    assert_fails(&scene, &[], &["no function `score`", "`scores`", "p.rlhf:5:"]);
}

#[test]
fn reward_import_error_shows_its_cause() {
    let script = "import no_such_module_at_all\n\ndef score(response):\n    return 1\n";
    let scene = with_reward("", script);
    assert_fails(&scene, &[], &["reward.py", "line 1", "no_such_module_at_all", "p.rlhf:5:"]);
}

#[test]
fn reward_exception_shows_its_line() {
    let scene = with_reward("", "def score(response):\n    return 1 / 0\n");
    assert_fails(&scene, &[], &["points", "line 2", "ZeroDivisionError", "otherwise", "p.rlhf:"]);
}

#[test]
fn reward_that_hangs_ends_at_its_timeout() {
    let script = "import time\ndef score(response):\n    time.sleep(1000)\n";
    let scene = with_reward(", timeout: 1", script);
    assert_fails(&scene, &[], &["points", "1 s", "p.rlhf:"]);
}

#[test]
fn reward_of_wrong_type_shows_the_returned_value() {
    let scene = with_reward("", "def score(response):\n    return 'good'\n");
    assert_fails(&scene, &[], &["points", "'good'", "float", "p.rlhf:"]);
}

#[test]
fn reward_exception_gives_the_fallback_value() {
    let scene = with_reward(", otherwise: 0", "def score(response):\n    return 1 / 0\n");
    let ran = scene.train(&["p.rlhf", "--out", "run"]);
    let printed = unwrap_lines(&ran.err);
    assert!(printed.contains("failed on 4 of 4 responses"), "{printed}");
    assert_eq!(scene.metrics("run", "step")[0]["metrics"]["reward"], 0.0);
}

#[test]
fn non_empty_run_directory_is_refused_and_unchanged() {
    let scene = scene();
    scene.write("full/notes.txt", "mine");
    let ran = scene.rlhf(&["run", "p.rlhf", "--out", "full"]);
    assert_eq!(ran.code, 2, "{}", ran.err);
    let printed = unwrap_lines(&ran.err);
    assert!(printed.contains("`full` is not empty") && printed.contains("--out"), "{printed}");
    let entries = std::fs::read_dir(scene.path("full")).expect("it is there");
    assert_eq!(entries.count(), 1);
}

#[test]
fn invalid_config_json_is_reported() {
    let scene = scene();
    scene.write("model/config.json", "{\"architectures\": [");
    assert_fails(&scene, &[], &["config.json", "p.rlhf:"]);
}

#[test]
fn invalid_tokenizer_is_reported() {
    let scene = scene();
    scene.write("model/tokenizer.json", "{}");
    assert_fails(&scene, &[], &["tokenizer.json", "p.rlhf:"]);
}

#[test]
fn oversized_model_is_refused_before_loading() {
    let scene = with_checkpoint(|checkpoint| {
        checkpoint.config["num_hidden_layers"] = 100_000.into();
        checkpoint.config["intermediate_size"] = (1 << 20).into();
    });
    let words = ["this run needs about", "is available", "p.rlhf:4:", "smaller checkpoint"];
    assert_fails(&scene, &[], &words);
    assert!(!scene.path("run").exists());
}

#[test]
fn save_on_a_full_disk_fails_without_a_partial_checkpoint() {
    let scene = scene();
    // No file may pass 100 kB: the weights have 143.
    let limits = "trap '' XFSZ; ulimit -f 100; exec \"$@\"";
    let run = scene.command(&["run", "p.rlhf", "--threads", "1", "--out", "run"]);
    let mut shell = Command::new("bash");
    shell.args(["-c", limits, "bash"]).arg(run.get_program()).args(run.get_args());
    for (name, value) in run.get_envs() {
        match value {
            Some(value) => shell.env(name, value),
            None => shell.env_remove(name),
        };
    }

    let output = shell.current_dir(scene.path("")).output().expect("bash starts");
    let printed = unwrap_lines(&String::from_utf8_lossy(&output.stderr));
    assert_eq!(output.status.code(), Some(1), "{printed}");
    for word in ["cannot save `run/policy`", "free some space"] {
        assert!(printed.contains(word), "`{word}` is not said:\n{printed}");
    }

    assert_eq!(scene.metrics("run", "step").len(), 1);
    for path in ["run/policy", "run/policy.new"] {
        assert!(!scene.path(path).exists(), "{path}");
    }
}
