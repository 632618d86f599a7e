//! Every shipped program and the manual's walkthroughs run: two iterations and their evaluations on a tiny model.

use std::process::Command;

use rlhf_test_support::{Checkpoint, Scene, executable};
use serde_json::{Value, json};

/// Names of params that take a checkpoint, and the tiny one for each.
const CHECKPOINTS: [(&str, &str); 4] =
    [("base", "./model"), ("judge_at", "./judge"), ("teacher_at", "./model"), ("expert_at", "./model")];

/// The programs on public tasks, which have tests of their own.
const TASKS: [&str; 6] = ["sentiment", "family", "calculator", "countdown", "digits", "geometry3k"];

fn scene() -> Scene {
    let scene = Scene::new();
    let mut model = Checkpoint::new(7);
    // A byte is a token, so the shipped rows are long.
    model.config["max_position_embeddings"] = 2048.into();
    model.write(&scene.path("model"));
    model.with_scalar_head().write(&scene.path("judge"));

    for (path, text) in rlhf_shipped::data() {
        // Evaluations read every row of their file.
        let rows = if path.ends_with(".held.jsonl") { 4 } else { usize::MAX };
        scene.write(path, &text.split_inclusive('\n').take(rows).collect::<String>());
    }
    for (split, rows) in [("train", "sums.jsonl"), ("test", "held.jsonl")] {
        scene.write(&format!("openai/gsm8k/main/{split}.jsonl"), &scene.read(rows));
    }
    scene
}

#[test]
fn every_shipped_program_runs_and_logs_numbers() {
    let scene = scene();
    let programs = rlhf_shipped::algorithms().iter();
    for (name, text) in programs.filter(|(name, _)| !TASKS.contains(name)) {
        let file = format!("{name}.rlhf");
        scene.write(&file, text);
        let params = CHECKPOINTS
            .iter()
            .filter(|(param, _)| *param == "base" || text.contains(&format!("param {param}: checkpoint")))
            .map(|(param, path)| format!("{param}={path}"));
        let params: Vec<String> = params.collect();
        let mut args = vec![file.as_str(), "--iterations", "2", "--out", name];
        args.extend(params.iter().map(String::as_str));
        if *name == "gsm8k" {
            args.extend(["batch=4", "limit=8", "held_rows=2"]);
        }
        scene.train(&args);

        let steps = scene.metrics(name, "step");
        assert_eq!(steps.len(), 2, "{name}");
        for line in &steps {
            let metrics = line["metrics"].as_object().expect("metrics");
            assert!(!metrics.is_empty(), "{name}");
            // A skipped update has no loss; nothing else may be missing.
            let missing = |(key, value): &(&String, &Value)| value.is_null() && !key.starts_with("policy.");
            assert_eq!(metrics.iter().find(missing), None, "{name}");
        }
    }
}

/// A scene whose dataset `rows` has one row four times in each split. The test split has another word or number.
fn scene_with_rows(row: &str) -> Scene {
    let scene = scene();
    for (split, row) in [("train", row), ("test", &row.replace("fine", "dull").replace('2', "3"))] {
        scene.write(&format!("rows/{split}.jsonl"), &format!("{row}\n").repeat(4));
    }
    scene
}

/// Trains a program on a public task, checks the metrics that `bench/tasks` reads, and returns the first prompt.
fn train_task(scene: &Scene, words: &[&str], reward: &str) -> String {
    let common = ["base=./model", "batch=2", "--iterations=2", "--out=run"];
    scene.train(&[words, &common[..]].concat());
    assert_rewarded_without_failures(scene, "run", reward);
    let metrics = &scene.metrics("run", "eval")[0]["metrics"];
    assert!(metrics["held_reward"].is_number(), "{metrics}");
    // All rows have one prompt, so their spread is no standard error.
    assert_eq!(metrics.get("standard_error").map(|error| error.as_f64().unwrap_or(0.0)), Some(0.0), "{metrics}");
    scene.lines("run/samples.jsonl")[0]["prompt"].to_string()
}

#[test]
fn sentiment_program_continues_the_first_four_words() {
    let scene = scene_with_rows(r#"{"text": "a fine film , on the whole"}"#);
    scene.write("length.py", "def classifier(model, label):\n    return lambda response: len(response) / 100\n");
    let words = ["sentiment", "positive=length.py:classifier", "dataset=rows", "held_rows=2"];
    assert_eq!(train_task(&scene, &words, "positive"), r#""a fine film ,""#);
}

#[test]
fn calculator_prompt_contains_the_problem() {
    let scene = scene_with_rows(r#"{"Body": "Al has 2 figs.", "Question": "How many?", "Answer": "2"}"#);
    scene.write(
        "model/chat_template.jinja",
        include_str!("../../../interpreter/text/tests/fixtures/templates/own-tagged.jinja"),
    );
    let words = ["calculator", "dataset=rows", "held_rows=2", "group=2"];
    let prompt = train_task(&scene, &words, "calculator");
    assert!(prompt.contains("Al has 2 figs. How many?"), "{prompt}");
}

#[test]
fn countdown_prompt_contains_the_target_and_the_numbers() {
    let scene = scene_with_rows(r#"{"nums": [2, 3, 4], "target": 24}"#);
    let words = ["countdown", "dataset=rows", "held_rows=2", "limit=8"];
    let prompt = train_task(&scene, &words, "solves");
    assert!(prompt.contains("Make 24 from 2, 3, 4."), "{prompt}");
}

#[test]
fn slow_family_program_generates_and_verifies_puzzles() {
    let scene = scene();
    let python = std::env::var("RLHF_LONG_PYTHON").expect("`./test --long` sets it");
    let words = ["run", "family", "base=./model", "held_rows=2", "--iterations=2", "--out=run"];
    let mut command = scene.command(&words);
    let output = command.env("RLHF_PYTHON", python).output().expect("rlhf starts");
    assert!(output.status.success(), "{output:?}");
    assert_rewarded_without_failures(&scene, "run", "right");
    let prompt = scene.lines("run/samples.jsonl")[0]["prompt"].to_string();
    assert!(prompt.contains(" is married to "), "{prompt}");
}

/// The fenced blocks of one language on a page of the manual, in order.
fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let fenced = page.split("```").skip(1).step_by(2);
    fenced.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).collect()
}

#[test]
fn own_task_tutorial_trains_as_written() {
    let page = include_str!("../../../docs/start/your-own-task.md");
    let scene = scene();
    let named_files =
        [("csv", &["tickets.csv", "held.csv", "sentences.csv"][..]), ("python", &["reward.py", "sentences.py"])];
    for (language, files) in named_files {
        let blocks = blocks(page, language);
        assert_eq!(blocks.len(), files.len(), "blocks of {language}");
        for (file, text) in files.iter().zip(blocks) {
            assert!(page.contains(&format!("`{file}`")), "{file} is not named");
            scene.write(file, text);
        }
    }

    for line in blocks(page, "sh")[..3].iter().flat_map(|block| block.lines()) {
        let words = Vec::from_iter(line.split(' ').skip(2).chain(["base=./model"]));
        let checked = scene.rlhf(&[&["check"], &words[..]].concat());
        let shown = checked.out + &checked.err;
        assert!(checked.code == 0 && !shown.contains("warning"), "{shown}");
        if line.starts_with("rlhf run") {
            scene.train(&[&words[..], &["--iterations=2"]].concat());
        }
    }

    for (run, metric) in [("runs/sft-1", "held_measure"), ("runs/hpt-1", "held_reward"), ("runs/grpo-1", "held_reward")]
    {
        assert!(scene.metrics(run, "eval")[0]["metrics"][metric].is_number(), "{run}");
        assert!(scene.path(run).join("policy/model.safetensors").is_file());
    }
    for (run, prompt) in [("runs/hpt-1", "shipping or account?"), ("runs/grpo-1", "one short sentence")] {
        assert_rewarded_without_failures(&scene, run, "score");
        let sample = scene.lines(&format!("{run}/samples.jsonl"))[0].to_string();
        assert!(sample.contains(prompt), "{sample}");
    }
}

const PORTS: &str = include_str!("../../../docs/reference/trl-options.md");

/// Trains the port that names this checkpoint on the tiny model, with each of its `sizes` replaced by a smaller one.
fn train_port(scene: &Scene, checkpoint: &str, sizes: &[(&str, &str)], sources: &[&str]) {
    let ports = blocks(PORTS, "rlhf");
    assert_eq!(ports.len(), 4, "each port needs a test; tests/journeys runs the program with margins");
    let port = ports.into_iter().find(|port| port.contains(checkpoint)).expect("a port names the checkpoint");
    let mut program = port.replace(checkpoint, "./model");
    for &(large, small) in sizes {
        assert!(program.contains(large), "the port has no `{large}`");
        program = program.replace(large, small);
    }

    scene.write("mine.rlhf", &program);
    let common = ["mine.rlhf", "--iterations=2", "--out=run"];
    scene.train(&[&common[..], sources].concat());
}

#[test]
fn trl_port_trains_with_the_same_reward_function() {
    let scene = scene();
    scene.write("score.py", blocks(PORTS, "python")[0]);
    train_port(&scene, "HuggingFaceTB/SmolLM2-135M-Instruct", &[], &[]);
    assert_rewarded_without_failures(&scene, "run", "correct");
}

#[test]
fn trl_script_trains_as_one_call_from_python() {
    let scene = scene();
    let scripts = blocks(PORTS, "python");
    scene.write("score.py", scripts[0]);
    let rows = r#"[{"prompt": [{"role": "user", "content": "1 + 1 ="}], "answer": "2"}] * 4"#;
    let small = r#", base="./model", iterations=2, out="run", options={"threads": 1}).wait()"#;
    let call = scripts[2].replace(").wait()", small);
    scene.write("train.py", &format!("from score import correct\nsums = {rows}\n{call}"));

    let python = std::env::var("RLHF_TOOLS_PYTHON").expect("it has cloudpickle; ./test sets it");
    let output = Command::new(python)
        .args(["-B", "train.py"])
        .current_dir(scene.path(""))
        .env("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/../setup/python"))
        .env("RLHF_EXECUTABLE", executable("rlhf"))
        .env("RLHF_CACHE", scene.path("cache"))
        .env("HF_HUB_OFFLINE", "1")
        .env_remove("RLHF_PYTHON")
        .env_remove("RLHF_RANK")
        .output()
        .expect("Python starts");
    assert!(output.status.success(), "{output:?}");
    assert_rewarded_without_failures(&scene, "run", "score");
}

/// Stand-in with the signature of verl's reward. It fails on the row whose prompt is too long.
const VERL_REWARD: &str = r#"
def default_compute_score(data_source, solution_str, ground_truth, extra_info=None, **kwargs):
    assert data_source in ("short", "held") and ground_truth == "2"
    return sum(solution_str.encode()) % 7 / 7
"#;

#[test]
fn verl_port_skips_long_prompts_and_passes_its_columns() {
    let scene = scene();
    scene.write("verl/utils/reward_score.py", VERL_REWARD);
    for (source, length) in [("short", 4), ("held", 5), ("long", 1025)] {
        let prompt = json!([{"role": "user", "content": "x".repeat(length)}]);
        let row = json!({"data_source": source, "prompt": prompt, "reward_model": {"ground_truth": "2"}});
        scene.write(&format!("{source}.jsonl"), &format!("{row}\n").repeat(4));
    }

    let sizes = [("B: 1024", "B: 4"), ("minibatch: 256", "minibatch: 1"), ("..2048", "..8")];
    train_port(&scene, "Qwen/Qwen3-8B", &sizes, &["maths=short.jsonl,long.jsonl", "held=held.jsonl"]);
    assert_rewarded_without_failures(&scene, "run", "score");
    assert!(scene.metrics("run", "eval")[0]["metrics"]["held_reward"].is_number());
}

/// Stand-ins with the signatures of open-r1's rewards. `None` is its result for a solution that it cannot parse.
const OPEN_R1_REWARDS: &str = r#"
def accuracy_reward(completions, solution, **kwargs):
    assert solution == ["2"] * len(completions)
    return [None] + format_reward(completions[1:])

def format_reward(completions, **kwargs):
    return [sum(messages[0]["content"].encode()) % 7 / 7 for messages in completions]

tag_count_reward = format_reward
"#;

#[test]
fn open_r1_port_trains_with_its_system_prompt_and_three_rewards() {
    let scene = scene_with_rows(r#"{"problem": "1 + 1 =", "solution": "2"}"#);
    scene.write("open_r1/rewards.py", OPEN_R1_REWARDS);
    let sizes = [("B: 32", "B: 2"), ("..1024", "..8")];
    train_port(&scene, "Qwen/Qwen2.5-1.5B-Instruct", &sizes, &["maths=rows", "system_prompt=Think first."]);
    for reward in ["accuracy", "format", "tags"] {
        assert_rewarded_without_failures(&scene, "run", reward);
    }
    let prompt = scene.lines("run/samples.jsonl")[0]["prompt"].to_string();
    assert!(prompt.contains("Think first.") && prompt.contains("1 + 1 ="), "{prompt}");
}

/// `otherwise:` would hide a reward function that raises, so its failures are counted too.
fn assert_rewarded_without_failures(scene: &Scene, run: &str, reward: &str) {
    let steps = scene.metrics(run, "step");
    assert_eq!(steps.len(), 2);
    for step in steps {
        assert!(step["metrics"]["reward"].is_number(), "{step}");
        assert_eq!(step["metrics"][format!("{reward}/failed")], 0.0, "{step}");
    }
}
